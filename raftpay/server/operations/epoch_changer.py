"""Appends the log entries that open or close the ledger. Each begins a new epoch (replica/epochs.py).

These entries bypass the write queue, because they must get into the log of a ledger that refuses all other writes.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from raftpay.errors import LeadershipLostError, LedgerClosedError
from raftpay.ledger import AuditEvent
from raftpay.ledger.types import LOSSES_VERSION, SETTINGS_VERSION
from raftpay.replica.epochs import Epoch
from raftpay.replica.replica import ReplicatedLedger
from raftpay.server.load.write_queue import QueuedWrite
from raftpay.server.rpc.calls import Call
from raftpay.server.writes.group_commit import GroupCommit
from raftpay.server.writes.requests import CheckedRequest


class EpochChanger:
    def __init__(self, replica: ReplicatedLedger, group_commit: GroupCommit) -> None:
        self._raft = replica.raft
        self._ledger = replica.ledger
        self._machine = replica.machine
        self._group_commit = group_commit
        self._proposer = group_commit.proposer
        # The Raft term in which this node has proposed the closing entry of a synchronous ledger, or 0.
        self._closing_term = 0

    def change(self, call: Call, request: CheckedRequest, new_epoch: Epoch) -> None:
        """Propose an operator's request as a separate command, and switch the ledger to `new_epoch` with it.

        To only record a request in a closed ledger, pass the current epoch. The ledger's time then stands still.
        """
        write = QueuedWrite(call, request, is_action=True)
        self._group_commit.deadlines.start(write)
        self._proposer.propose([write], self._completed(new_epoch))

    def change_automatically(self, events: Sequence[AuditEvent], new_epoch: Epoch) -> None:
        """Try to begin `new_epoch` on this node's own decision. The caller checks the epoch to learn the outcome."""
        self._proposer.propose_audit_events(events, self._completed(new_epoch), then=self._group_commit.flush_soon)

    def close_ledger(self, successor: int) -> None:
        """Close this ledger permanently, because the cluster with the bootstrap id `successor` has taken over."""
        if not self._raft.is_ready or not self._machine.epoch.is_open:
            return
        closed = replace(self._machine.epoch, is_open=False, successor=successor)
        if not self._machine.synchronous_term:
            self._proposer.propose([], closed)
            return
        # Propose the closing entry once per term. After a takeover the synchronous backup lets no entry be applied, so
        # this one serves only to tell the successor, through the backup, that it need not wait.
        if self._closing_term != self._raft.term and self._proposer.propose([], closed):
            self._closing_term = self._raft.term
        why = "another cluster has taken over this ledger"
        self._group_commit.refuse_queued(LedgerClosedError(f"{why}. Nothing was written"))
        self._proposer.refuse(
            [*self._proposer.unanswered_writes()], LeadershipLostError(f"it is in the log, but {why}")
        )

    def _completed(self, new_epoch: Epoch) -> Epoch:
        """Return the epoch with the leader's additions: loss tracking if the command version has it, and the fork."""
        is_opening = new_epoch.is_open and not self._machine.epoch.is_open
        if is_opening and self._proposer.version >= LOSSES_VERSION:
            new_epoch = replace(new_epoch, tracks_loss=True)
        return self._with_fork(new_epoch)

    def _with_fork(self, new_epoch: Epoch) -> Epoch:
        """On a standby, record in the epoch how far its change feed matches the primary's (the fork position)."""
        is_standby = self._machine.epoch.lineage != self._raft.bootstrap_id
        if is_standby and new_epoch.fork is None and self._proposer.version >= SETTINGS_VERSION:
            return replace(new_epoch, fork=self._ledger.changes.end)
        return new_epoch
