"""What the ledger needs of table files, in which snapshots keep the parts of a large ledger that rarely change.

The ledger gives the blocks of a file their meaning, and does no I/O itself. replica/table_files.py implements this.
"""

from collections.abc import Container, Generator, Iterable, Iterator, Sequence
from typing import Literal, Protocol

from msgspec import Struct

from raftpay.ledger.slices import Slices

# Files of the first two kinds are the same on every node, and every later snapshot needs them too.
TableKind = Literal["accounts", "details", "balances", "changes", "holds"]


class TableRef(Struct, frozen=True, array_like=True):
    """Identifies a table file by its content. `checksum` lets a reader verify a block without reading the others."""

    kind: TableKind
    size_bytes: int
    digest: bytes
    checksum: int


class TableFiles(Protocol):
    """Stores immutable files of blocks. A read raises DamagedFileError if the file is damaged or missing."""

    def write(self, kind: TableKind, blocks: Iterable[bytes]) -> Generator[None, None, TableRef]:
        """Write a file durably, in steps. Only one write may be in progress."""
        ...

    def intact_digests(self) -> Container[bytes]:
        """Return the digests of the files that exist, and are not known to be damaged."""
        ...

    def keep(self, ref: TableRef) -> None:
        """Declare that memory no longer has the content of this file, so that it is never removed."""
        ...

    def blocks(self, ref: TableRef, first: int = 0, last: int | None = None) -> Iterator[bytes]:
        """Yield the blocks [first, last) of a file. This waits for the disk, and any thread may call it."""
        ...

    def cached_blocks(self, wanted: Sequence[tuple[TableRef, int]]) -> Slices[list[bytes]]:
        """Return the block with each number. What is not in a cache is read in a DiskJob."""
        ...
