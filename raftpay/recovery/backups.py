"""The backups in a store: states and the log, and how the books after any log entry are put together from them.

| folder | has |
| --- | --- |
| states/ | a signed record for each state that a running node had |
| log-CLUSTER-FOUNDING/ | committed entries, in signed blocks named by their first and last entry and the time |
| snapshots-CLUSTER-FOUNDING/ | snapshots, by index |
| key/ | the public key for which everything here is encrypted |
| history/ | the sealed files that snapshots name, of all clusters |
| verified-CLUSTER-FOUNDING/ | when the books were rebuilt, and up to which entry |

A committed entry is the same on every node, so all nodes of one founding of a cluster write one log. A state has the
hash of its snapshot, and that has those of its files: whoever has no signing key can add nothing to the books.
"""

import hashlib
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from raftpay.errors import ConfigError, CorruptionError, FormatVersionError, Rejected
from raftpay.recovery.heirs import Succession
from raftpay.recovery.keys import Keys
from raftpay.recovery.objects import Objects
from raftpay.recovery.outside import REAL, Outside
from raftpay.recovery.store import Store, check_put_new
from raftpay.recovery.threads import side_by_side
from raftpay.storage.journal import Entry
from raftpay.storage.snapshots import FOLDER as SNAPSHOTS
from raftpay.storage.snapshots import snapshot_name

FORMAT_VERSION: Final = 1
_STATES: Final = "states"
_HISTORY: Final = "history"
_KEY: Final = "key/recipient"
_READ_AT_ONCE: Final = 8
_BLOCK: Final = re.compile(r"([0-9]{20})-([0-9]{20})-([0-9]{20})-[0-9a-f]{64}")

# The index of an entry, and a digest of part of the books after it (Ledger.sample).
Sample = tuple[int, int]
_decode_block: Final = msgspec.msgpack.Decoder(tuple[list[tuple[int, int, bytes]], list[Sample]]).decode


class SnapshotObject(Struct, frozen=True):
    """index, term: of the last entry included. digest: SHA-256 in hex."""

    index: int
    term: int
    digest: str


class SavedState(Struct, frozen=True, kw_only=True):
    """The books after one committed entry, as a running node had them.

    founding_id: the founding of the cluster that the entry belongs to. node: where it was taken.
    taken_ns: by that machine's clock. index: of the entry. digest: of the books after it, from the node's memory.
    snapshot: an earlier state, from which the log leads to this one; None if the log has everything.
    """

    version: int = FORMAT_VERSION
    cluster_id: str
    founding_id: int
    node: str
    taken_ns: int
    index: int
    digest: str
    snapshot: SnapshotObject | None

    @property
    def name(self) -> str:
        """Of its record."""
        return f"{_STATES}/{hashlib.sha256(msgspec.json.encode(self)).hexdigest()}"


@dataclass(frozen=True, slots=True)
class Block:
    """The log entries from first to last, in the record of that name. time_ns: when it was written."""

    first: int
    last: int
    time_ns: int
    name: str


@dataclass(frozen=True, slots=True)
class Recipe:
    """How to rebuild the books after the entry `index`: from a snapshot, None for empty books, and the entries after
    it.

    states: what running nodes had, by entry; the rebuilt books must have the same digests.
    older: the recipe for the same books from an older snapshot; raises Rejected if the log does not lead there. None if
        there is no snapshot.
    """

    cluster_id: str
    founding_id: int
    index: int
    snapshot: SnapshotObject | None
    blocks: Sequence[Block]
    states: Mapping[int, SavedState]
    older: "Callable[[], Recipe] | None" = None

    @property
    def first(self) -> int:
        """The first entry to apply."""
        return 1 if self.snapshot is None else self.snapshot.index + 1


@dataclass(frozen=True, slots=True)
class History:
    """All that was backed up of one founding of a cluster. states, blocks: by their entries. heir: the founding that
    goes on with its books; 0 for none.
    """

    cluster_id: str
    founding_id: int
    states: Sequence[SavedState]
    blocks: Sequence[Block]
    heir: int = 0

    @property
    def snapshots(self) -> list[SnapshotObject]:
        """Newest first."""
        found = {state.snapshot.index: state.snapshot for state in self.states if state.snapshot is not None}
        return [found[index] for index in sorted(found, reverse=True)]

    @property
    def last_ns(self) -> int:
        """When anything was backed up last."""
        return max([*(state.taken_ns for state in self.states), *(block.time_ns for block in self.blocks)])

    @property
    def end(self) -> int:
        """The last entry. That of a state counts even if the log does not reach it: it must not go unnoticed."""
        newest = next(iter(self.snapshots), None)
        return max(self.reach(newest).index, *(state.index for state in self.states))

    @property
    def gaps(self) -> list[tuple[int, int]]:
        """The first and last entries of each part of the log that is missing after the oldest snapshot."""
        found, end = (
            [],
            min((0 if state.snapshot is None else state.snapshot.index for state in self.states), default=0),
        )
        for block in self.blocks:
            if block.first > end + 1:
                found.append((end + 1, block.first - 1))
            end = max(end, block.last)
        return found

    @property
    def cut_off(self) -> str:
        """Says so if entries were backed up that cannot be restored, because earlier ones are missing; else ""."""
        end, last = self.end, max((block.last for block in self.blocks), default=0)
        return f"entry {end + 1:,} is missing from the backup, which goes on up to {last:,}" if last > end else ""

    def reach(self, snapshot: SnapshotObject | None) -> Recipe:
        """From that snapshot, or from empty books, as far as the log goes without a gap."""
        chain = continuing(self.blocks, 0 if snapshot is None else snapshot.index)
        index = chain[-1].last if chain else 0 if snapshot is None else snapshot.index
        states = {state.index: state for state in self.states}
        return Recipe(self.cluster_id, self.founding_id, index, snapshot, chain, states)

    def recipe(self, index: int) -> Recipe:
        """How to rebuild the books after that entry. Raises Rejected if something that it takes was not backed up."""
        return self._recipe(index, [snapshot for snapshot in self.snapshots if snapshot.index <= index])

    def _recipe(self, index: int, snapshots: Sequence[SnapshotObject]) -> Recipe:
        """From the first of these snapshots, or from empty books."""
        found = self.reach(next(iter(snapshots), None))
        if found.index < index:
            raise Rejected(
                f"the books after entry {index:,} cannot be rebuilt: entry {found.index + 1:,} is in no backup. The "
                f"last entry before it that can be restored is {found.index:,}"
            )
        older = partial(self._recipe, index, snapshots[1:]) if snapshots else None
        return replace(found, index=index, older=older)


class Backups:
    """All backups in a store. keys: to write or to read them with. clock_ns: dates what is written."""

    def __init__(self, store: Store, keys: Keys | None = None, *, clock_ns: Callable[[], int] = time.time_ns) -> None:
        self.store, self._objects, self.clock_ns = store, Objects(store, keys or Keys()), clock_ns

    # ---- files of the data directory

    def files(self) -> set[str]:
        """The digests of all sealed files that are stored."""
        return set(self.store.list(_HISTORY))

    def put_file(self, cluster_id: str, founding_id: int, name: str, digest: str, parts: Iterable[bytes]) -> None:
        """Store a snapshot or a sealed file, by its name in the data directory, unless it is there.

        Raises CorruptionError, with nothing stored, if the parts are not what the digest says.
        """
        place = _place(cluster_id, founding_id, name, digest)
        if not self.store.has(place):
            self._objects.put_file(place, parts, name)

    def file(self, recipe: Recipe, name: str, digest: str) -> Iterator[bytes]:
        """The parts of a file of the recipe's snapshot. Raises CorruptionError, also if it is missing."""
        return self._objects.file(_place(recipe.cluster_id, recipe.founding_id, name, digest))

    def sizes(self, history: History) -> dict[str, int]:
        """The size in bytes of each object that belongs to that founding alone."""
        key = history.cluster_id, history.founding_id
        states = {state.name for state in history.states}
        return {
            name: size
            for folder in (_STATES, log_folder(*key), snapshots_folder(*key))
            for name, size in ((f"{folder}/{name}", size) for name, size in self.store.list(folder).items())
            if folder != _STATES or name in states
        }

    def read_all(self, history: History) -> None:
        """Read every snapshot and block, also those that only earlier points in time need. Raises CorruptionError."""
        for snapshot in history.snapshots:
            for _ in self.file(history.reach(snapshot), snapshot_name(snapshot.index, snapshot.term), snapshot.digest):
                continue
        side_by_side(lambda block: len(self.read(block)), history.blocks)

    # ---- the log

    def put_entries(
        self, cluster_id: str, founding_id: int, entries: Sequence[Entry], samples: Sequence[Sample] = ()
    ) -> Block:
        """Continue the log with committed entries. samples: of the books after some of them."""
        data = msgspec.msgpack.encode(([(entry.index, entry.term, entry.payload) for entry in entries], samples))
        first, last, time_ns = entries[0].index, entries[-1].index, self.clock_ns()
        prefix = f"{log_folder(cluster_id, founding_id)}/{first:020d}-{last:020d}-{time_ns:020d}-"
        return Block(first, last, time_ns, self._objects.put_record(prefix, self._objects.keys.pack(data)))

    def blocks(self, cluster_id: str, founding_id: int, *, after: int = 0) -> list[Block]:
        """The log, by first entry. Blocks may overlap, and there may be gaps. after: only those that begin later."""
        folder = log_folder(cluster_id, founding_id)
        found = map(_BLOCK.fullmatch, self.store.list(folder, after=f"{after + 1:020d}"))
        return [
            Block(int(name[1]), int(name[2]), int(name[3]), f"{folder}/{name[0]}") for name in found if name is not None
        ]

    def entries(self, recipe: Recipe) -> Iterator[Entry]:
        """The entries that the recipe applies, in order."""
        index = recipe.first
        blocks = iter([block for block in recipe.blocks if block.first <= recipe.index])
        # There may be one for each second of days, and a store far away takes longer to answer than a node to apply it.
        while some := list(islice(blocks, _READ_AT_ONCE)):
            for entry in chain.from_iterable(entries for entries, _ in side_by_side(self.read, some)):
                if entry.index == index <= recipe.index:
                    yield entry
                    index += 1
        assert index == recipe.index + 1, (index, recipe.index)

    def read(self, block: Block) -> tuple[list[Entry], list[Sample]]:
        """Raises CorruptionError, StorageError."""
        data = self._objects.keys.unpack(block.name, self._objects.record(block.name))
        entries, samples = _decode_block(data)
        return [Entry(*entry) for entry in entries], samples

    # ---- states

    def add(self, state: SavedState) -> None:
        """Call this when everything that belongs to the state is stored: from now on it counts."""
        self._objects.put_record(f"{_STATES}/", msgspec.json.encode(state))

    def note_verified(self, history: History, index: int) -> None:
        """Remember that the books up to that entry were rebuilt just now."""
        self.store.put_new(f"{_verified(history)}/{self.clock_ns():020d}-{index}", b"")

    def verified_ns(self, history: History) -> int:
        """When the books were rebuilt last; 0 for never."""
        return max((int(name.partition("-")[0]) for name in self.store.list(_verified(history))), default=0)

    def states(self) -> list[SavedState]:
        """Those of all clusters, in the order in which they were taken. Raises CorruptionError, FormatVersionError."""
        names = [f"{_STATES}/{name}" for name in self.store.list(_STATES)]
        found = [state for state in side_by_side(self._try_read, names) if state is not None]
        return sorted(found, key=lambda state: (state.taken_ns, state.index))

    def _try_read(self, name: str) -> SavedState | None:
        """None if the state has expired since it was listed."""
        try:
            data = self._objects.record(name)
        except CorruptionError as error:
            if not self.store.has(name):
                return None
            raise CorruptionError(
                f"{error}. Move it away, and what the other states lead to can be restored"
            ) from error
        version = msgspec.json.decode(data, type=dict[str, object])["version"]
        if version != FORMAT_VERSION:
            raise FormatVersionError(
                f"{name}: format version {version} found, {FORMAT_VERSION} expected. Use the release that wrote it, or "
                "a newer one"
            )
        return msgspec.json.decode(data, type=SavedState)

    def histories(self) -> list[History]:
        """Of each cluster and founding, in the order of their last states. Raises like `states`."""
        found: dict[tuple[str, int], list[SavedState]] = {}
        for state in self.states():
            key = state.cluster_id, state.founding_id
            found[key] = [*found.pop(key, []), state]
        return [
            History(
                *key,
                sorted(states, key=lambda state: state.index),
                self.blocks(*key),
                Succession(self.store, *key).heir(),
            )
            for key, states in found.items()
        ]

    def history(self, cluster_id: str, founding_id: int | None = None) -> History:
        """That of one founding of the cluster: the given one, or that which goes on with the books.

        Raises Rejected if there is none.
        """
        histories = self.histories()
        found = [history for history in histories if history.cluster_id == cluster_id]
        if founding_id is None and found:
            return current(found)
        for history in found:
            if history.founding_id == founding_id:
                return history
        others = ", ".join(f"{history.cluster_id} (founding {history.founding_id:x})" for history in histories)
        raise Rejected(f"there is no such backup of cluster {cluster_id} there, only of: {others or 'nothing'}")


def current(histories: Sequence[History]) -> History:
    """Of one cluster: the last one, or its heir if that is backed up here too. A cluster that was replaced may go on
    backing up its closed books.
    """
    last, others = histories[-1], {history.founding_id: history for history in histories}
    for _ in histories:
        last = others.get(last.heir, last) if last.heir else last
    return last


def continuing(blocks: Iterable[Block], index: int) -> list[Block]:
    """The fewest blocks that continue the log after that entry, as far as it goes without a gap. blocks: by first."""
    chain: list[Block] = []
    longest: Block | None = None
    for block in blocks:
        if block.first > index + 1 and longest is not None:
            chain.append(longest)
            index, longest = longest.last, None
        if block.first > index + 1:
            break
        if block.last > (index if longest is None else longest.last):
            longest = block
    return chain if longest is None else [*chain, longest]


def log_folder(cluster_id: str, founding_id: int) -> str:
    return f"log-{cluster_id}-{founding_id:x}"


def _verified(history: History) -> str:
    return f"verified-{history.cluster_id}-{history.founding_id:x}"


def snapshots_folder(cluster_id: str, founding_id: int) -> str:
    return f"snapshots-{cluster_id}-{founding_id:x}"


def snapshot_index(name: str) -> int:
    """The last entry in a snapshot, by the name of its object."""
    return int(name.rpartition("/")[2].partition("-")[0])


def _place(cluster_id: str, founding_id: int, name: str, digest: str) -> str:
    """Where a file of the data directory is stored."""
    folder, _, rest = name.partition("/")
    if folder != SNAPSHOTS:
        return f"{_HISTORY}/{digest}"
    return f"{snapshots_folder(cluster_id, founding_id)}/{rest.removesuffix('.snap')}-{digest}"


def open_backups(url: str, key: Path | None, outside: Outside = REAL) -> Backups:
    """The backups at a URL. key: either key file; None if they are not encrypted. Raises ConfigError."""
    return Backups(outside.open_store(url), Keys.load(key), clock_ns=outside.clock_ns)


def open_to_write(url: str, key: Path | None, outside: Outside = REAL) -> Backups:
    """The same, to add to them. Raises ConfigError also if the store replaces objects, the key file only reads, or
    what is there has other keys.
    """
    keys = Keys.load(key)
    if key is not None and keys.recipient is None:
        raise ConfigError(f"{key} is the key file that reads backups. They are written with the other one, backup.key")
    backups = Backups(outside.open_store(url), keys, clock_ns=outside.clock_ns)
    check_put_new(backups.store)
    # Sealed files are stored once, for the first key: with two, neither identity could restore.
    own = str(keys.recipient or "no key").encode()
    if not backups.store.put_new(_KEY, own) and (found := backups.store.get(_KEY) or b"") != own:
        raise ConfigError(
            f"the backups in {url} are encrypted for {found.decode(errors='replace')} ({_KEY} says so), and this one "
            f"would be for {own.decode()}. Name their key file under [backup] in the cluster file, or use another "
            f"place. If nothing has been backed up there yet, or {_KEY} is damaged, remove it"
        )
    return backups
