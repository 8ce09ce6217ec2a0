"""Generates the ids of a file's payments. The ledger accepts an id only once, so the id prevents a double payment.

If the file has no id column, the id comes from the line's number and the *run*: the record of paying one version of a
file (register.py). Line 17 in the file's first run has the id `DIGEST:1:17`, where DIGEST identifies the file. The
line's content plays no part, so two equal lines are two payments. A new run has new ids, so before an edited file gets
one, intake.py looks for the lines that an earlier version has paid.

With --key, the id comes from the --run name and the line's key alone (`KeyedIds`), so it is the same in every file.

An id that the ledger has refused can never be used again. `--retry-refused` derives the next id from the refused one.
So each line has exactly one usable id, however often and by whomever the file is run.

`LegacyIds` reproduces the ids of *the first build*, a version of raftpay from before release 0.1.0. Ledgers
contain payments with these ids, so the formula must not change. In the formula, `name` is the value of --run, or else
the file's name without its folder, and "person" is BLAKE2's personalisation string:

    id = UUIDv8 of BLAKE2b-128, person "raftpay pay id 1", over msgpack(name) + msgpack(content),
         and for the k-th repetition of a line in the file (k = 1, 2, …) + msgpack(k)
"""

import re
import unicodedata
from array import array
from collections.abc import Iterable
from hashlib import blake2b
from operator import attrgetter
from typing import Final

import msgspec

from raftpay.ledger import Transfer, TransferRecord

# Every id that `--retry-refused` generates begins with this prefix.
RETRY_PREFIX: Final = "again:"
_DIGEST_BYTES: Final = 16
# `SeenIds` spreads its hashes over this many arrays, so that only one of them at a time is turned into a set.
_BUCKETS: Final = 256
_KEY_HASH_BYTES: Final = 12
_KEY_PERSON: Final = b"raftpay pay key"
_WHOLE_NUMBER_WITH_DECIMALS: Final = re.compile("([0-9]+)[.,]00?").fullmatch


def digest(text: str) -> str:
    """Return a hash of the text as 32 hexadecimal digits."""
    return blake2b(text.encode(), digest_size=_DIGEST_BYTES).hexdigest()


def next_id(spent_id: str) -> str:
    """Return the id with which to retry a payment after the ledger has refused its id `spent_id`."""
    return RETRY_PREFIX + digest(spent_id)


def normal_key(cell: str) -> str:
    """Return a cell of a key without what spreadsheets and exports change. Ids depend on this, so it must not change.

    Blanks, case, leading zeros and the zero decimals of a whole number are dropped: " 0017.0" becomes "17".
    """
    text = "".join(unicodedata.normalize("NFKC", cell).casefold().split())
    if number := _WHOLE_NUMBER_WITH_DECIMALS(text):
        text = number[1]
    return text.lstrip("0")


class KeyedIds:
    """Makes the ids of the lines that are paid with --key under one --run name. The formula must never change.

        id = NAME + ":0:" + KEY
        NAME = BLAKE2b-128, person "raftpay pay key", of the name in NFC and UTF-8, as 32 hexadecimal digits
        KEY = BLAKE2b-96 of the key's parts in UTF-8, joined by zero bytes, as 29 decimal digits

    Such an id has the form `DIGEST:RUN:LINE` of other generated ids, with the run number 0, which no file has. Nodes
    treat that form specially, in two ways:

    - They refuse it from a token that is limited to some accounts (server/writes/account_scope.py). Otherwise its owner
      could predict an id, take it, and so block somebody else's payment.
    - They summarise old ids as ranges, by the hash at their start (history/index/id_ranges.py). The ids of a new name
      normally lie in no range, so even a node that lacks some history files can tell that they are unused.
    """

    def __init__(self, run_name: str) -> None:
        name = unicodedata.normalize("NFC", run_name).encode(errors="backslashreplace")
        self._name_hash = blake2b(name, digest_size=_DIGEST_BYTES, person=_KEY_PERSON).hexdigest()

    def id_of(self, parts: Iterable[str]) -> str:
        """Return the id of the line with this key. `parts` has the `normal_key` of each cell of the key."""
        key_hash = blake2b("\0".join(parts).encode(), digest_size=_KEY_HASH_BYTES).digest()
        return f"{self._name_hash}:0:{int.from_bytes(key_hash):029}"


class SeenIds:
    """Detects duplicate ids in a file, storing only an 8-byte hash for each line."""

    def __init__(self) -> None:
        self._buckets = [array("q") for _ in range(_BUCKETS)]

    def add(self, ids: Iterable[str]) -> None:
        for number in map(hash, ids):
            self._buckets[number % _BUCKETS].append(number)

    def is_repeated(self) -> bool:
        """Return whether any id was added twice.

        A hash collision can give a false True. For files of 10 million lines, that happens to about one in a million.
        """
        return any(len(set(bucket)) < len(bucket) for bucket in self._buckets)


_ID_BYTES: Final = 16
# The hash table of `LegacyIds` starts with room for at most this many lines, and grows if the file has more.
_LINES_AT_FIRST_MAX: Final = 1 << 22
_PERSON: Final = b"raftpay pay id 1"
# Maps a hexadecimal digit of the hash to the digit that marks a UUID's variant (RFC 9562).
_VARIANT: Final = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))

_encode: Final = msgspec.msgpack.Encoder().encode
_content: Final = attrgetter(
    "debit_account", "credit_account", "amount", "currency", "code", "flags", "reference", "timeout_s"
)


def content_of(payment: Transfer | TransferRecord) -> bytes:
    """Encode all fields of a payment except its id and its metadata, so that payments can be compared by content."""
    return _encode(_content(payment))


def contents_of(payments: Iterable[Transfer]) -> list[bytes]:
    return list(map(_encode, map(_content, payments)))


class LegacyIds:
    """Generates the ids that the first build derived from the contents of a file's lines, in order.

    `lines` is the expected number of lines. It only sets the initial size of a hash table.
    """

    def __init__(self, name: str, lines: int = 0) -> None:
        self._name_hasher = blake2b(_encode(name), digest_size=_ID_BYTES, person=_PERSON)
        # An open-addressing hash table of the lines seen so far, with 64 bits of each line's hash. A Python set would
        # take five times the memory.
        self._seen = array("Q")
        self._free_slots = 0
        self._resize(min(lines, _LINES_AT_FIRST_MAX) + 1)
        # For each line content that occurred more than once, this counts the repetitions after the first.
        self._repetitions: dict[int, int] = {}

    def id_of(self, payment: Transfer) -> str:
        """Return the id for the next line that has no id of its own."""
        line_hasher = self._name_hasher.copy()
        line_hasher.update(_encode(_content(payment)))
        digits = line_hasher.hexdigest()
        # The table's key is the first 64 bits of the hash, but never 0, which marks an empty slot.
        if not self._try_insert(key := int(digits[:16], 16) or 1):
            self._repetitions[key] = repetition = self._repetitions.get(key, 0) + 1
            line_hasher.update(_encode(repetition))
            digits = line_hasher.hexdigest()
        elif not self._free_slots:
            self._resize(len(self._seen))
        # Format the hash as a UUID, with two digits replaced by the version (8) and the variant.
        return f"{digits[:8]}-{digits[8:12]}-8{digits[13:16]}-{_VARIANT[digits[16]]}{digits[17:20]}-{digits[20:]}"

    def _try_insert(self, key: int) -> bool:
        """Insert the key into the hash table, and return whether it was absent. The value 0 marks an empty slot."""
        seen = self._seen
        slot = key % len(seen)
        while occupant := seen[slot]:
            if occupant == key:
                return False
            slot -= 1  # Probing wraps around, because a negative index counts from the end.
        seen[slot] = key
        self._free_slots -= 1
        return True

    def _resize(self, keys: int) -> None:
        """Resize the hash table to take `keys` keys in total, at which point it is two thirds full."""
        old = self._seen
        self._seen = array("Q", [0]) * (keys * 3 // 2 + 1)
        self._free_slots = keys
        for key in filter(None, old):
            self._try_insert(key)
