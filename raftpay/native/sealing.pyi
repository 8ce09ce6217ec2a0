"""The types of sealing.pyx, whose docstrings say what each name does."""

from array import array
from typing import Any

SOURCE_CRC: int

# Any: arrays of numpy, which is not known here.
def packed_deltas(cells: Any) -> bytes: ...
def replay(
    entries: Any, starts: Any, flags: Any, amounts: Any, target_amounts: Any, balances: Any, after: Any
) -> None: ...

class Filter:
    def __init__(self, words: Any, log2: int) -> None: ...
    def add(self, fingerprints: Any) -> None: ...
    def places(self, fingerprints: array[int], runs: tuple[Any, ...], end: int) -> list[int]: ...
