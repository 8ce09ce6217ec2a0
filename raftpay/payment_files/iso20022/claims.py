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
from itertools import batched, compress
from typing import Final

from msgspec.structs import replace

from raftpay.client import AsyncClient
from raftpay.model import TIME_MAX, Transfer, TransferFlag, TransferQuery, TransferRecord
from raftpay.model.file_records import ISO_PREFIX, is_same_payment
from raftpay.model.types import BATCH_ITEMS_MAX
from raftpay.payment_files.iso20022.message import IsoMessage, claim_id, claim_key, occurrence_key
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

    async def find_equal(payment: Transfer, day: str) -> list[str]:
        # No time zone reaches a date more than a day before UTC does.
        earliest_ns = int(datetime.fromisoformat(day).replace(tzinfo=UTC).timestamp()) * 10**9 - DAY_NS
        metadata = {END_TO_END_ID: (payment.metadata or {})[END_TO_END_ID]}
        query = TransferQuery(metadata=metadata, time_from=min(max(earliest_ns, 0), TIME_MAX))
        page = await client.query_transfers(query, read="linearizable", deadline_s=deadline_s)
        return [paid.id for paid in page.items if paid.id.startswith(ISO_PREFIX) and is_same_payment(paid, payment)]

    matches = await asyncio.gather(*(find_equal(*sample) for sample in message.samples))
    record_ids = {paid_id: paid_id.rpartition(":")[0] for paid_ids in matches for paid_id in paid_ids}
    if not record_ids:
        return
    ids = [
        message.record_ids[0],
        *{record_id + suffix for record_id in record_ids.values() for suffix in ("", DONE)},
        *(payment.target_id for payment, _ in message.samples),
    ]
    records = dict(
        zip(ids, await client.lookup_transfers(ids, read="linearizable", deadline_s=deadline_s), strict=True)
    )
    if records[message.record_ids[0]]:
        return
    for (payment, day), paid_ids in zip(message.samples, matches, strict=True):
        claimed_ids = None
        for paid_id in paid_ids:
            record, done = records[record_ids[paid_id]], records[record_ids[paid_id] + DONE]
            # Only a finished message has a recorded date, which is the latest of its payments.
            if record is None or (done and day > done.metadata.get(DAY, day)):
                continue
            if HAS_CLAIMS in record.metadata:
                if records[payment.target_id]:
                    continue
                # The earlier payment has another claim, such as for another date, or none because 0.13.0 made it.
                if claimed_ids is None:
                    claimed_ids = await _find_claimed(client, payment, day, len(paid_ids), deadline_s)
                if paid_id in claimed_ids:
                    continue
            raise MessageError(
                "DU01",
                f"some of these payments were made with the MsgId {record.reference.split(' ', 2)[-1]}, which came at "
                f"{moment(record.timestamp)}. Send that earlier message unchanged to learn which were made. Give a "
                "new MsgId only to payments that were rejected, or are not in that message",
            )


async def _find_claimed(
    client: AsyncClient, payment: Transfer, day: str, equal_count: int, deadline_s: float | None
) -> set[str]:
    """Return the ids of the equal payments that have a claim for a date near `day`.

    The claims are looked up by id, because a limited token cannot search for them by their reference.
    """

    async def look_up(keys: list[str]) -> list[TransferRecord | None]:
        claims: list[TransferRecord | None] = []
        for batch in batched(keys, BATCH_ITEMS_MAX, strict=False):
            ids = [claim_id(payment, key) for key in batch]
            claims += await client.lookup_transfers(ids, read="linearizable", deadline_s=deadline_s)
        return claims

    own = date.fromisoformat(day).toordinal()
    ordinals = range(max(own - _NEAR_DAYS, 1), min(own + _NEAR_DAYS, date.max.toordinal()) + 1)
    end_to_end_id = (payment.metadata or {})[END_TO_END_ID]
    keys = {ordinal: claim_key(payment, end_to_end_id, date.fromordinal(ordinal).isoformat()) for ordinal in ordinals}
    firsts = await look_up([*keys.values()])
    used_keys = {keys[own], *compress(keys.values(), firsts)}
    others = await look_up([occurrence_key(key, number + 2) for key in used_keys for number in range(equal_count)])
    return {claim.reference for claim in (*firsts, *others) if claim}
