"""Backs up the log continuously: one follower ships the committed entries to the backup target twice a second.

The nodes do not coordinate. Each compares the target's log with its own at startup, and again after each election, in
which a rolled-back disk may have voted. It also checks the target whenever an entry that it has applied should have
arrived there. If the entry is missing, the node ships the log itself until it sees another node shipping. Two nodes may
ship the same entries, which is harmless.

If the target is slow, full or unreachable, the entries wait in the journal. Payments go on, unless the cluster has a
lease (failover/fence.py) or a synchronous backup (tail_shipper.py). If the journal drops entries before they are
shipped, snapshot_shipper.py ships a snapshot that covers them.
"""

import asyncio
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Final

from raftpay.backup.catalog import (
    PAGE_NAMES,
    UNKNOWN_LINK,
    LogBlock,
    contiguous_blocks,
    link_at,
    links_agree,
    sort_blocks,
)
from raftpay.backup.clocks import LeaseTime
from raftpay.backup.snapshot_shipper import LogShipperProgress, SnapshotShipper
from raftpay.backup.target import READ_BYTES_MAX, BackupTarget
from raftpay.backup.upload import fork_message
from raftpay.backup.worker import StoreWorker, sleep_unless
from raftpay.errors import NotLeaderError, StorageError
from raftpay.protocol import ShippingInfo
from raftpay.storage.background import pause
from raftpay.storage.journal import Entry

LOOK_EVERY_S: Final = 60.0


class VerificationMonitor:
    """Polls the backup target for the time of the last successful `raftpay backup verify`, for status and metrics.

    That command runs elsewhere and records each success in the target. The nodes report the age of the record, because
    a verification that never runs cannot raise an alarm itself.
    """

    def __init__(self, target: BackupTarget) -> None:
        self._target = target
        self._worker = StoreWorker(target.replica, target.environment.threads)
        # The time of the last successful verification: 0 for never, or None until the target has answered.
        self.last_ns: int | None = None

    def start(self) -> None:
        self._worker.begin(self._worker.repeat("cannot tell when the backup was verified", self._look, self._wait))

    async def stop(self) -> None:
        await self._worker.stop()

    async def _wait(self) -> None:
        await pause(1.0 if self.last_ns is None and not self._worker.problem else LOOK_EVERY_S)

    async def _look(self) -> None:
        target = self._target
        bootstrap_id = self._target.replica.raft.bootstrap_id
        if target.is_used:
            self.last_ns = await self._worker.run(lambda: target.open().verified_ns(target.cluster_id, bootstrap_id))


# Small log blocks are merged once there are `_SHORT_BLOCKS_MAX` of them, or they total `_SHORT_BYTES_MAX`. Fewer than
# `_SHORT_BLOCKS_MIN` blocks of that total size are large enough already, and stay as they are.
_SHORT_BLOCKS_MIN: Final = 16
_SHORT_BLOCKS_MAX: Final = 60
_SHORT_BYTES_MAX: Final = 4 << 20
# A node takes over the shipping when an entry is overdue by this many seconds times the node's position in the shipping
# order. A healthy follower never lags this long.
_STUCK_S: Final = 3.0
# Payments stop if the backup lags by a whole lease. So intervals and timeouts are shortened until `_LEASE_ROUNDS`
# uploads, and `_LEASE_TAKEOVERS` changes of the shipping node, fit into one lease.
_LEASE_ROUNDS: Final = 8
_LEASE_TAKEOVERS: Final = 3
# A leader does not wait for another node's uploads if fewer round trips to the target than this fit into a lease.
_LEASE_ROUND_TRIPS: Final = 16
_MARKS_MAX: Final = 128
_WAIT_STEP_S: Final = 0.01


@dataclass(frozen=True, slots=True)
class _Mark:
    """Records that this node had applied log entry `index` at `time_s`, to measure how far the backup lags."""

    index: int
    time_s: float
    # The same moment as `time_s`, read from the clock that times leases.
    lease_time: LeaseTime
    # True if this node was the leader at that time. No entry after `index` can then have been acknowledged.
    is_leader: bool
    # False just after a start, when `index` may be stale because the node has not yet learned the commit index.
    is_current: bool


@dataclass(frozen=True, slots=True)
class _Listing:
    """The sorted blocks that the target has beyond what this node knew to be covered."""

    blocks: list[LogBlock]
    # The newest snapshot's index if the blocks leave a gap, else 0.
    snapshot_index: int


class LogShipper:
    """Ships the log to the backup target, or checks that another node does. It runs on the event loop."""

    def __init__(self, target: BackupTarget, name: str) -> None:
        self._target = target
        self._name = name
        self._raft = target.replica.raft
        self._now_s = asyncio.get_running_loop().time
        self._lease_s = target.config.lease_s or math.inf
        # `is_confirmed` is true once the target's log is known to match this node's log. `fork` describes a mismatch.
        self.is_confirmed = False
        self.fork = ""
        self._backed_up_at: LeaseTime | None = None
        # The target has the log up to entry `_covered`, in blocks or in a snapshot. It has every entry that this node
        # had applied at the time `_complete_s`.
        self._covered = 0
        self._complete_s = self._now_s()
        self._has_caught_up = False
        # The times at which this node had applied entries that are not yet known to be in the target, oldest first.
        self._marks: list[_Mark] = []
        # The time since which this node has known who the leader is, or infinity while it does not know.
        self._led_s = math.inf
        # The target's last block, until this node has caught up with it, and has compared it with the journal.
        self._head: LogBlock | None = None
        # The Raft term in which that block was last looked up.
        self._head_term = 0
        # The log index of the target's newest saved state when this node first checked, or 0 for none.
        self._state_index = 0
        # `_is_stale` is true if other nodes may have shipped entries since this node last listed the target.
        self._is_stale = True
        self._is_standing_in = False
        # The entries of recent small blocks, which will be rewritten as one block.
        self._short: list[Sequence[Entry]] = []
        # The highest log index that `wait_covered` or `request_snapshot` has needed in the target.
        self._wanted = 0
        # Without a lease, `_covered` starts at the target's last block, although there may be a gap before that. This
        # is true until the first caller of `wait_covered` has had that corrected.
        self._may_hide_gap = self._lease_s == math.inf
        self._progress = LogShipperProgress()
        self.verifications = VerificationMonitor(target)
        # Snapshots are shipped by separate workers, so that a long upload does not delay the log.
        self._worker = target.new_worker()
        self._snapshot_shipper = SnapshotShipper(target, name, self._progress)

    def start(self) -> None:
        interval_s = min(self._target.config.interval_s, self._lease_s / _LEASE_ROUNDS)
        self._worker.begin(
            self._worker.repeat("backup stalled", self._round, partial(sleep_unless, interval_s, self._is_awaited))
        )
        self._snapshot_shipper.start()

    async def stop(self) -> None:
        await self._worker.stop()
        await self._snapshot_shipper.stop()
        await self.verifications.stop()

    @property
    def problem(self) -> str:
        """Return why shipping the log is failing, or "" if it works."""
        return self._worker.problem

    @property
    def is_broken(self) -> bool:
        return self._worker.is_broken

    @property
    def backed_up_at(self) -> LeaseTime | None:
        """Return a time such that the target has every write that was acknowledged before it, if one is known."""
        return self._target.clocks.lease_now() if self._has_released_all() else self._backed_up_at

    def _has_released_all(self) -> bool:
        """Return whether this node leads, and a synchronous backup has stored everything that it has applied."""
        return self._raft.is_ready and self._raft.gate.passed_index >= self._raft.applied_index

    @property
    def info(self) -> ShippingInfo:
        is_shipping = self._target.is_used and (self._place() == 0 or self._is_standing_in)
        behind_s = self._now_s() - min(self._complete_s, self._snapshot_shipper.broken_s)
        problem = self.problem or self._snapshot_shipper.problem
        failure = self._worker.lasting_problem or self._snapshot_shipper.failure
        damage = self._snapshot_shipper.damage
        verified_ns = self.verifications.last_ns
        return ShippingInfo(is_shipping, behind_s, problem, self._has_caught_up, damage, failure, verified_ns)

    @property
    def shipped_index(self) -> int:
        """Return the log index up to which this node knows that the backup can be restored, or 0."""
        return self._covered if self._snapshot_shipper.is_proven else 0

    def request_snapshot(self) -> None:
        """Make this node ship a snapshot, even if another node is in charge of shipping."""
        # The snapshot counts only once the target has the applied log too, so do not wait for another node to ship it.
        self._wanted = max(self._wanted, self._raft.applied_index)
        self._snapshot_shipper.request()

    async def wait_covered(self, index: int) -> None:
        """Ship the log up to the applied entry `index` without delay, and return once the target has it."""
        self._wanted = max(self._wanted, index)
        while self._covered < index or not self.is_confirmed or self._may_hide_gap:
            await pause(_WAIT_STEP_S)

    def _place(self) -> int:
        """Return this node's position in the shipping order. The node at position 0 is expected to ship.

        The order is: the connected follower whose name sorts first, the leader, the other followers, and the spares.
        """
        raft = self._raft
        if raft.is_spare:
            return len(raft.members)
        up = {self._name, *(peer.name for peer in raft.peers() if peer.is_voter and peer.is_connected)}
        first, *others = sorted(up - {raft.leader}) or [""]
        line = ["", first, *others] if raft.leader is None else [first, raft.leader, *others]
        return line.index(self._name)

    def _is_awaited(self) -> bool:
        """Return whether to ship again without a pause, because payments or a successor cluster wait for the backup."""
        if self.problem or not self._target.is_used:
            return False
        if not self.is_confirmed or self._head is not None:
            return self._head is None or self._head.last <= self._raft.applied_index
        if self._wanted and self._may_hide_gap:
            return True
        has_more = self._progress.next <= self._raft.applied_index
        return has_more and (
            self._target.replica.machine.epoch.successor != 0 or self._is_urgent() or self._is_lease_tight()
        )

    def _is_urgent(self) -> bool:
        return self._covered < self._wanted or self._has_no_lease()

    def _has_no_lease(self) -> bool:
        if self._target.config.lease_s is None or not self._raft.is_ready:
            return False
        backed_up_at = self.backed_up_at
        return backed_up_at is None or self._target.clocks.age_s(backed_up_at) >= self._lease_s

    def _is_lease_tight(self) -> bool:
        """Return whether the target is so slow that this leader keeps its lease only if it ships the log itself."""
        is_slow = _LEASE_ROUND_TRIPS * self._target.round_trip_s > self._lease_s
        return is_slow and self._raft.is_ready and not self._target.replica.machine.synchronous_term

    async def _round(self) -> None:
        if not self._target.is_used:
            self._complete_s = self._now_s()
            self._progress.since_s = None
            return
        applied = self._raft.applied_index
        if len(self._marks) >= _MARKS_MAX:
            del self._marks[1::2]
        now_s = self._now_s()
        is_leader = self._raft.is_ready
        self._led_s = math.inf if self._raft.leader is None else min(self._led_s, now_s)
        is_current = is_leader or now_s - self._led_s > _STUCK_S
        self._backed_up_at = self.backed_up_at  # Keep it, in case the synchronous backup ends.
        self._marks.append(_Mark(applied, now_s, self._target.clocks.lease_now(), is_leader, is_current))
        try:
            listing = await self._try_list_in_new_term()
            if await (self._try_compare_head() if self.is_confirmed else self._try_confirm()):
                if self._wanted and self._may_hide_gap:
                    # Count the log as covered only up to the newest saved state, until the later blocks are listed.
                    state_index = await self._worker.run(self._newest_state_index)
                    self._covered = min(self._covered, state_index)
                    self._may_hide_gap = False
                    listing = None
                await self._do_part(applied, listing)
        except StorageError:
            self._is_stale = True
            raise
        finally:
            self._retire_marks()

    async def _do_part(self, applied: int, listing: _Listing | None) -> None:
        """Ship the log up to entry `applied` if it is this node's turn. Otherwise check that another node ships it.

        `listing` is what the target has shown in this round, if it was asked.
        """
        progress = self._progress
        place = self._place()
        # A node that cannot ship snapshots moves to the end of the order, so that another node takes over.
        if place == 0 and self._snapshot_shipper.is_failing:
            place = len(self._raft.members)
        timeout_s = 0.0 if self._is_urgent() else place * min(_STUCK_S, self._lease_s / _LEASE_TAKEOVERS)
        has_gap = self._covered < progress.next - 1
        is_tight = place > 0 and self._is_lease_tight()
        if place == 0:
            must_look = self._is_stale or has_gap
            self._is_standing_in = False
        elif is_tight:
            must_look = self._is_stale or has_gap
        else:
            is_eager = (
                self._is_standing_in
                or self._covered < self._wanted
                or (self._raft.is_ready and self._lease_s < math.inf)
            )
            must_look = self._covered < applied and (is_eager or self._overdue_s(self._covered) > timeout_s)
        if must_look:
            if self._record_listing(listing or await self._look()):
                self._is_standing_in = False
            if place and progress.next <= applied and self._overdue_s(progress.next - 1) >= timeout_s:
                self._is_standing_in = True
        self._is_standing_in |= is_tight
        if place and not self._is_standing_in:
            self._is_stale = True
            progress.since_s = None
            return
        if progress.since_s is None:
            progress.since_s = self._now_s()
        progress.is_standing_in = self._is_standing_in
        await self._ship(applied)

    def _overdue_s(self, index: int) -> float:
        """Return how many seconds ago this node first applied an entry after `index`, or 0 if it has applied none."""
        return next((self._now_s() - mark.time_s for mark in self._marks if mark.index > index), 0.0)

    def _retire_marks(self) -> None:
        while self._marks and self._marks[0].index <= self._covered:
            mark = self._marks.pop(0)
            self._complete_s = mark.time_s
            self._has_caught_up = self._has_caught_up or mark.is_current
            if mark.is_leader and (self._backed_up_at is None or self._backed_up_at < mark.lease_time):
                assert self.is_confirmed, "only this cluster's own log renews its lease"
                self._backed_up_at = mark.lease_time

    async def _try_confirm(self) -> bool:
        """Check that the target's log matches this node's log. Returns False while the node is behind the target.

        Raises StorageError if the logs differ or the target fails.
        """
        raft = self._raft
        journal = self._target.replica.journal
        if self._head is None:
            self._head_term = raft.term
            self._head, self._state_index = await self._worker.run(partial(self._find_head, raft.last_index))
        head = self._head
        if not await self._try_compare_head():
            return False
        self._covered = journal.first_index - 1 if head is None else head.last
        self.is_confirmed = True
        self.fork = ""
        self._progress.next = self._covered + 1
        if self._lease_s < math.inf and self._state_index and head is not None and head.after != UNKNOWN_LINK:
            # The target may have a gap before its last block, and a lease is renewed only for a backup without gaps. So
            # until the blocks are listed, count the log as covered only up to the newest saved state.
            self._covered = min(self._covered, self._state_index)
        return True

    async def _try_list_in_new_term(self) -> _Listing | None:
        """Once in each term, list a confirmed target, so that its last block is compared with this node's log again.

        Without a lease, payments do not wait for this, because the target may be down. With one, a new leader needs the
        same listing to learn where to continue the backup.
        """
        term = self._raft.term
        if not self.is_confirmed or term == self._head_term:
            return None
        listing = await self._look()
        unseen = [block for block in listing.blocks if block.last >= self._progress.next]
        self._head = max(unseen, key=lambda block: (block.last, block.time_ns), default=None)
        self._head_term = term
        return listing

    async def _try_compare_head(self) -> bool:
        """Return False while this node may yet get the entries of `_head`. Raises StorageError if it never will."""
        raft = self._raft
        head = self._head
        if head is None:
            return True
        if head.last <= raft.applied_index:
            if links_agree(head.after, link_at(self._target.replica.journal, head.last)):
                self._head = None
                return True
        elif not await self._leads_without(head.last):
            return False
        self._head = None
        self.is_confirmed = False
        self.fork = fork_message(head.last)
        self._covered = 0
        self._progress.since_s = None
        raise StorageError(self.fork)

    async def _leads_without(self, index: int) -> bool:
        """Return whether this node leads although its log ends before that entry. A deposed leader is just behind."""
        if not self._raft.is_ready or index <= self._raft.last_index:
            return False
        try:
            await self._raft.read_barrier()
        except NotLeaderError:
            return False
        return True

    def _find_head(self, last_index: int) -> tuple[LogBlock | None, int]:
        """Return the target's last log block, and the log index of its newest saved state."""
        state_index = self._newest_state_index()
        return self._target.log().head(max(last_index, state_index)), state_index

    def _newest_state_index(self) -> int:
        states = self._target.open().newest_states(self._target.cluster_id, self._raft.bootstrap_id, 1)
        return max((state.index for state in states), default=0)

    async def _look(self) -> _Listing:
        return await self._worker.run(partial(self._list, self._covered, self._progress.next))

    def _record_listing(self, listing: _Listing) -> bool:
        """Note what other nodes have shipped. Returns whether the target has more of the log than this node knew."""
        progress = self._progress
        self._is_stale = False
        blocks = [block for block in listing.blocks if block.last <= self._raft.applied_index]
        head = max(blocks, key=lambda block: block.last, default=None)
        if head is not None and not links_agree(head.after, link_at(self._target.replica.journal, head.last)):
            # The target's log differs from this node's, so another cluster wrote it. snapshot_shipper.py reports that.
            return False
        self._covered = max(self._covered, listing.snapshot_index)
        self._covered = max([self._covered, *(block.last for block in contiguous_blocks(blocks, self._covered))])
        if head is None or head.last < progress.next:
            return False
        progress.next = head.last + 1
        self._short = []
        return True

    def _list(self, reach: int, next_index: int) -> _Listing:
        """List the blocks after entry `reach`."""
        log = self._target.log()
        blocks = [
            *log.chained(next_index),
            *(islice(log.chained(reach + 1), PAGE_NAMES) if reach < next_index - 1 else ()),
        ]
        blocks = sort_blocks(blocks)
        end = max([reach, *(block.last for block in contiguous_blocks(blocks, reach))])
        if end >= max([next_index - 1, *(block.last for block in blocks)]):
            return _Listing(blocks, snapshot_index=0)
        states = self._target.open().newest_states(self._target.cluster_id, self._raft.bootstrap_id)
        return _Listing(blocks, snapshot_index=max((state.start for state in states), default=0))

    async def _ship(self, last: int) -> None:
        assert self.is_confirmed, "nothing is added to a log that may be another cluster's"
        progress = self._progress
        journal = self._target.replica.journal
        while progress.next <= last:
            if progress.next < journal.first_index:
                # The journal was compacted before these entries were shipped, so only a new snapshot can cover them.
                progress.next = journal.first_index
                self._short = []
                self._snapshot_shipper.skipped(progress.next - 1)
                continue
            entries = journal.entries(progress.next, last, bytes_max=READ_BYTES_MAX)
            block = await self._target.put(self._worker, entries)
            if block.first <= self._covered + 1:
                self._covered = max(self._covered, block.last)
                self._retire_marks()
            progress.next = block.last + 1
            progress.log_bytes += _size(entries)
            await self._compact_blocks(entries)

    async def _compact_blocks(self, entries: Sequence[Entry]) -> None:
        """Store many small blocks again as one, so that a restore fetches fewer objects. Expiry removes the rest."""
        self._short.append(entries)
        if len(self._short) < _SHORT_BLOCKS_MAX and sum(map(_size, self._short)) < _SHORT_BYTES_MAX:
            return
        short = self._short
        self._short = []
        if len(short) >= _SHORT_BLOCKS_MIN:
            await self._target.put(self._worker, list(chain.from_iterable(short)))


def _size(entries: Sequence[Entry]) -> int:
    return sum(len(entry.payload) for entry in entries)
