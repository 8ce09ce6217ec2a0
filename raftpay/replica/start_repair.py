"""Fetches from peers the damaged or missing files that keep a node from starting. scrubber.py does so while it runs.

A snapshot names each of its files with a digest, so any peer's copy can be verified. No leader is needed, which matters
if the damage is why there is none. A damaged journal or hard state cannot be repaired in this way.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftpay.errors import CorruptionError, DiskFullError, DivergedLedgerError, StorageError
from raftpay.history.missing import is_partial
from raftpay.history.verification import check_file
from raftpay.log import log_line
from raftpay.raft.io.file_peer import FilePeer
from raftpay.raft.io.file_transfer import write_chunk
from raftpay.raft.io.transport import PeerEvents, PeerNetwork, PeerTransport
from raftpay.raft.log import RaftLog
from raftpay.raft.options import RaftOptions
from raftpay.replica.stored import ReplicaOptions, StoredReplica
from raftpay.storage.advice import REBUILD_ADVICE, without_advice
from raftpay.storage.atomic_files import run_steps
from raftpay.storage.disk import Disk
from raftpay.storage.hard_state import HardStateFile
from raftpay.storage.journal import Journal
from raftpay.storage.snapshots import SnapshotStore, StateFile, expand_file_lists, is_segment_file, part_name
from raftpay.storage.table_files import is_table_file

logger = logging.getLogger("raftpay.node")

# The node waits this long for peers that are not up yet. Then it exits, and tries again when it is restarted.
PEERS_WAIT_S: Final = 15.0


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
        """Open the replica as `StoredReplica.open` does, but first replace the damaged files that peers have."""
        reasons = set[str]()
        while True:
            try:
                return StoredReplica.open(self.disk, self.options)
            except CorruptionError as error:
                if str(error) in reasons:
                    raise  # The last repair has not helped.
                reasons.add(str(error))
                await self.repair(error)

    async def repair(self, error: CorruptionError) -> None:
        """Replace at least one file, after `StoredReplica.open` has raised `error`. Otherwise raise CorruptionError."""
        if isinstance(error, DivergedLedgerError):
            raise error
        cluster_id = self.options.journal.cluster_id
        store = SnapshotStore.open(self.disk, cluster_id)
        damaged = _damaged_files(store, error)
        if not damaged:
            raise error
        with closing(Journal.open(self.disk, self.options.journal)) as journal:
            log = RaftLog(journal, HardStateFile.open(self.disk, cluster_id), store.newest)
            peers = FilePeer(self.raft, log, self.disk, self.options.snapshots, self.links)
            if not peers.addresses:
                raise error
            log_line(logger, logging.WARNING, "asking the peers for damaged files", error=without_advice(error))
            try:
                await peers.start()
                await self._ask_peers(peers, store, damaged, error)
            finally:
                await peers.stop()

    async def _ask_peers(
        self, peers: FilePeer, store: SnapshotStore, damaged: list[StateFile], error: CorruptionError
    ) -> None:
        loop, unasked = asyncio.get_running_loop(), set(peers.addresses)
        end_s = loop.time() + self.wait_s
        while peer := await peers.next_peer(lambda: not unasked or loop.time() > end_s or self.is_stopping()):
            unasked.discard(peer)
            if any([await self._replace(file, peer, peers, store) for file in damaged]):
                return
        advice = f"No peer has an intact copy. {REBUILD_ADVICE}"
        if unasked:
            absent = ", ".join(sorted(unasked))
            advice = f"A peer may have an intact copy: start {absent}, and then this node again. Else: {REBUILD_ADVICE}"
        raise CorruptionError(f"{without_advice(error)}. {advice}") from error

    async def _replace(self, file: StateFile, peer: str, peers: FilePeer, store: SnapshotStore) -> bool:
        part = part_name(file.digest)
        if await peers.fetch(peer, file.name, file.size_bytes, partial(write_chunk, self.disk, part)):
            with suppress(CorruptionError, DiskFullError):
                run_steps(store.receive_file(part, file))
                log_line(logger, logging.WARNING, "repaired at the start", file=file.name, peer=peer)
                return True
        store.forget([part])
        return False


def _damaged_files(store: SnapshotStore, error: CorruptionError) -> list[StateFile]:
    """Return the snapshots' files that are missing or damaged. Of the history, read only what the error names."""
    disk, damaged = store.disk, dict[str, StateFile]()
    may_lack_segments = is_partial(disk)
    named = dict.fromkeys(file for info in (store.newest, store.previous) if info for file in info.header.files)
    for file, is_here in expand_file_lists(disk, named):
        if is_here:
            is_damaged = (is_table_file(file.name) or file.name in str(error)) and not _is_intact(disk, file)
        else:
            is_damaged = not (may_lack_segments and is_segment_file(file.name))
        if is_damaged:
            damaged.setdefault(file.name, file)
    return list(damaged.values())


def _is_intact(disk: Disk, file: StateFile) -> bool:
    try:
        run_steps(check_file(file, disk.open))
    except StorageError:
        return False
    return True
