"""Records an ISO 20022 message's MsgId in the ledger, so that the message is paid only once, and sends its payments.

`raftpay pay` and the gateway call `begin`, let duplicates.py screen a pain.001, call `send` for each batch, and then
`finish`. Each step may be repeated.

The records are transfers of amount 0 between two internal accounts, FILES and RUNS, which form the *register*
(register.py). Their ids contain a debtor account, so that even a client that is limited to that account may write them.
DIGEST is a hash of the MsgId, and CONTENT a hash of the payments. The arrow points to the transfer's reference:

    iso:ACCOUNT:DIGEST        -> CONTENT KIND MSGID    written before the first payment; other content is refused (DU01)
    iso:ACCOUNT:DIGEST:done                            every payment's status is final; has the execution date
    iso:ACCOUNT:PAYMENTS      -> RECORD_ID MSGID       written with the first; PAYMENTS hashes a pain.001's payments and
                                                       latest date, and the metadata has a hash of all dates
    iso:ACCOUNT:HASH:DIGITS   -> PAYMENT_ID or DATE    a claim of one payment, or its rejection, see claims.py

The status RJCT (rejected) tells the sender to pay in a new message, so a rejected payment must never succeed unasked.
Therefore it is never retried under another id. And the id of an expired payment is made unusable, in case another
request with that payment is still in flight.
"""

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftpay.client import AsyncClient, Outcome, ReadOptions, new_id
from raftpay.errors import ConfigError, OutcomeUnknown, Rejected
from raftpay.model import Account, CreateTransferResult, Transfer, TransferFlag, TransferQuery, TransferRecord
from raftpay.model.file_records import ISO_PREFIX
from raftpay.payment_files.iso20022 import values
from raftpay.payment_files.iso20022.claims import with_claims
from raftpay.payment_files.iso20022.message import TX_PREFIX, IsoMessage, message_digest
from raftpay.payment_files.iso20022.values import DAY, DONE
from raftpay.payment_files.iso20022.xml_parser import ORDER, MessageError
from raftpay.payment_files.register import CURRENCY, DAY_NS, FILES, RUNS, moment, register_record

_R: Final = CreateTransferResult
# The ledger's result for an id that `_spend` has used up. Messages contain no holds, so it has no other cause.
EXPIRED: Final = _R.PENDING_TRANSFER_NOT_FOUND
# The results, which the ledger never uses, of a payment whose claim another has just taken, or the ledger has refused.
CLAIM_TAKEN: Final = 251
CLAIM_REFUSED: Final = 252
# The records of a pain.001 have the hash of its claims, and so of its dates, under this key of their metadata.
_HAS_CLAIMS: Final = "has_claims"
# The shortest deadline for a request, even if a payment is about to expire. With less, no answer could arrive in time.
_ATTEMPT_S_MIN: Final = 1.0


class MessageRecord(NamedTuple):
    """The ledger times at which a message was first seen and at which all its payments were final; 0 means not yet."""

    begun_at: int = 0
    done_at: int = 0
    # Whether this call of `begin` created the record.
    is_new: bool = False
    # When the same payments came with other dates, under this MsgId or with the same latest date, or 0.
    other_dates_at: int = 0


async def open_register(client: AsyncClient, *, deadline_s: float | None = None) -> None:
    """Create the register's two accounts, unless they exist."""
    await client.create_accounts([Account(FILES, CURRENCY), Account(RUNS, CURRENCY)], deadline_s=deadline_s)


async def begin(client: AsyncClient, message: IsoMessage, *, deadline_s: float | None = None) -> MessageRecord:
    """Record the message's MsgId in the ledger. Raises MessageError if another message has used it, or ClientError."""
    try:
        return await _write_records(client, message, deadline_s)
    except Rejected as error:
        if error.code != "role" or not message.returns:
            raise
        # The client's token is limited to certain accounts, so the record's id must contain one of them. A pacs.004
        # names no account, so use the payee of the original payment, who now pays the money back.
        resolved_returns = await _with_originals(client, message.returns, deadline_s)
        originals = await client.lookup_transfers([each.target_id for each in resolved_returns], deadline_s=deadline_s)
        if None in originals:
            raise Rejected(
                "this token may return only payments that its accounts have received", code="role"
            ) from error
        message.debtors = {each.credit_account: None for each in originals if each}
        message.record_ids = [ISO_PREFIX + next(iter(message.debtors)) + message.record_ids[0].removeprefix(ISO_PREFIX)]
        return await _write_records(client, message, deadline_s)


async def _write_records(client: AsyncClient, message: IsoMessage, deadline_s: float | None) -> MessageRecord:
    """Write the MsgId's records, all or none, and read them back to learn which message owns the MsgId."""
    # This lookup serves as an access check: it fails unless the caller's token covers all debtor accounts.
    await client.lookup_accounts(list(message.debtors), deadline_s=deadline_s)
    how = ReadOptions(read="linearizable", deadline_s=deadline_s)
    if message.owed and await client.lookup_transfers(message.record_ids[:1], **how) == [None]:
        raise ConfigError(
            f"the MsgId {message.id} is new, and nothing was sent. `owed` is for the doubtful payments that its own "
            "answer names, so send it without `owed` first"
        )
    await open_register(client, deadline_s=deadline_s)
    # Only a pain.001 can have several records: one for each debtor account, up to DEBTORS_MAX. Its payments' ids
    # contain the first debtor, so they change if it is resent without that debtor. The other records then keep it from
    # paying again.
    ids = message.record_ids
    reference = f"{message.content} {message.layout.kind} {message.id}"
    is_order, dates = message.layout.kind == ORDER, f"{message.claim_sum:x}"
    metadata = {"message_id": message.id} | ({_HAS_CLAIMS: dates} if is_order else {})
    *linked, end = (register_record(record_id, reference, names=metadata) for record_id in ids)
    # The order's record is no part of the chain, because another message with these payments may have written it.
    orders = [register_record(message.order_record_id, f"{ids[0]} {message.id}", names=metadata)] if is_order else []
    chain = [*(replace(record, flags=TransferFlag.LINKED) for record in linked), end]
    outcomes = await client.create_transfers(chain + orders, deadline_s=deadline_s)
    done, *found = await client.lookup_transfers([ids[0] + DONE, *ids, *(each.id for each in orders)], **how)
    records = found[: len(ids)]
    # The record describes this very message, whether it was written just now or earlier.
    if records[0] is not None and records[0].reference == reference:
        if done is not None:
            _check_day(message, done)
        times = [each.timestamp for each in found if is_order and each and each.metadata.get(_HAS_CLAIMS) != dates]
        is_new = outcomes[0].result is _R.CREATED
        return MessageRecord(records[0].timestamp, done.timestamp if done else 0, is_new, min(times, default=0))
    if other := next(filter(None, records), None):
        raise MessageError(
            "DU01",
            f"the MsgId {message.id} was used at {moment(other.timestamp)} for other payments, which may have been "
            "made. Send that earlier message unchanged to learn which were made. Give a new MsgId only to payments "
            "that were rejected, or are not in that message",
        )
    # No record exists. Either the records were accepted and have been lost since, or the ledger refused them.
    if outcomes[0].result.is_ok:
        raise OutcomeUnknown("the record of this message was in the ledger a moment ago", "Send the same again")
    raise MessageError(
        "NARR",
        f"the ledger cannot record this MsgId: {FILES} and {RUNS} must be open accounts in {CURRENCY}. When an "
        "operator has fixed that, send the payments that are still owed under a new MsgId",
    )


def _check_day(message: IsoMessage, done: TransferRecord) -> None:
    """Raise MessageError if a message that was already completed is sent again with a later execution date.

    It is probably next month's wages with a reused MsgId. They would be reported as paid, although no money moves.
    """
    # An old record has no execution date. Use the day after completion, which is late enough in any time zone.
    day = done.metadata.get(DAY) or moment(done.timestamp + DAY_NS).split()[0]
    if message.day > day:
        raise MessageError(
            "DU01",
            f"the MsgId {message.id} was completed at {moment(done.timestamp)} with the same payments for an earlier "
            "date. Send that earlier message unchanged to learn which were made. Only if these are further payments, "
            "such as next month's, give them a new MsgId",
        )


async def finish(client: AsyncClient, message: IsoMessage, *, deadline_s: float | None = None) -> int:
    """Record that every payment has its final status. Return the ledger time of that record, or 0 if it was refused.

    Raises ClientError, for instance if the ledger was restored meanwhile and may have lost some of the payments.
    """
    done_id = message.record_ids[0] + DONE
    metadata = {DAY: message.day} if message.day else None
    await client.create_transfer(replace(register_record(done_id), metadata=metadata), deadline_s=deadline_s)
    (done,) = await client.lookup_transfers([done_id], read="linearizable", deadline_s=deadline_s)
    return done.timestamp if done else 0


async def send(client: AsyncClient, payments: Sequence[Transfer], *, deadline_s: float | None = None) -> bytes:
    """Send the payments and return a result byte for each. One that was refused before gets its original result.

    Raises like `AsyncClient.create_transfers`. Calling it again with the same payments is always safe.
    """
    # A message never mixes returns, payments of an order, and other payments.
    if payments[0].flags & TransferFlag.REVERSAL:
        payments = await _with_originals(client, payments, deadline_s)
    elif payments[0].id.startswith(ISO_PREFIX):
        return await _send_with_claims(client, payments, deadline_s)
    if any(payment.timestamp for payment in payments):
        until_expiry_s = await _spend_expired(client, payments, deadline_s)
        # Shorten the deadline, so that the client stops retrying when the next payment expires.
        deadline_s = min(client._deadline(deadline_s), max(until_expiry_s, _ATTEMPT_S_MIN))
        # Remove the expiry times. Expired payments are sent too, only to learn whether they were paid earlier.
        payments = [replace(payment, timestamp=0) for payment in payments]
    outcomes = await client.create_transfers(payments, deadline_s=deadline_s)
    if outcomes.are_ok:
        return outcomes.numbers
    return bytes(map(_result_of, payments, outcomes, strict=True))


def _result_of(payment: Transfer, outcome: Outcome[CreateTransferResult]) -> int:
    is_id_ambiguous = payment.id.startswith(TX_PREFIX) or values.RETURN_MESSAGE_ID in (payment.metadata or {})
    if outcome.result is _R.EXISTS_WITH_DIFFERENT_METADATA and not is_id_ambiguous:
        # Count this as paid: exporting a pain.001 again can change the UETRs in the metadata. That does not apply to
        # ids derived from a TxId, because banks reuse TxIds for different payments, nor to a return without an RtrId.
        return _R.EXISTS
    return outcome.reason or outcome.result


async def _send_with_claims(client: AsyncClient, payments: Sequence[Transfer], deadline_s: float | None) -> bytes:
    outcomes = await client.create_transfers(list(with_claims(payments)), deadline_s=deadline_s)
    results, rejections, end = bytearray(), [], 0
    for payment in payments:
        ids = payment.target_id.split()
        start, end = end, end + len(ids[1:]) + 1
        result = outcomes.numbers[end - 1] if outcomes.are_ok else _result_of(payment, outcomes[end - 1])
        if result == _R.LINKED_EVENT_FAILED:
            is_taken = any(outcomes[at].result.wire_name.startswith("exists") for at in range(start, end))
            result = CLAIM_TAKEN if is_taken else CLAIM_REFUSED
        elif ids and result not in (_R.CREATED, _R.EXISTS, EXPIRED):
            rejections.append(register_record(ids[0], (payment.metadata or {})[DAY]))
        # An old message has spent the id of a payment that it took for a duplicate.
        results.append(_R.ID_ALREADY_FAILED if result == EXPIRED else result)
    await client.create_transfers(rejections, deadline_s=deadline_s)
    return bytes(results)


async def _spend(client: AsyncClient, ids: Sequence[str], deadline_s: float | None) -> None:
    """Make those of the ids that are unused permanently unusable.

    Each id is used to void a hold that does not exist. Any payer may try that, and the ledger remembers the refused id.
    """
    voids = [Transfer(id_, "", "", None, flags=TransferFlag.VOID_PENDING, target_id=new_id()) for id_ in ids]
    for id_, outcome in zip(ids, await client.create_transfers(voids, deadline_s=deadline_s), strict=True):
        name = outcome.result.wire_name
        if outcome.result not in (EXPIRED, _R.ID_ALREADY_FAILED) and not name.startswith("exists"):
            raise Rejected(f"{id_} must not be paid, but the ledger cannot record that: {name}")


async def _spend_expired(client: AsyncClient, payments: Sequence[Transfer], deadline_s: float | None) -> float:
    """Spend the ids of expired, unpaid payments. Return the seconds until the next payment expires."""
    waiting = [payment for payment in payments if payment.timestamp]
    while waiting:
        now = (await client.clock(read="linearizable", deadline_s=deadline_s)).time
        expired = [payment.id for payment in waiting if payment.timestamp < now]
        if not expired:
            return (min(payment.timestamp for payment in waiting) - now) / 1e9
        await _spend(client, expired, deadline_s)
        waiting = [payment for payment in waiting if payment.timestamp >= now]
    return math.inf


async def _with_originals(client: AsyncClient, returns: Sequence[Transfer], deadline_s: float | None) -> list[Transfer]:
    """Point each return at its original payment, and copy that payment's EndToEndId and UETR into its metadata.

    A return whose original is not found is left unchanged, and the ledger will refuse it.
    """
    earlier_returns = await client.lookup_transfers(
        [payment_return.id for payment_return in returns], read="linearizable", deadline_s=deadline_s
    )
    originals_by_id = await client.lookup_transfers(
        [payment_return.target_id for payment_return in returns], read="linearizable", deadline_s=deadline_s
    )
    resolved = []
    for payment_return, earlier, original_by_id in zip(returns, earlier_returns, originals_by_id, strict=True):
        if earlier is not None and await _may_be_further_return(client, payment_return, earlier, deadline_s):
            # Its metadata has another MsgId, so the ledger refuses it instead of calling it paid.
            resolved.append(replace(payment_return, target_id=earlier.target_id))
        elif earlier is not None:
            # This return was made before, so it keeps the target that it had then. Its stored metadata may have ids
            # that were copied from the original. The ledger compares a retry's metadata only if it has any.
            resolved.append(replace(payment_return, target_id=earlier.target_id, metadata=None))
        elif original := original_by_id or await _search_original(client, payment_return, deadline_s):
            ids = {key: text for key, text in original.metadata.items() if key in (values.END_TO_END_ID, values.UETR)}
            resolved.append(
                replace(payment_return, target_id=original.id, metadata=(payment_return.metadata or {}) | ids)
            )
        else:
            resolved.append(payment_return)
    return resolved


async def _may_be_further_return(
    client: AsyncClient, payment_return: Transfer, earlier: TransferRecord, deadline_s: float | None
) -> bool:
    """Return whether this return has no RtrId, and another message has made `earlier` for part of the payment."""
    message_id = (payment_return.metadata or {}).get(values.RETURN_MESSAGE_ID)
    if earlier.metadata.get(values.RETURN_MESSAGE_ID, message_id) == message_id:
        return False
    (original,) = await client.lookup_transfers([earlier.target_id], read="linearizable", deadline_s=deadline_s)
    return original is None or earlier.amount < original.amount


async def _search_original(
    client: AsyncClient, payment_return: Transfer, deadline_s: float | None
) -> TransferRecord | None:
    """Return the pain.001 payment that a payment return refers to, or None unless exactly one matches.

    It is searched for by UETR, and then by MsgId and EndToEndId.
    """
    metadata = payment_return.metadata or {}
    # Each search has a key of metadata, and a text that the id of a matching payment contains.
    searches = [(values.UETR, "")] if values.UETR in metadata else []
    if values.END_TO_END_ID in metadata and values.ORIGINAL_MESSAGE_ID in metadata:
        searches.append((values.END_TO_END_ID, f":{message_digest(ORDER, metadata[values.ORIGINAL_MESSAGE_ID])}:"))
    for key, id_part in searches:
        query = TransferQuery(metadata={key: metadata[key]})
        matches = []
        async for transfer in client.iter_transfers(query, read="linearizable", deadline_s=deadline_s):
            if transfer.id.startswith(ISO_PREFIX) and id_part in transfer.id:
                matches.append(transfer)
        if len(matches) == 1:
            return matches[0]
    return None
