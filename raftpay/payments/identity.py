"""The same payments in other bytes are the same file: saved again in another dialect, or as a workbook.

The first file with some payments is recorded under their digest. A later one takes its place in the register: its
digest of bytes, and for each payment the number of the line that it had there. So it sends the very same ids.
"""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

_DIGEST_BYTES: Final = 16
# The line of the first payment, below a header.
_FIRST_LINE: Final = 2


class FileFingerprint:
    """The digest of a file's payments, in their order, and the lines on which they are."""

    def __init__(self) -> None:
        self._hash = blake2b(digest_size=_DIGEST_BYTES)
        # For each payment that is not on the line after the one before: how many came before it, and its line.
        self._jumps = array("Q")
        self._next = _FIRST_LINE
        self.count = 0

    def see(self, lines: Iterable[int], contents: Sequence[bytes]) -> None:
        """contents: self-delimiting, as msgpack is."""
        self._hash.update(b"".join(contents))
        for before, line in enumerate(lines, self.count):
            if line != self._next:
                self._jumps.extend((before, line))
            self._next = line + 1
        self.count += len(contents)

    @property
    def digest(self) -> str:
        return self._hash.hexdigest()

    @property
    def jumps(self) -> Iterable[int]:
        return self._jumps


@dataclass(frozen=True, slots=True)
class OriginalFile:
    """The first file that had some payments. content, lines: as of Run. jumps: as of Fingerprint."""

    content: str
    lines: int
    jumps: "array[int]"

    def numbers(self) -> Iterator[int]:
        """The line of each of its payments."""
        line, seen = _FIRST_LINE, 0
        for before, following in zip(self.jumps[::2], self.jumps[1::2], strict=True):
            yield from range(line, line + before - seen)
            line, seen = following, before
        yield from range(line, self.lines + 1)
