"""Lookups by id. A short request can name a long reply, so each record is counted as it is found, and the work ends as
soon as the reply is known to be too long. Pure, like every answer of service.py.
"""

from collections import Counter
from collections.abc import Sequence
from functools import cached_property
from typing import Final

from msgspec import Raw, msgpack

from raftpay.errors import TooLargeError
from raftpay.ledger import AccountRecord, Ledger, TransactionRecord, TransferRecord
from raftpay.ledger.query.history import ROWS_PER_SLICE
from raftpay.ledger.slices import Slices
from raftpay.service.own_accounts import is_visible_to

_encode: Final = msgpack.Encoder().encode


class LookupReply:
    """Each public method returns the reply for these ids, or raises TooLargeError. prefix: of the caller's accounts."""

    def __init__(self, ledger: Ledger, ids: Sequence[str], prefix: str, size_bytes_max: int) -> None:
        self._queries, self._ids, self._prefix = ledger.queries, ids, prefix
        self._size_bytes, self._size_bytes_max = 0, size_bytes_max

    def accounts(self) -> list[AccountRecord | None]:
        """In one slice, because all balances must be of one moment."""
        found = part = self._queries.lookup_accounts(self._ids[:ROWS_PER_SLICE])
        while len(found) < len(self._ids):
            self._count(len(_encode([one.metadata for one in part if one and one.metadata])))
            found += (part := self._queries.lookup_accounts(self._ids[len(found) : len(found) + ROWS_PER_SLICE]))
        return found

    def transfers(self) -> Slices[list[TransferRecord | None]]:
        def keep(record: TransferRecord) -> TransferRecord | None:
            # To a limited caller, transfers between other accounts do not exist.
            if self._prefix and not is_visible_to(record, self._prefix):
                return None
            if record.metadata:
                self._count(len(_encode(record)) * self._repeats[record.id])
            return record

        return self._queries.lookup_transfers(self._ids, keep)

    def transactions(self) -> Slices[list[Raw | None]]:
        def keep(record: TransactionRecord) -> Raw:
            encoded = Raw(_encode(record))
            self._count(len(encoded) * self._repeats[record.id])
            return encoded

        return self._queries.map_transactions(self._ids, self._prefix, keep)

    @cached_property
    def _repeats(self) -> Counter[str]:
        return Counter(self._ids)

    def _count(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        if self._size_bytes > self._size_bytes_max:
            raise TooLargeError(
                f"the answer has {self._size_bytes} bytes or more, at most {self._size_bytes_max} are sent "
                "(message_bytes_max): ask for fewer at once"
            )
