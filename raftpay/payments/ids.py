"""The id of each payment: from the position of its line in the run that pays it, or from the file.

A run is one reading of one file, recorded in the ledger's own register (register.py). Line 17 of run 1 has the id
`HISTORY:1:17`. The content of the line plays no part, so two equal lines are two payments, and an edit cannot give a
paid line a new id unnoticed.

When the ledger refuses a payment, its id is spent for ever. `--retry-refused` uses the next id derived from the spent
one. So however often, from wherever and by however many people it is run, each line has exactly one usable id.
"""

from array import array
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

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
