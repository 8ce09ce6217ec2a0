"""Parts of a node that announce what they start: moments that a fault may wait for. Created by node.py."""

from collections.abc import Callable, Iterable
from typing import Final

from raftpay.archive.archive import Archive
from raftpay.archive.index.accounts import AccountSegmentIndex
from raftpay.archive.index.index import KeyIndex
from raftpay.ledger.sealed import SegmentRows
from raftpay.raft.applying import ProposalDone
from raftpay.raft.node import RaftNode
from raftpay.sim.counts import RunCounts
from raftpay.storage.background import Steps
from raftpay.storage.hard_state import HardStateFile
from raftpay.storage.snapshots import SnapshotHeader, SnapshotResult, SnapshotStore
from raftpay.storage.state_files import StateFile

# Called with the name of what a node starts.
ActivityCallback = Callable[[str], None]

# Rare acts that change the disk several times, with the approximate number of changes: opening existing data,
# truncating the log, restarting it after a snapshot, compacting it, writing a snapshot, installing a fetched part of
# one, sealing, and saving term and vote.
DISK_ACTIVITIES: Final = {
    "start": 12,
    "cut": 12,
    "reset": 12,
    "compact": 12,
    "snapshot": 12,
    "install": 24,
    "seal": 36,
    "save": 5,
}
# Other moments that a fault may wait for: a command is proposed, a follower asks for the first piece of a snapshot, or
# has all of it and starts to check it.
PROPOSE, FETCH, FETCHED = "propose", "fetch", "fetched"


class WatchedStore(SnapshotStore):
    """Counts what it has written and verified, and announces what it starts."""

    counts: RunCounts
    on_activity: ActivityCallback

    def write(self, header: SnapshotHeader, chunks: Iterable[bytes], written: SnapshotResult) -> Steps:
        self.on_activity("snapshot")
        yield from super().write(header, chunks, written)
        self.counts.snapshots_made += 1

    def receive(self, part: str, index: int, term: int, written: SnapshotResult) -> Steps:
        self.on_activity("install")
        self.on_activity(FETCHED)
        yield from super().receive(part, index, term, written)

    def receive_file(self, part: str, wanted: StateFile) -> Steps:
        self.on_activity("install")
        yield from super().receive_file(part, wanted)


class _EagerIndex(KeyIndex):
    """Merges within the few segments of a run."""

    fan_in = 2
    unmerged = 1


class _EagerAccountRuns(AccountSegmentIndex):
    width = fan_in = 2


class WatchedArchive(Archive):
    """Announces what it starts. A run seals some ten segments, and has lists of their files as well."""

    list_segments = 3
    index_type = _EagerIndex
    by_account_type = _EagerAccountRuns
    # A seed must cause the same reads with and without compiled code.
    is_compiled = False

    on_activity: ActivityCallback

    def seal(self, rows: SegmentRows) -> Steps:
        self.on_activity("seal")
        yield from super().seal(rows)


class WatchedHardState(HardStateFile):
    """Tells what begins."""

    on_activity: ActivityCallback

    def save(self, term: int, voted_for: str | None) -> None:
        self.on_activity("save")
        super().save(term, voted_for)


class WatchedRaft(RaftNode):
    """Announces what it starts. heir: hands over to this node, up to date or not; "" for its own choice."""

    on_activity: ActivityCallback
    on_propose: Callable[[bytes], None]
    successor: Callable[[], str]

    def known_index(self, peer: str, incarnation: int) -> int:
        """How far it knows a peer's disk to have been; 0 if it met another one there, or is not connected."""
        promise, match_index = self._engine.membership.watermarks.of(peer), self._engine.match_index(peer) or 0
        if promise.incarnation != incarnation or peer not in self._engine.state.reached:
            return 0
        return max(promise.index, min(match_index, self.commit_index))

    def watch_asides(self, on_step_aside: Callable[[], None]) -> None:
        self._handover.on_step_aside = on_step_aside

    def _successors(self, lacking_max: int) -> list[str]:
        return [self.successor()] if self.successor() else super()._successors(lacking_max)

    def propose_then(self, payload: bytes, done: ProposalDone) -> None:
        self.on_activity(PROPOSE)
        self.on_propose(payload)
        super().propose_then(payload, done)
