"""Keeps a payment of a pain.001 from being made again by another message, such as a corrected export.

A payment is booked together with its *claim*, or not at all. That is a record in the register whose id follows from the
payment's accounts, EndToEndId, amount and date, and whose reference is the payment's id. The ledger accepts that id
once, so of two messages with the same payment only one makes it, even at the same moment.

The payment cannot have that id itself. A rejection would spend it, although a later message may make the payment. And a
message must keep its ids if it is sent again with another date, or through a gateway of release 0.13.0.
"""

import asyncio
from collections.abc import Iterator, Sequence
from datetime import UTC, date, datetime
from typing import Final

from msgspec.structs import replace

from raftpay.client import AsyncClient
from raftpay.model import TIME_MAX, Transfer, TransferFlag, TransferQuery
from raftpay.model.file_records import is_same_payment
from raftpay.payment_files.iso20022.message import ID_PREFIX, IsoMessage, claim_id, claim_key
from raftpay.payment_files.iso20022.values import END_TO_END_ID
from raftpay.payment_files.iso20022.xml_parser import MessageError
from raftpay.payment_files.register import DAY_NS, moment, register_record

# A message's records have this metadata key, with a hash of the claims, if its payments are made with claims.
HAS_CLAIMS: Final = "has_claims"
# The end of the id of a message's done record, and the metadata key under which that has the latest execution date.
DONE: Final = ":done"
DAY: Final = "execution_date"
# An equal payment's claim is searched for under the dates up to this many days before and after a payment's own.
_NEAR_DAYS: Final = 366


def with_claims(payments: Sequence[Transfer]) -> Iterator[Transfer]:
    """Yield a chain of two transfers for each payment. The claim is first, so no other refusal hides a duplicate."""
    for payment in payments:
        yield register_record(payment.target_id, payment.id, flags=TransferFlag.LINKED)
        yield replace(payment, target_id="")


async def check_not_paid_without_claims(client: AsyncClient, message: IsoMessage, deadline_s: float | None) -> None:
    """Raise MessageError if the message is new, and a release up to 0.13.0 has made one of its sample payments."""

    async def find_messages(payment: Transfer, day: str) -> list[str]:
        # No time zone reaches a date more than a day before UTC does.
        earliest_ns = int(datetime.fromisoformat(day).replace(tzinfo=UTC).timestamp()) * 10**9 - DAY_NS
        metadata = {END_TO_END_ID: (payment.metadata or {})[END_TO_END_ID]}
        query = TransferQuery(metadata=metadata, time_from=min(max(earliest_ns, 0), TIME_MAX))
        page = await client.query_transfers(query, read="linearizable", deadline_s=deadline_s)
        equal = [paid.id for paid in page.items if paid.id.startswith(ID_PREFIX) and is_same_payment(paid, payment)]
        return [payment_id.rpartition(":")[0] for payment_id in equal]

    matches = await asyncio.gather(*(find_messages(*sample) for sample in message.samples))
    if not any(matches):
        return
    ids = [
        message.record_ids[0],
        *{record_id + suffix for record_ids in matches for record_id in record_ids for suffix in ("", DONE)},
        *(payment.target_id for payment, _ in message.samples),
    ]
    records = dict(
        zip(ids, await client.lookup_transfers(ids, read="linearizable", deadline_s=deadline_s), strict=True)
    )
    if records[message.record_ids[0]]:
        return
    for (payment, day), record_ids in zip(message.samples, matches, strict=True):
        claimants = None
        for record_id in record_ids:
            record, done = records[record_id], records[record_id + DONE]
            # Only a finished message has a recorded date, which is the latest of its payments.
            if record is None or (done and day > done.metadata.get(DAY, day)):
                continue
            if HAS_CLAIMS in record.metadata:
                if records[payment.target_id]:
                    continue
                # That message's payment has another claim, such as for another date, or none because 0.13.0 made it.
                if claimants is None:
                    claimants = await _find_claimants(client, payment, day, deadline_s)
                if record_id in claimants:
                    continue
            raise MessageError(
                "DU01",
                f"some of these payments were made with the MsgId {record.reference.split(' ', 2)[-1]}, which came at "
                f"{moment(record.timestamp)}. Send that earlier message unchanged to learn which were made. Give a "
                "new MsgId only to payments that were rejected, or are not in that message",
            )


async def _find_claimants(client: AsyncClient, payment: Transfer, day: str, deadline_s: float | None) -> set[str]:
    """Return the record ids of the messages that have claimed an equal payment for any date near `day`.

    The claims are looked up by id, because a limited token cannot search for them by their reference.
    """
    own = date.fromisoformat(day).toordinal()
    ordinals = range(max(own - _NEAR_DAYS, 1), min(own + _NEAR_DAYS, date.max.toordinal()) + 1)
    days = [date.fromordinal(ordinal).isoformat() for ordinal in ordinals]
    end_to_end_id = (payment.metadata or {})[END_TO_END_ID]
    ids = [claim_id(payment, claim_key(payment, end_to_end_id, other_day)) for other_day in days]
    claims = await client.lookup_transfers(ids, read="linearizable", deadline_s=deadline_s)
    return {claim.reference.rpartition(":")[0] for claim in claims if claim}
