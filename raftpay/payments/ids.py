"""The id of each payment: from the position of its line in the run that pays it, or from the file.

A run is one reading of one file, recorded in the ledger's own register (register.py). Line 17 of run 1 has the id
`HISTORY:1:17`. The content of the line plays no part, so two equal lines are two payments, and an edit cannot give a
paid line a new id unnoticed.

When the ledger refuses a payment, its id is spent for ever. `--retry-refused` uses the next id derived from the spent
one. So however often, from wherever and by however many people it is run, each line has exactly one usable id.

The ids that release a4edf80 gave to lines without one. Payments made with them are in ledgers, so this is a format.

    id = UUIDv8 of BLAKE2b-128, person "raftpay pay id 1", over msgpack(name) + msgpack(content),
         and for the k-th repetition of a line in the file (k = 1, 2, …) + msgpack(k)

The name is that of --run, or else of the file without its folder. older_releases.py looks for these ids in the ledger.
"""

from array import array
from collections.abc import Iterable
from hashlib import blake2b
from operator import attrgetter
from typing import Final

import msgspec

from raftpay.ledger import Transfer, TransferRecord

# How the ids of payments begin that `--retry-refused` has made.
RETRY_PREFIX: Final = "again:"
_DIGEST_BYTES: Final = 16
_BUCKETS: Final = 256


def digest(text: str) -> str:
    """A digest of the text: 32 hexadecimal digits."""
    return blake2b(text.encode(), digest_size=_DIGEST_BYTES).hexdigest()


def next_id(dead_id: str) -> str:
    """The next id for a payment whose id the ledger refused."""
    return RETRY_PREFIX + digest(dead_id)


class SeenIds:
    """Finds duplicate ids in a file, in 8 bytes per line."""

    def __init__(self) -> None:
        self._buckets = [array("q") for _ in range(_BUCKETS)]

    def add(self, ids: Iterable[str]) -> None:
        for number in map(hash, ids):
            self._buckets[number % _BUCKETS].append(number)

    def is_repeated(self) -> bool:
        """Whether an id occurred twice; or, once in a million files of ten million lines, two that look alike."""
        return any(len(set(bucket)) < len(bucket) for bucket in self._buckets)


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
