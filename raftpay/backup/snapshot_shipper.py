"""Ships snapshots to the backup target, and keeps the backup restorable.

The node that ships the log also ships a snapshot now and then. It checks repeatedly that the target still has
everything from that snapshot on, and ships missing or damaged objects again.
"""

import asyncio
import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftpay.backup.catalog import PAGE_NAMES, LogBlock, gaps, last_fork, link_at, sort_blocks
from raftpay.backup.keys import BackupKeys
from raftpay.backup.objects import PIECE
from raftpay.backup.repository import SavedState, SnapshotObject
from raftpay.backup.retention import expire, unreconciled_ids
from raftpay.backup.target import READ_BYTES_MAX, BackupTarget
from raftpay.backup.upload import incomplete_files, put_files, register_tables, snapshot_files, stored_pieces
from raftpay.backup.worker import StoreWorker
from raftpay.errors import CorruptionError, StorageError
from raftpay.history.missing import is_partial
from raftpay.log import log_line
from raftpay.replica.losses import losses_of
from raftpay.storage.background import pause
from raftpay.storage.snapshots import SnapshotInfo, StateFile, is_segment_file
from raftpay.storage.table_files import is_replaceable

logger = logging.getLogger("raftpay.node")

# A snapshot and a digest are shipped after this time or this many bytes of log, to limit what a restore must replay.
# Replaying 32 MiB takes about five seconds. If the snapshot is larger, its size replaces the limit in bytes.
_STATE_INTERVAL_S: Final = 600.0
_STATE_LOG_BYTES: Final = 32 << 20
# The digest reads all balances, so it waits at least for as much log as this share of the table files that have them.
_TABLES_SHARE: Final = 1 / 4
# The backup is checked for missing objects at this interval, plus one second for each thousand objects.
_CHECK_INTERVAL_S: Final = 10.0
# Each check of the backup downloads about this many bytes to detect damage, and continues where the last one stopped.
# If a check reads more, the following checks read less.
_READ_BACK_BYTES: Final = 256 << 10
_READ_BACK_OBJECTS: Final = 32
_RETRY_S_MAX: Final = 5.0
_EXPIRE_INTERVAL_S: Final = 86_400.0
_EXPIRE_RETRY_S: Final = 600.0
# Another node takes over the shipping of snapshots only after a failure, or a change of log shipper, lasts this long.
_SETTLED_S: Final = 3.0


@dataclass(slots=True)
class LogShipperProgress:
    """Holds the progress of the log shipper, which shares it with the snapshot shipper."""

    # The index of the next log entry to ship.
    next: int = 0
    # The time since which this node has been shipping the log, or None if it is not shipping.
    since_s: float | None = None
    is_standing_in: bool = False
    # The bytes of log that this node has shipped since it last saved a state.
    log_bytes: int = 0


class SnapshotShipper:
    """Ships snapshots, checks and repairs the backup, and expires old backups. It runs on the event loop."""

    def __init__(self, target: BackupTarget, name: str, progress: LogShipperProgress) -> None:
        self._target = target
        self._name = name
        self._progress = progress
        self._replica = target.replica
        self._now_s = asyncio.get_running_loop().time
        self._worker, self._expiry, self._preflight = (
            StoreWorker(target.replica, target.environment.threads) for _ in range(3)
        )
        # `broken_s` is the time since which a restore might fail, or infinity while the backup is restorable.
        self.broken_s = self._failing_s = math.inf
        # The last state that this node has saved in the target.
        self._state: SavedState | None = None
        # The files of the last saved state's snapshot, keyed by object name.
        self._files: Mapping[str, StateFile] = {}
        # The name of the record that lists that snapshot's table files, or "" if it needs none.
        self._usage_record = ""
        self._state_due_s = self._check_due_s = self._expire_due_s = 0.0
        # `_checked` is the last log entry that a check has looked for in the target. Entries up to `_skipped` may never
        # have been shipped, so the next snapshot must cover them.
        self._checked = self._skipped = self._read_excess_bytes = 0
        # The names of the log blocks that were found damaged.
        self._damaged: set[str] = set()
        # `_read_back` names the last object that a check has downloaded. `damage` describes a damaged object that this
        # node has failed to remove, or is "".
        self._read_back = self.damage = self._noted_cas = ""

    def start(self) -> None:
        self._worker.begin(self._worker.repeat("backup cannot be restored", self._round, self._wait))
        self._preflight.begin(self._preflight.repeat("cannot back up", self._run_preflight, partial(pause, _SETTLED_S)))
        if self._target.config.keep_days is not None:
            self._expiry.begin(self._expiry.repeat("old backups stay", self._expire, self._wait_to_expire))

    async def _wait(self) -> None:
        """Pause between rounds. The pause grows while rounds fail, because each failed round may be expensive."""
        await pause(max(self._target.config.interval_s, min((self._now_s() - self._failing_s) / 2, _RETRY_S_MAX)))

    async def _wait_to_expire(self) -> None:
        await pause(_EXPIRE_RETRY_S if self._expiry.problem else _SETTLED_S)

    async def stop(self) -> None:
        await self._worker.stop()
        await self._expiry.stop()
        await self._preflight.stop()

    @property
    def failure(self) -> str:
        return self._worker.lasting_problem or self._preflight.lasting_problem

    @property
    def problem(self) -> str:
        waits = "a snapshot is on its way, and nothing new can be restored without it"
        return self._worker.problem or (waits if self._now_s() - self.broken_s > _SETTLED_S else self._expiry.problem)

    @property
    def is_proven(self) -> bool:
        return self._state is not None and self.broken_s == math.inf and self._progress.since_s is not None

    @property
    def is_failing(self) -> bool:
        return self._now_s() - self._failing_s > _SETTLED_S

    def skipped(self, index: int) -> None:
        """Request a snapshot that covers the entries up to `index`, because they may be missing from the backup."""
        self._skipped = index
        self.request()

    def request(self) -> None:
        """Ship a snapshot soon, because the backup cannot be restored without one."""
        self._state_due_s = 0.0
        self._note_broken()

    def _note_broken(self) -> None:
        self.broken_s = min(self.broken_s, self._now_s())

    def _is_active_shipper(self) -> bool:
        since_s = self._progress.since_s
        return since_s is not None and (not self._progress.is_standing_in or self._now_s() - since_s > _SETTLED_S)

    async def _round(self) -> None:
        # Do nothing unless this node ships the log, or has found a gap or damage that other nodes may not know of.
        if not self._target.is_used or not (self._is_active_shipper() or self.broken_s < math.inf or self.damage):
            self._check_due_s = 0.0
            return
        try:
            if not self._is_state_due() and self._now_s() >= self._check_due_s:
                await self._check()
            if self._is_state_due():
                await self._ship_state()
        except StorageError:
            self._failing_s = min(self._failing_s, self._now_s())
            self._note_broken()
            raise
        self._failing_s = math.inf

    def _is_state_due(self) -> bool:
        snapshot = self._replica.snapshots.newest
        enough: float = _STATE_LOG_BYTES
        if snapshot is not None and self._progress.log_bytes >= enough:
            tables = sum(file.size_bytes for file in snapshot.header.files if is_replaceable(file.name))
            enough = max(snapshot.size_bytes, tables * _TABLES_SHARE)
        return self._now_s() >= self._state_due_s or self._progress.log_bytes >= enough

    # ---- saved states

    async def _ship_state(self) -> None:
        """Ship the newest snapshot, and then a `SavedState` with the ledger's digest, against which restores check."""
        target = self._target
        raft = self._replica.raft
        snapshot = self._replica.snapshots.newest
        start = 0 if snapshot is None else snapshot.index
        self._progress.log_bytes = self._state_due_s = 0
        with self._replica.snapshots.holding(snapshot):
            if self._state is None and not await self._worker.run(self._has_state):
                self._note_broken()
            usage_record, files = await self._worker.run(partial(self._put_files, snapshot))
        index = raft.applied_index
        link = link_at(self._replica.journal, raft.applied_index)
        digest = await self._digest()
        while self._progress.next <= index:
            await pause(target.config.interval_s)
        if self._skipped > start or await self._repair_log(start) is None:
            # The journal has dropped unshipped entries that follow this snapshot, so a newer snapshot is needed.
            self._note_broken()
            return
        assert index < self._progress.next, "a state is saved only after its log"
        state = SavedState(
            cluster_id=target.cluster_id,
            founding_id=raft.bootstrap_id,
            node=self._name,
            taken_ns=target.time_ns(),
            index=index,
            digest=digest,
            snapshot=None if snapshot is None else SnapshotObject(start, snapshot.term, snapshot.digest.hex()),
            link=link,
            peers={name: member.peer for name, member in sorted(raft.members.items())},
            lease_s=target.config.lease_s or 0.0,
        )
        await self._worker.run(lambda: target.open_to_write().add(state))
        self._state = state
        self._files = files
        self._usage_record = usage_record
        if self._skipped <= start:
            self.broken_s = math.inf
            self._state_due_s = self._now_s() + _STATE_INTERVAL_S
            self._check_due_s = self._now_s() + _CHECK_INTERVAL_S

    def _has_state(self) -> bool:
        return bool(self._target.open().newest_states(self._target.cluster_id, self._replica.raft.bootstrap_id, 1))

    def _put_files(self, snapshot: SnapshotInfo | None) -> tuple[str, Mapping[str, StateFile]]:
        backups = self._target.open_to_write()
        disk = self._replica.disk
        backups.bind_key()
        if snapshot is None:
            return "", {}
        cluster = self._target.cluster_id, self._replica.raft.bootstrap_id
        usage_record, tables = register_tables(backups, *cluster, snapshot)
        files = snapshot_files(disk, *cluster, snapshot, tables)
        # A new snapshot must not wait for a download of all large files. `_read_some` gets to each of them in turn.
        put_files(disk, backups, files, is_thorough=False)
        for name in self._files.keys() - files.keys():
            backups.objects.known_pieces.pop(name, None)
        return usage_record, files

    async def _digest(self) -> str:
        slices = self._replica.ledger.state_digest_in_slices()
        while True:
            try:
                next(slices)
            except StopIteration as ended:
                return str(ended.value)
            await asyncio.sleep(0)

    # ---- checks

    async def _check(self) -> None:
        """Check that the target has all objects of this node's last saved state, and test a few for damage."""
        state = self._state
        assert state is not None, "until there is one, a state is due"
        pieces, missing = await self._worker.run(partial(self._look_for_files, state))
        blocks = None if missing else await self._repair_log(state.start)
        if blocks is None:
            self._schedule_repair(missing[0] if missing else "a part of the log")
            return
        sizes = {
            **dict.fromkeys(self._records(state), 0),
            **pieces,
            **{block.name: block.size_bytes for block in blocks},
        }
        damaged = await self._worker.run(partial(self._read_some, sizes, pieces))
        if not damaged:
            self.broken_s = math.inf if self._skipped <= state.start else self.broken_s
            self._check_due_s = self._now_s() + _CHECK_INTERVAL_S + len(sizes) / PAGE_NAMES
        elif damaged in self._records(state) or damaged in pieces:
            self._schedule_repair(damaged)
        else:
            # The damaged object is a log block. The next check ships its entries again.
            self._damaged.add(damaged)
            self._note_broken()

    def _records(self, state: SavedState) -> list[str]:
        return [state.name, self._usage_record] if self._usage_record else [state.name]

    def _schedule_repair(self, what: str) -> None:
        log_line(logger, logging.WARNING, "the backup has lost an object, shipping a snapshot", object=what)
        self.request()

    def _look_for_files(self, state: SavedState) -> tuple[dict[str, int], list[str]]:
        """Return the size of each snapshot piece in the backup, and the names of missing files and records."""
        backups = self._target.open()
        pieces = stored_pieces(backups, self._files) if self._files else {}
        records = [name for name in self._records(state) if not backups.store.has(name)]
        return pieces, incomplete_files(backups.objects, self._files, pieces, is_thorough=False) + records

    def _read_some(self, sizes: Mapping[str, int], pieces: Mapping[str, int]) -> str:
        """Download and verify the next few objects. Return the name of the first damaged one, or "".

        If that object is a piece of a file, it is removed, so that it can be uploaded again. If this node has yet to
        fetch the file, the object may be its only copy. It then stays, and StorageError is raised.
        """
        backups = self._target.open()
        self._read_excess_bytes = max(0, self._read_excess_bytes - _READ_BACK_BYTES)
        for name in sorted(sizes, key=lambda name: (name <= self._read_back, name))[:_READ_BACK_OBJECTS]:
            if self._read_excess_bytes >= _READ_BACK_BYTES:
                break
            try:
                if name in pieces:
                    backups.objects.check_piece(name, pieces)
                else:
                    backups.objects.record(name)
            except CorruptionError as damage:
                if name in pieces:
                    if self._is_unfetched(self._files[PIECE.sub("", name)].name):
                        self.damage = (
                            f"{damage}. This node has no copy yet. Put the damaged or missing object back from a copy "
                            "of the backup"
                        )
                        raise StorageError(self.damage) from damage
                    try:
                        backups.store.remove(name)
                    except StorageError as error:
                        self.damage = f"{damage}. Move {name} out of the target, and this node ships it again: {error}"
                        raise StorageError(self.damage) from error
                return name
            self._read_back, self._read_excess_bytes = name, self._read_excess_bytes + sizes[name]
            self.damage = ""
        return ""

    def _is_unfetched(self, name: str) -> bool:
        return is_segment_file(name) and is_partial(self._replica.disk) and not self._replica.disk.exists(name)

    async def _repair_log(self, start: int) -> list[LogBlock] | None:
        """Ship the entries after `start` that the target lacks, and return the blocks found after `start`.

        Returns None if the journal no longer has a missing entry. Entries before `start` are checked too if no earlier
        call has checked them, because a standby needs every entry even if a snapshot covers it.
        """
        journal = self._replica.journal
        last = self._progress.next - 1
        begin = min(start, max(self._checked or start, journal.first_index - 1))
        found = await self._worker.run(lambda: list(self._target.log().chained(begin + 1)))
        self._damaged &= {block.name for block in found}
        blocks = sort_blocks(block for block in found if block.name not in self._damaged)
        if (fork := last_fork(block for block in blocks if block.last > start)) >= max(start, 1):
            self._report_fork(fork)
        for index, end in gaps(blocks, begin, last):
            while (index := max(index, min(journal.first_index, start + 1))) <= min(end, last):
                if index < journal.first_index:
                    return None
                entries = journal.entries(index, min(end, last), bytes_max=READ_BYTES_MAX)
                block = await self._target.put(self._worker, entries)
                log_line(logger, logging.WARNING, "backup repaired", first=block.first, last=block.last)
                index = block.last + 1
        self._checked = last
        return [block for block in blocks if block.last > start]

    def _report_fork(self, index: int) -> None:
        """Raise StorageError because another cluster has written its log to this backup, at entry `index`.

        Its blocks cannot be removed, so a snapshot after `index` is requested to make the backup restorable again.
        """
        snapshots = self._replica.raft.snapshots
        if snapshots is not None and snapshots.index <= index < self._replica.raft.applied_index:
            snapshots.request("another cluster has written into the backup")
        self._state_due_s = 0.0
        raise StorageError(
            f"another cluster writes its log into this backup, at entry {index:,}: it runs on copies of this cluster's "
            "disks. Find it and stop it, and the backup repairs itself"
        )

    async def _run_preflight(self) -> None:
        """Test that this node could write to the target, and record there which CAs it trusts, for standbys to read."""
        target = self._target
        tls = self._replica.raft.options.tls
        if not target.is_used:
            if target.config.key is not None and not self._replica.machine.epoch.is_copy:
                await self._preflight.run(partial(BackupKeys.load, target.config.key))
        elif not self.is_proven:
            self._noted_cas = ""
            await self._preflight.run(target.check_writable)
        elif tls is not None and (cas := tls.cas_fingerprint) != self._noted_cas:
            await self._preflight.run(lambda: target.trust().note(cas))
            self._noted_cas = cas

    async def _expire(self) -> None:
        target = self._target
        days = self._target.config.keep_days
        # Expiry uses the ledger's time, because a majority of the nodes' clocks agree on it. A new ledger has none yet.
        now_ns = self._replica.ledger.time
        if days is None or not now_ns or not self.is_proven or self._now_s() < self._expire_due_s:
            return
        unreconciled = unreconciled_ids(losses_of(self._replica.machine.epoch, self._replica.ledger.settings))
        await self._expiry.run(
            lambda: expire(target.open(), target.cluster_id, keep_days=days, now_ns=now_ns, unreconciled=unreconciled)
        )
        self._expire_due_s = self._now_s() + _EXPIRE_INTERVAL_S
