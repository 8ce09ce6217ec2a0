"""The ids that release a4edf80 gave to lines without one. Payments made with them are in ledgers, so this is a format.

    id = UUIDv8 of BLAKE2b-128, person "raftpay pay id 1", over msgpack(name) + msgpack(content),
         and for the k-th repetition of a line in the file (k = 1, 2, …) + msgpack(k)

The name is that of --run, or else of the file without its folder. adopting.py looks for these ids in the ledger.
"""

from array import array
from collections.abc import Iterable
from hashlib import blake2b
from operator import attrgetter
from typing import Final

import msgspec

from raftpay.ledger import Transfer, TransferRecord

_ID_BYTES: Final = 16
_LINES_AT_FIRST_MAX: Final = 1 << 22
_PERSON: Final = b"raftpay pay id 1"
# RFC 9562: the digit that holds a UUID's variant, by the digit of the hash in its place.
_VARIANT: Final = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))

_encode: Final = msgspec.msgpack.Encoder().encode
_content: Final = attrgetter(
    "debit_account", "credit_account", "amount", "currency", "code", "flags", "reference", "timeout_s"
)


def content_of(payment: Transfer | TransferRecord) -> bytes:
    """Everything in a line except its id and its metadata."""
    return _encode(_content(payment))


def contents_of(payments: Iterable[Transfer]) -> list[bytes]:
    return list(map(_encode, map(_content, payments)))


class LegacyIds:
    """Gives ids to the lines of one file, in their order. lines: about how many there are, if that is known."""

    def __init__(self, name: str, lines: int = 0) -> None:
        self._of_name = blake2b(_encode(name), digest_size=_ID_BYTES, person=_PERSON)
        # 64 bits of the hash of each line, by open addressing. A set takes five times the memory.
        self._seen = array("Q")
        self._room = 0
        self._make_room(min(lines, _LINES_AT_FIRST_MAX) + 1)
        # Those seen more than once: how often beyond the first.
        self._again: dict[int, int] = {}

    def id_of(self, payment: Transfer) -> str:
        """The id of the next line that has none."""
        of_line = self._of_name.copy()
        of_line.update(_encode(_content(payment)))
        digits = of_line.hexdigest()
        if not self._is_new(key := int(digits[:16], 16) or 1):
            self._again[key] = repetition = self._again.get(key, 0) + 1
            of_line.update(_encode(repetition))
            digits = of_line.hexdigest()
        elif not self._room:
            self._make_room(len(self._seen))
        return f"{digits[:8]}-{digits[8:12]}-8{digits[13:16]}-{_VARIANT[digits[16]]}{digits[17:20]}-{digits[20:]}"

    def _is_new(self, key: int) -> bool:
        """Adds the key. 0 is an empty slot."""
        seen = self._seen
        slot = key % len(seen)
        while found := seen[slot]:
            if found == key:
                return False
            slot -= 1  # A negative index counts from the end.
        seen[slot] = key
        self._room -= 1
        return True

    def _make_room(self, keys: int) -> None:
        """For so many in all, in two thirds of the slots."""
        old, self._seen, self._room = self._seen, array("Q", [0]) * (keys * 3 // 2 + 1), keys
        for key in filter(None, old):
            self._is_new(key)
