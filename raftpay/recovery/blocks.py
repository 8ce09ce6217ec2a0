"""The log in a backup, as far as the names of its blocks tell: which entries it has, and whether they are one log.

    log-CLUSTER-FOUNDING.2/SHARDS/LAST-FIRST-TIME-BEFORE-AFTER-SHA256    format 2
    log-CLUSTER-FOUNDING/FIRST-LAST-TIME-SHA256                          format 1, only read

BEFORE and AFTER are links: hashes of the end of the log before the block and with it. They chain the blocks, and stand
in the name because nodes cannot decrypt what they ship. Names sort by their last entry, in subfolders of at most a
thousand, so a listing can begin at any entry however long the log is.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final

from raftpay.raft.entries import REGULAR
from raftpay.recovery.stores.store import ObjectStore
from raftpay.storage.journal import Entry, Journal

# The link of a log whose last command is not at hand.
UNKNOWN_LINK: Final = "0" * 16
# Names in one request to S3.
PAGE_NAMES: Final = 1000
_NUMBER: Final = "([0-9]{20})"
_LINK: Final = "([0-9a-f]{16})"
_CHAINED: Final = re.compile(f"[0-9/]+/{_NUMBER}-{_NUMBER}-{_NUMBER}-{_LINK}-{_LINK}-[0-9a-f]{{64}}")
_UNCHAINED: Final = re.compile(f"{_NUMBER}-{_NUMBER}-{_NUMBER}-[0-9a-f]{{64}}")
_LOOK_BACK_MIN: Final = 64
# More entries than a node of format 1 ships in one block.
_OVERLAP_MAX: Final = 65_536


@dataclass(frozen=True, slots=True)
class LogBlock:
    """The log entries from first to last, in the record of that name. time_ns: when it was written.

    before, after: the links of the log before the first entry, and after the last.
    """

    first: int
    last: int
    time_ns: int
    name: str
    before: str = UNKNOWN_LINK
    after: str = UNKNOWN_LINK
    size_bytes: int = 0


def link_after(before: str, entries: Sequence[Entry]) -> str:
    """The link after these entries: a hash of the last command and the entries since.

    That identifies the whole log, because a command carries its leader's time in nanoseconds, and any node can compute
    it from the end of its journal.
    """
    start = next((at for at in reversed(range(len(entries))) if entries[at].payload[:1] == REGULAR), None)
    if start is None and before == UNKNOWN_LINK:
        return UNKNOWN_LINK
    found = before if start is None else ""
    for entry in entries[start or 0 :]:
        digest = hashlib.sha256(f"{found} {entry.index} {entry.term} ".encode())
        digest.update(entry.payload)
        found = digest.hexdigest()[: len(UNKNOWN_LINK)]
    return found


def link_at(journal: Journal, index: int) -> str:
    """The link of a node's log after a committed entry. Raises DamagedFileError."""
    tail: list[Entry] = []
    for at in range(index, journal.first_index - 1, -1):
        tail.insert(0, journal.entry(at))
        if tail[0].payload[:1] == REGULAR:
            break
    return link_after(UNKNOWN_LINK, tail)


def links_agree(one: str, other: str) -> bool:
    """Whether two links of one entry allow that they are of one log."""
    return one == other or UNKNOWN_LINK in (one, other)


class BackupLog:
    """The blocks of one founding of a cluster. They may overlap, and there may be gaps. Raises StorageError."""

    def __init__(self, store: ObjectStore, cluster_id: str, bootstrap_id: int) -> None:
        self._store, self._unchained = store, f"log-{cluster_id}-{bootstrap_id:x}"
        self._chained = f"{self._unchained}.2"

    def prefix(self, first: int, last: int, time_ns: int, *, before: str, after: str) -> str:
        """The name of a new block, without its hash."""
        return f"{self._chained}/{_sharded(last)}-{first:020d}-{time_ns:020d}-{before}-{after}-"

    def chained(self, index: int) -> Iterator[LogBlock]:
        """The blocks of format 2 that end with this entry or later, by their last entry. Lists as they are consumed."""
        for name, size in self._names(self._chained, _sharded(index), _CHAINED):
            path = f"{self._chained}/{name[0]}"
            yield LogBlock(int(name[2]), int(name[1]), int(name[3]), path, name[4], name[5], size)

    def unchained(self, index: int) -> Iterator[LogBlock]:
        """The blocks of format 1 that begin with this entry or later, by their first entry."""
        for name, size in self._names(self._unchained, f"{index:020d}", _UNCHAINED):
            yield LogBlock(int(name[1]), int(name[2]), int(name[3]), f"{self._unchained}/{name[0]}", size_bytes=size)

    def since(self, index: int, limit: int | None = None, *, is_chained: bool = False) -> list[LogBlock]:
        """The blocks that end with this entry or later, by their first entry.

        limit: of each format. is_chained: format 1 is looked at only if the other leaves a gap.
        """
        new = sort_blocks(islice(self.chained(index), limit))
        is_enough = bool(new) and not gaps(new, index)
        if is_enough and is_chained:
            return new
        old = self._unchained_around(index, _OVERLAP_MAX if is_enough else index)
        return sort_blocks([*new, *islice((block for block in old if block.last >= index), limit)])

    def _unchained_around(self, index: int, distance_max: int) -> Iterator[LogBlock]:
        """Like `unchained`, from some blocks before the entry on: one of those may reach beyond it."""
        if self._store.list(self._unchained, limit=1):
            for start in _backwards(index, _LOOK_BACK_MIN):
                blocks = self.unchained(start)
                first = next(blocks, None)
                if first is not None and first.first <= index:
                    return chain([first], blocks)
                if start == 0 or index - start >= distance_max:
                    return chain([] if first is None else [first], blocks)
        return iter(())

    def head(self, near: int) -> LogBlock | None:
        """The block that reaches furthest; None if there is none. The cost grows with its distance from `near`."""
        for start in _backwards(near, 0):
            blocks = chain(self.chained(start), self.unchained(start))
            if (best := max(blocks, key=lambda block: (block.last, block.time_ns), default=None)) is not None:
                return best
            if start == near and not any(self._store.list(each, limit=1) for each in (self._chained, self._unchained)):
                break
        return None

    def _names(self, folder: str, after: str, form: re.Pattern[str]) -> Iterator[tuple[re.Match[str], int]]:
        for name, size in list_paged(self._store, folder, after):
            if (match := form.fullmatch(name)) is not None:
                yield match, size


def list_paged(store: ObjectStore, folder: str, after: str = "", page: int = PAGE_NAMES) -> Iterator[tuple[str, int]]:
    """The names and sizes in a folder, a page at a time. page: the size of the first one."""
    while True:
        found = store.list(folder, after=after, limit=page)
        yield from found.items()
        if len(found) < page:
            return
        after, page = next(reversed(found)), min(PAGE_NAMES, 16 * page)


def sort_blocks(blocks: Iterable[LogBlock]) -> list[LogBlock]:
    return sorted(blocks, key=lambda block: (block.first, block.last, block.time_ns))


def contiguous_blocks(blocks: Iterable[LogBlock], index: int) -> list[LogBlock]:
    """The fewest blocks that continue the log after that entry, as far as it goes without a gap. blocks: by first."""
    found: list[LogBlock] = []
    longest: LogBlock | None = None
    for block in blocks:
        if block.first > index + 1 and longest is not None:
            found.append(longest)
            index, longest = longest.last, None
        if block.first > index + 1:
            break
        if block.last > (index if longest is None else longest.last):
            longest = block
    return found if longest is None else [*found, longest]


def gaps(blocks: Iterable[LogBlock], index: int, last: int = 0) -> list[tuple[int, int]]:
    """The first and last entries of what the blocks lack after `index`, up to their end or to `last`. blocks: by
    first.
    """
    found = []
    for block in blocks:
        if block.first > index + 1:
            found.append((index + 1, block.first - 1))
        index = max(index, block.last)
    return [*found, (index + 1, last)] if last > index else found


def last_fork(blocks: Iterable[LogBlock]) -> int:
    """The last entry about which the blocks contradict each other; 0 for none."""
    links: dict[int, str] = {}
    found = 0
    for block in blocks:
        for index, own in ((block.first - 1, block.before), (block.last, block.after)):
            if own != UNKNOWN_LINK and links.setdefault(index, own) != own:
                found = max(found, index)
    return found


def _sharded(index: int) -> str:
    digits = f"{index:020d}"
    return f"{digits[:11]}/{digits[11:14]}/{digits[14:17]}/{digits}"


def _backwards(index: int, distance: int) -> Iterator[int]:
    """Entries ever further before this one, down to 0."""
    while distance < index:
        yield index - distance
        distance = max(_LOOK_BACK_MIN, 4 * distance)
    yield 0
