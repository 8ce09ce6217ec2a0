"""Finds the payments of pain.001 messages that have the same accounts and amount as those of a new message.

They are read from each debtor's history, which every release has written, and which a limited token may read too.
"""

import asyncio
import sys
from collections import defaultdict
from collections.abc import Iterable
from datetime import date
from itertools import batched
from typing import Final, NamedTuple

from raftpay.client import AsyncClient, ReadOptions
from raftpay.model import BATCH_ITEMS_MAX, AccountQuery, Transfer, TransferQuery, TransferRecord
from raftpay.model.file_records import ISO_PREFIX
from raftpay.payment_files.iso20022.values import DAY, DONE, END_TO_END_ID, own_id
from raftpay.payment_files.register import DAY_NS

# One search by an EndToEndId costs about as much as reading this many transfers.
_TRANSFERS_PER_SEARCH: Final = 50
_REQUESTS_AT_ONCE: Final = 32


class EarlierPayment(NamedTuple):
    """A payment, the MsgId that made it, and the range of days since 1970 within which its execution date lies."""

    record: TransferRecord
    message_id: str
    first_day: int
    last_day: int


def day_number(day: str) -> int:
    return (date.fromisoformat(day) - date(1970, 1, 1)).days


def movement(payment: Transfer | TransferRecord) -> tuple[str, str, int | None, str]:
    return payment.debit_account, payment.credit_account, payment.amount, payment.currency


async def find_earlier(
    client: AsyncClient, payments: Iterable[Transfer], since_day: int, how: ReadOptions
) -> list[EarlierPayment]:
    """Return, newest first, at least those booked since that day that have a payment's own id, if it has one."""
    movements, own_ids = set[int](), defaultdict[str, list[str]](list)
    for payment in payments:
        movements.add(hash(movement(payment)))
        own_ids[payment.debit_account].append(own_id(payment))
    records = dict[str, TransferRecord]()
    since_ns = max(since_day, 0) * DAY_NS

    def keep(record: TransferRecord) -> None:
        if record.id.startswith(ISO_PREFIX) and hash(movement(record)) in movements:
            records[record.id] = record

    async def search(end_to_end_id: str) -> None:
        query = TransferQuery(metadata={END_TO_END_ID: end_to_end_id}, time_from=since_ns)
        async for record in client.iter_transfers(query, **how):
            keep(record)

    async def read(debtor: str) -> list[str]:
        """Read the history. Stop and return the ids to search for if that is cheaper, as it is for a busy debtor."""
        ids = own_ids[debtor]
        left = len(ids) * _TRANSFERS_PER_SEARCH if all(ids) else sys.maxsize
        query = AccountQuery(debtor, since_ns, direction="debit", limit=min(left, BATCH_ITEMS_MAX))
        async for record in client.iter_account_transfers(query, **how):
            keep(record)
            if not (left := left - 1):
                return ids
        return []

    for debtors in batched(own_ids, _REQUESTS_AT_ONCE, strict=False):
        for ids in batched(set().union(*await asyncio.gather(*map(read, debtors))), _REQUESTS_AT_ONCE, strict=False):
            await asyncio.gather(*map(search, ids))
    messages = dict[str, TransferRecord | None]()
    record_ids = {paid_id.rpartition(":")[0] + suffix for paid_id in records for suffix in ("", DONE)}
    for ids in batched(record_ids, BATCH_ITEMS_MAX, strict=False):
        messages |= zip(ids, await client.lookup_transfers(ids, **how), strict=True)
    return [_dated(record, messages) for record in sorted(records.values(), key=lambda record: -record.timestamp)]


def _dated(record: TransferRecord, messages: dict[str, TransferRecord | None]) -> EarlierPayment:
    record_id = record.id.rpartition(":")[0]
    # A limited token cannot see the records of a message whose first debtor is somebody else.
    begun, done = messages[record_id], messages[record_id + DONE]
    message_id = begun.reference.split(" ", 2)[-1] if begun else "(unknown)"
    if DAY in record.metadata:
        day = day_number(record.metadata[DAY])
        return EarlierPayment(record, message_id, day, day)
    # An old payment has no date. It was due in some time zone, and a finished message has the latest of its dates.
    last_day = record.timestamp // DAY_NS + 1
    if done and DAY in done.metadata:
        last_day = min(last_day, day_number(done.metadata[DAY]))
    return EarlierPayment(record, message_id, day_number(str(date.min)), last_day)
