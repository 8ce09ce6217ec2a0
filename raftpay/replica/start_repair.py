"""Fetches from peers what is damaged or missing, and keeps a node from starting. scrubber.py does so while it runs.

| damaged | replaced by |
| --- | --- |
| a table file, or a file of history | a peer's copy, which must have the digest that the snapshot names |
| a journal entry | a peer's copy of the same entry (storage/journal_salvage.py) |
| a snapshot, or what no peer has any more | a peer's snapshot with its files, and the entries after that |
| a file of history that no snapshot names | nothing: it is removed, and sealed again from the log |

No leader is needed, which matters if the damage is why there is none. The node serves what it has meanwhile, so all
nodes may be in this state at once. It keeps every entry that it has acknowledged, and so keeps its vote. A damaged hard
state cannot be repaired, because no peer knows for whom this node has voted.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, cast

from raftpay.errors import CorruptionError, DamagedFileError, DiskFullError, DivergedLedgerError
from raftpay.history.chain import DERIVED_FOLDER, is_catalog, lookup_of, number_in
from raftpay.history.chain import FOLDER as ARCHIVE_FOLDER
from raftpay.history.chain_reader import try_read_lookup_header
from raftpay.history.files import is_intact
from raftpay.history.missing import is_partial, read_marker
from raftpay.log import log_line
from raftpay.raft.io.file_peer import FilePeer
from raftpay.raft.io.file_transfer import entry_name, write_chunk
from raftpay.raft.io.transport import PeerEvents, PeerNetwork, PeerTransport
from raftpay.raft.log import RaftLog
from raftpay.raft.options import RaftOptions
from raftpay.replica.stored import ReplicaOptions, StoredReplica
from raftpay.storage.advice import COPY_ADVICE, REBUILD_ADVICE
from raftpay.storage.atomic_files import run_steps
from raftpay.storage.disk import Disk
from raftpay.storage.hard_state import HardStateFile
from raftpay.storage.journal import Journal
from raftpay.storage.journal_salvage import EntryId, Gap, SalvagedJournal
from raftpay.storage.snapshots import (
    LIST_SUFFIX,
    SnapshotInfo,
    SnapshotResult,
    SnapshotStore,
    StateFile,
    expand_file_lists,
    first_to_fetch,
    is_segment_file,
    part_name,
    snapshot_name,
)
from raftpay.storage.table_files import is_replaceable, is_table_file

logger = logging.getLogger("raftpay.node")

# The node waits this long for peers that are down or under repair. Then it exits, and tries again when it is restarted.
PEERS_WAIT_S: Final = 15.0
# A peer that is under repair is asked again this often, because it may have fetched more.
_ASK_AGAIN_S: Final = 1.0
_SNAPSHOT_BYTES_MAX: Final = 1 << 40
_SNAPSHOT_PART: Final = part_name(b"")
_REMOVED: Final = "removed at the start, to be written again once a majority runs"
_INTERRUPTED: Final = "The repair was interrupted: start the peers that are down, and then this node again"
_LAST_ADVICE: Final = (
    "If most nodes cannot start, move their data directories aside, and run `raftpay recover` on an intact one, or "
    "`raftpay restore` if there is none. Both can lose the last payments, so keep those directories. "
    f"Else: {REBUILD_ADVICE}"
)


@dataclass(frozen=True, slots=True)
class StartRepair:
    """Repairs the data directory `disk` of the node that `raft` describes. `is_stopping` ends the wait for peers."""

    disk: Disk
    options: ReplicaOptions
    raft: RaftOptions
    is_stopping: Callable[[], bool]
    links: Callable[[RaftOptions, PeerEvents], PeerNetwork] = PeerTransport
    wait_s: float = PEERS_WAIT_S

    async def open_replica(self) -> StoredReplica:
        """Open the replica as `StoredReplica.open` does, but first repair what can be repaired."""
        repairs = list[list[str]]()
        while True:
            try:
                return StoredReplica.open(self.disk, self.options)
            except CorruptionError as error:
                if (repaired := await self.repair(error)) in repairs:
                    raise  # The disk does not keep what is written to it.
                repairs.append(repaired)

    async def repair(self, error: CorruptionError) -> list[str]:
        """Repair something after `StoredReplica.open` has raised `error`, and name it.

        Raises CorruptionError, or DiskFullError if there is no room for the repair.
        """
        if isinstance(error, DivergedLedgerError):
            raise error
        try:
            hard_state = HardStateFile.open(self.disk, self.options.journal.cluster_id)
        except CorruptionError as lost:
            raise CorruptionError(f"{lost.found}. {_LAST_ADVICE}") from error
        damage = _Damage(self.disk, self.options, hard_state, error)
        if damage.try_finish():
            return damage.repaired
        # The log is only read, with the methods that the two kinds of journal share.
        log = RaftLog(cast(Journal, damage.journal), damage.hard_state, damage.store.newest)
        peers = FilePeer(self.raft, log, self.disk, self.options.snapshots, self.links)
        if not damage.files and damage.has_log:
            raise CorruptionError(f"{error.found}. {_LAST_ADVICE}") from error
        if not damage.snapshots:
            # Without a snapshot the node may know only the founders, which can have been replaced long ago.
            peers.addresses |= {name: address for name, address in self.raft.peers.items() if name != self.raft.name}
        if peers.addresses:
            log_line(logger, logging.WARNING, "asking the peers for damaged files", error=error.found)
            try:
                await peers.start()
                if await self._ask_peers(damage, peers):
                    return damage.repaired
            finally:
                await peers.stop()
        advice = _INTERRUPTED if self.is_stopping() else _advice(damage, peers)
        raise CorruptionError(f"{error.found}. {advice}") from error

    async def _ask_peers(self, damage: "_Damage", peers: FilePeer) -> bool:
        loop = asyncio.get_running_loop()
        fetcher = _Fetcher(damage, peers, self.options.journal.payload_bytes_max, self.is_stopping)
        end_s = loop.time() + self.wait_s
        while not self.is_stopping():
            is_last_round, fetched_count = peers.are_all_running or loop.time() > end_s, fetcher.fetched_count
            await fetcher.ask_all()
            if damage.try_finish():
                return True
            if fetcher.fetched_count > fetched_count:
                end_s = loop.time() + self.wait_s
            elif is_last_round:
                break
            else:
                await peers.wait_for_news(_ASK_AGAIN_S)
        return False


class _Damage:
    """What a data directory lacks for a start, and what it has been given so far."""

    def __init__(self, disk: Disk, options: ReplicaOptions, hard_state: HardStateFile, error: CorruptionError) -> None:
        self.hard_state = hard_state
        self.store = SnapshotStore.open(disk, options.journal.cluster_id)
        self.snapshots = [info for info in (self.store.newest, self.store.previous) if info is not None]
        # The damaged files that the snapshots name, and later also those for which a peer's snapshot was given up.
        self.files = _damaged_files(self.store, error)
        try:
            Journal.open(disk, options.journal).close()
            self.is_journal_outdated = False
        except CorruptionError:
            self.is_journal_outdated = True
        self.journal = SalvagedJournal(disk, self.store.cluster)
        self.repaired: list[str] = []
        self._error = error

    @property
    def base(self) -> EntryId:
        """Return the last entry of the newest snapshot that has its table files. Loading reads no details."""
        lacking = {file.name for file in self.files if not file.name.endswith(".details")}
        usable = (info for info in self.snapshots if lacking.isdisjoint(file.name for file in info.header.table_files))
        return max((EntryId(info.index, info.term) for info in usable), default=EntryId(0, 0))

    @property
    def first_gap(self) -> Gap | None:
        return next(self.journal.gaps(self.base, self.hard_state.term), None)

    @property
    def has_log(self) -> bool:
        return self.journal.is_usable and self.first_gap is None

    def note_repaired(self, name: str, **fields: str) -> None:
        self.repaired.append(name)
        log_line(logger, logging.WARNING, "repaired at the start", file=name, **fields)

    def try_finish(self) -> bool:
        """Store the repaired log if it is whole, and return whether another start is worth trying."""
        if not self.has_log:
            return False
        base = self.base
        if self.is_journal_outdated:
            self.journal.write(base)
            self.note_repaired("journal")
        if self.repaired:
            # A start tries only the newest two snapshots, so unusable ones must not hide the base.
            self.store.forget(info.name for info in self.snapshots if info.index > base.log_index)
        elif not any(file.name.endswith(LIST_SUFFIX) or is_segment_file(file.name) for file in self.files):
            # Only named history comes first. Another damaged file may be one that no peer has and no start needs.
            self._remove_unnamed_history()
        return bool(self.repaired)

    def _remove_unnamed_history(self) -> None:
        """Remove the files of history that the error names, if they were sealed after the snapshots."""
        disk = self.store.disk
        named = {file.name for info in self.snapshots for file, _ in expand_file_lists(disk, info.header.files)}
        lost = [self._error.name] if isinstance(self._error, DamagedFileError) else []
        for name in dict.fromkeys([*lost, *_names_in(disk, ARCHIVE_FOLDER)]):
            if is_segment_file(name) and name in self._error.files and name not in named:
                # A start trusts a catalog without looking for its segments.
                catalogs = filter(is_catalog, _names_in(disk, DERIVED_FOLDER))
                later = [catalog for catalog in catalogs if number_in(catalog) >= number_in(name)]
                for removed in filter(disk.exists, [*later, name]):
                    disk.remove(removed)
                    self.repaired.append(removed)
                    log_line(logger, logging.WARNING, _REMOVED, file=removed)


class _Fetcher:
    """Asks the connected peers for what `damage` lacks. `fetched_count` counts the files and entries that came."""

    def __init__(
        self, damage: _Damage, peers: FilePeer, payload_bytes_max: int, is_stopping: Callable[[], bool]
    ) -> None:
        self._damage, self._store, self._peers = damage, damage.store, peers
        self._payload_bytes_max, self._is_stopping = payload_bytes_max, is_stopping
        self.fetched_count = 0

    async def ask_all(self) -> None:
        """Ask for files, then for entries, and only then for a snapshot, which costs the most."""
        damage = self._damage
        for file in list(damage.files):
            await self._fetch_file(file)
        if not damage.journal.is_usable:
            return
        for peer in self._peers.reached:
            await self._fetch_entries(peer)
        if (gap := damage.first_gap) is None:
            return
        offers = [(last, peer) for peer in self._peers.reached for last in await self._peers.list_snapshots(peer)]
        for last, peer in sorted(offers, reverse=True):
            # A newer state would hide from the node that its disk is an old copy, which has forgotten its votes.
            if last.log_index >= gap.index and not self._peers.is_old_copy and await self._fetch_snapshot(peer, last):
                return

    async def _download(self, peer: str, name: str, size_max: int, part: str) -> bool:
        """Return whether the peer has delivered the file into `part`. Raises DiskFullError."""
        errors: list[DiskFullError] = []

        def take(chunk: bytes, offset: int) -> None:
            try:
                write_chunk(self._store.disk, part, chunk, offset)
            except DiskFullError as error:
                errors.append(error)
                raise

        is_here = await self._peers.fetch(peer, name, size_max, take)
        if errors:
            self._store.forget([part])
            raise DiskFullError(f"no room to repair {name}: {errors[0]}. Free some space, and start this node again")
        return is_here

    async def _fetch_file(self, file: StateFile) -> bool:
        part = part_name(file.digest)
        for peer in () if self._is_stopping() else self._peers.reached:
            if await self._download(peer, file.name, file.size_bytes, part):
                with suppress(CorruptionError):
                    run_steps(self._store.receive_file(part, file))
                    self._damage.files = [other for other in self._damage.files if other.name != file.name]
                    self._damage.note_repaired(file.name, peer=peer)
                    self.fetched_count += 1
                    return True
        self._store.forget([part])
        return False

    async def _fetch_entries(self, peer: str) -> None:
        damage = self._damage
        await self._fill_after(peer, damage.base)
        # The snapshot covers the lost entries before it, but only their sizes show where the journal ends.
        if damage.journal.last_found < damage.base and not damage.has_log:
            await self._fill_after(peer, damage.journal.last_found)

    async def _fill_after(self, peer: str, start: EntryId) -> None:
        """Fill the journal's gaps in order, up to the first entry that the peer does not have."""
        damage = self._damage
        moved = dict[EntryId, EntryId]()
        for gap in damage.journal.gaps(start, damage.hard_state.term):
            if gap.witnesses and (last := gap.witnesses[-1]) not in moved:
                moved[last] = await self._skip_older_terms(peer, last, gap.terms.start)
            witnesses = [moved.get(witness, witness) for witness in gap.witnesses]
            if self._is_stopping() or not (await self._has(peer, witnesses) and await self._fill(peer, gap, witnesses)):
                return
            damage.is_journal_outdated = True
            self.fetched_count += 1

    async def _skip_older_terms(self, peer: str, witness: EntryId, term: int) -> EntryId:
        """Move a witness past the peer's older entries. A later entry of its term shows the same leader's log."""
        index = witness.log_index
        while term < witness.term and not self._is_stopping():
            if await self._has(peer, [EntryId(index, term)]):
                index += 1
            else:
                term += 1
        return EntryId(index, witness.term)

    async def _fill(self, peer: str, gap: Gap, witnesses: list[EntryId]) -> bool:
        for term in gap.terms:
            if (payload := await self._read_entry(peer, EntryId(gap.index, term))) is not None:
                # A new leader may have replaced the peer's entries since it showed the witnesses.
                return await self._has(peer, witnesses) and self._damage.journal.fill(gap.index, term, payload)
        return False

    async def _has(self, peer: str, entries: list[EntryId]) -> bool:
        """Return whether the peer's log has these entries. For the base before a gap, the same snapshot will do."""
        for entry in entries:
            if await self._read_entry(peer, entry) is not None:
                continue
            is_base_before_gap = entry == self._damage.base and entry != entries[-1]
            if not is_base_before_gap or entry not in await self._peers.list_snapshots(peer):
                return False
        return True

    async def _read_entry(self, peer: str, entry: EntryId) -> bytes | None:
        return await self._peers.read(peer, entry_name(*entry), self._payload_bytes_max)

    async def _fetch_snapshot(self, peer: str, last: EntryId) -> bool:
        """Fetch a peer's snapshot, and from any peer the files that it names. Return whether all are in place."""
        store, hard_state, written = self._store, self._damage.hard_state, SnapshotResult()
        with suppress(CorruptionError):
            is_here = await self._download(peer, snapshot_name(*last), _SNAPSHOT_BYTES_MAX, _SNAPSHOT_PART)
            if is_here and await self._fetch_named_files():
                # No entry of a node is ever from a later term than the node's own.
                if last.term > hard_state.term:
                    hard_state.save(last.term, None)
                run_steps(store.receive(_SNAPSHOT_PART, *last, written))
        store.forget([_SNAPSHOT_PART])
        if written.info is not None:
            self._adopt(written.info, peer)
        return written.info is not None

    async def _fetch_named_files(self) -> bool:
        disk = self._store.disk
        fetched = set[StateFile]()
        # A node that is still fetching its history goes on with that once it runs.
        marked = expand_file_lists(disk, read_marker(disk) if is_partial(disk) else ())
        postponed = {file.name for file, _ in marked if is_segment_file(file.name)}
        while True:
            lacking = list[StateFile]()
            run_steps(self._store.lacking(_SNAPSHOT_PART, lacking))
            lacking = [file for file in lacking if file.name not in postponed]
            if not lacking:
                return True
            for file in first_to_fetch(lacking):
                if file in fetched or not await self._fetch_file(file):
                    if file not in self._damage.files:
                        self._damage.files.append(file)
                    return False
                fetched.add(file)

    def _adopt(self, info: SnapshotInfo, peer: str) -> None:
        self._damage.snapshots = [info, *(other for other in self._damage.snapshots if other.name != info.name)]
        self._damage.note_repaired(info.name, peer=peer)
        self.fetched_count += 1


def _advice(damage: _Damage, peers: FilePeer) -> str:
    """Say what the operator can do, the least drastic first. Other files than the shared ones differ between nodes."""
    steps = ["No peer could repair that"]
    if absent := sorted(peers.addresses.keys() - peers.ever_reached):
        steps = [f"A peer may have an intact copy: start {', '.join(absent)}, and then this node again"]
    if shared := [file.name for file in damage.files if not (is_table_file(file.name) and is_replaceable(file.name))]:
        steps.append(f"If no node has {', '.join(shared)}: {COPY_ADVICE}, and start this node again")
    return ". ".join([*steps, _LAST_ADVICE])


def _damaged_files(store: SnapshotStore, error: CorruptionError) -> list[StateFile]:
    """Return the named files that are missing or damaged. Of the history, read only what a start has to read."""
    disk, damaged = store.disk, dict[str, StateFile]()
    try:
        marked = read_marker(disk) if is_partial(disk) else []
    except CorruptionError:
        return []  # No peer has this node's marker, so nothing that is fetched would let it start.
    # A node that is still fetching history can start without the marked segments, but needs all later ones.
    postponed_max = max((number_in(file.name) for file in marked), default=-1)
    named = [file for info in (store.newest, store.previous) if info for file in info.header.files]
    named += [file for file in marked if not is_segment_file(file.name)]
    for file, is_here in expand_file_lists(disk, dict.fromkeys(named)):
        if is_here:
            is_damaged = _is_suspect(disk, file.name, error) and not is_intact(disk, file)
        else:
            is_damaged = not (is_segment_file(file.name) and number_in(file.name) <= postponed_max)
        if is_damaged:
            damaged.setdefault(file.name, file)
    return list(damaged.values())


def _names_in(disk: Disk, folder: str) -> list[str]:
    return [f"{folder}/{name}" for name in disk.list(folder)]


def _is_suspect(disk: Disk, name: str, error: CorruptionError) -> bool:
    if is_table_file(name) or name in error.files:
        return True
    return is_segment_file(name) and try_read_lookup_header(disk, lookup_of(name)) is None
