"""The log in a backup, as far as the names of its blocks tell: which entries it has, and whether they are one log.

    log-CLUSTER-FOUNDING.2/SHARDS/LAST-FIRST-TIME-BEFORE-AFTER-SHA256    format 2
    log-CLUSTER-FOUNDING/FIRST-LAST-TIME-SHA256                          format 1, only read

BEFORE and AFTER are links: hashes of the end of the log before the block and with it. They chain the blocks, and stand
in the name because nodes cannot decrypt what they ship. Names sort by their last entry, in subfolders of at most a
thousand, so a listing can begin at any entry however long the log is.

What was backed up of one founding of a cluster, and how the ledger after any log entry is put together from it.

Pure: repository.py reads and writes the objects.
"""

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, islice
from typing import Final

import msgspec
from msgspec import Struct

from raftpay.backup.stores.store import ObjectStore
from raftpay.errors import CorruptionError, Rejected
from raftpay.raft.log import REGULAR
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


FORMAT_VERSION: Final = 2
STATES: Final = "states"
# In place of a successor whose name cannot be read.
DAMAGED_SUCCESSOR: Final = -1
_INDEX_MAX: Final = 10**20 - 1


class SnapshotObject(Struct, frozen=True):
    """index, term: of the last entry included. digest: SHA-256 in hex."""

    index: int
    term: int
    digest: str


class SavedState(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The ledger after one committed entry, as a running node had it.

    bootstrap_id: the founding of the cluster that the entry belongs to. node: where it was taken.
    taken_ns: by that machine's clock. index: of the entry. digest: of the ledger after it, from the node's memory.
    snapshot: an earlier state, from which the log leads to this one; None if the log has everything.
    Since format 2: link: of the log after the entry. peers: the members' peer addresses by name. lease_s: as
        configured. is_unopened: it is a standby's, or that of a restored cluster which nobody has opened.
    """

    # By a factory, so that it is written although it is the default.
    version: int = msgspec.field(default_factory=lambda: FORMAT_VERSION)
    cluster_id: str
    founding_id: int
    node: str
    taken_ns: int
    index: int
    digest: str
    snapshot: SnapshotObject | None
    link: str = UNKNOWN_LINK
    peers: dict[str, str] = {}
    lease_s: float = 0.0
    is_unopened: bool = False

    @property
    def start(self) -> int:
        """The last entry in its snapshot."""
        return 0 if self.snapshot is None else self.snapshot.index

    @property
    def prefix(self) -> str:
        """Its name without the hash. A listing of format 2 gives the newest of a founding first."""
        if self.version == 1:
            return f"{STATES}/"
        return f"{STATES}/{states_prefix(self.cluster_id, self.founding_id)}{_INDEX_MAX - self.index:020d}-"

    @property
    def name(self) -> str:
        """Of its record."""
        return f"{self.prefix}{hashlib.sha256(msgspec.json.encode(self)).hexdigest()}"


def states_prefix(cluster_id: str, bootstrap_id: int) -> str:
    return f"v.{cluster_id}.{bootstrap_id:x}."


@dataclass(frozen=True, slots=True)
class RestoreRecipe:
    """How to rebuild the ledger after the entry `index`: from a snapshot, None for an empty ledger, and the entries
    after it.

    states: what running nodes had, by entry; the rebuilt ledger must have the same digests.
    older: the recipe for the same ledger from an older snapshot; raises Rejected if the log does not lead there. None
        if there is no snapshot.
    spares: all blocks, by first; others may have the entries of one that is damaged.
    """

    cluster_id: str
    bootstrap_id: int
    index: int
    snapshot: SnapshotObject | None
    blocks: Sequence[LogBlock]
    states: Mapping[int, SavedState]
    older: "Callable[[], RestoreRecipe] | None" = None
    spares: Sequence[LogBlock] = ()

    @property
    def first(self) -> int:
        """The first entry to apply."""
        return 1 if self.snapshot is None else self.snapshot.index + 1


@dataclass(frozen=True, slots=True)
class BackupHistory:
    """The backup of one founding of a cluster. states, blocks: by their entries.

    heir: the founding that has taken over from it; 0 for none, or DAMAGED_SUCCESSOR.
    damage: what is wrong with each record of it that could not be read.
    whole: if this is only what the newest ledger needs, it loads all the rest.
    """

    cluster_id: str
    bootstrap_id: int
    states: Sequence[SavedState]
    blocks: Sequence[LogBlock]
    successor: int = 0
    damage: Sequence[str] = ()
    whole: "Callable[[], BackupHistory] | None" = None

    @property
    def snapshots(self) -> list[SnapshotObject]:
        """Newest first."""
        found = {state.snapshot.index: state.snapshot for state in self.states if state.snapshot is not None}
        return [found[index] for index in sorted(found, reverse=True)]

    @property
    def first_ns(self) -> int:
        """When the oldest state was taken."""
        return min((state.taken_ns for state in self.states), default=self.last_ns)

    @property
    def last_ns(self) -> int:
        """When anything was backed up last."""
        return max([0, *(state.taken_ns for state in self.states), *(block.time_ns for block in self.blocks)])

    @property
    def end(self) -> int:
        """The last entry. That of a state counts even if the log does not reach it: it must not go unnoticed."""
        newest = next(iter(self.snapshots), None)
        return max([self.reach(newest).index, *(state.index for state in self.states)])

    @property
    def gaps(self) -> list[tuple[int, int]]:
        """The first and last entries of each part of the log that is missing after the oldest snapshot."""
        return gaps(self.blocks, min((state.start for state in self.states), default=0))

    @property
    def cut_off(self) -> str:
        """Says so if entries were backed up that cannot be restored, because earlier ones are missing; else ""."""
        end, last = self.end, max((block.last for block in self.blocks), default=0)
        return f"entry {end + 1:,} is missing from the backup, which goes on up to {last:,}" if last > end else ""

    def reach(self, snapshot: SnapshotObject | None) -> RestoreRecipe:
        """From that snapshot, or from an empty ledger, as far as the log goes without a gap."""
        chain = contiguous_blocks(self.blocks, 0 if snapshot is None else snapshot.index)
        index = chain[-1].last if chain else 0 if snapshot is None else snapshot.index
        states = {state.index: state for state in self.states}
        return RestoreRecipe(self.cluster_id, self.bootstrap_id, index, snapshot, chain, states, spares=self.blocks)

    def recipe(self, index: int) -> RestoreRecipe:
        """How to rebuild the ledger after that entry.

        Raises Rejected if something that it takes was not backed up, CorruptionError if no state can be read.
        """
        if not self.states and self.damage:
            raise CorruptionError(self.damage[0])
        return self._recipe(index, index)

    def _recipe(self, index: int, start_max: int) -> RestoreRecipe:
        """From the newest snapshot up to that entry, or from an empty ledger."""
        snapshot = next((one for one in self.snapshots if one.index <= start_max), None)
        if self.whole is not None and snapshot != next(iter(self.snapshots), None):
            return self.whole()._recipe(index, start_max)
        found = self.reach(snapshot)
        if found.index < index:
            raise Rejected(
                f"the ledger after entry {index:,} cannot be rebuilt: entry {found.index + 1:,} is in no backup. The "
                f"last entry before it that can be restored is {found.index:,}"
            )
        older = None if snapshot is None else partial(self._recipe, index, snapshot.index - 1)
        return replace(found, index=index, older=older)


def active_history(histories: Sequence[BackupHistory]) -> BackupHistory:
    """Of the foundings of one cluster, the one that has the live ledger, or had it last. If all were taken over, the
    last of them: its heir is backed up elsewhere.

    Raises Rejected if two have run side by side, and neither has taken over from the other.
    """
    opened = [one for one in histories if not (one.states and one.states[-1].is_unopened)] or histories
    here = {one.bootstrap_id for one in opened}
    ends = [one for one in opened if not one.successor or one.successor not in here] or opened
    last = max(ends, key=lambda one: one.last_ns)
    began_ns = (last if last.whole is None or len(ends) == 1 else last.whole()).first_ns
    if rivals := [one for one in ends if one is not last and one.last_ns > began_ns]:
        raise Rejected(
            f"two clusters named {last.cluster_id} have backed up here at the same time, with the bootstrap ids "
            f"{rivals[0].bootstrap_id:x} and {last.bootstrap_id:x}. One may be a test. Compare them with `raftpay backup "
            "list`, and choose one with --founding"
        )
    return last
