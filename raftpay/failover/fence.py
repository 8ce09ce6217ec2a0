"""Fences a cluster: keeps its leader from acknowledging payments that the cluster's successor will not have.

1. After a start, a node acknowledges nothing until it has seen that the backup target names no successor
   (backup/takeover_records.py), and that the target's log matches its own (backup/log_shipper.py).
2. A leader polls the target every second. Once a successor is recorded, the leader acknowledges nothing more, and
   closes its ledger with a last entry, which is backed up like any other.
3. Without a lease, a poll that fails or hangs does not stop payments.
4. With a lease of N seconds, the leader acknowledges only if two things were true within the last N seconds: a poll
   showed its lease and no successor, and the target had everything acknowledged so far. A successor that accepts a loss
   waits N seconds. So the two clusters never acknowledge at once, and at most N seconds of payments are lost.
5. A member whose cluster file has no [backup] is not fenced, and becomes leader when the others cannot reach the
   target. The others therefore record `lease-0` ("no lease"), which keeps a standby from promoting itself.
6. Leases use a clock that keeps counting while the machine is suspended.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from functools import partial
from typing import Final

from raftpay.backup.catalog import STATES
from raftpay.backup.environment import REAL_ENVIRONMENT
from raftpay.backup.log_shipper import LogShipper
from raftpay.backup.tail_shipper import TailShipper
from raftpay.backup.takeover_records import SuccessorRecord
from raftpay.backup.target import BackupTarget
from raftpay.backup.worker import StoreWorker, sleep_unless
from raftpay.errors import CorruptionError, StorageError
from raftpay.log import log_line
from raftpay.protocol.relays import ClusterLease
from raftpay.replica.replica import Replica
from raftpay.storage.background import pause
from raftpay.storage.marker_files import LEASED_TARGETS_NAME, forget_leased_target

logger = logging.getLogger("raftpay.node")

_INTERVAL_S: Final = 1.0
# The target is polled at least this many times per lease, so that one slow answer does not stop payments.
_LOOKS: Final = 4
# Without a lease, a leader polls the target before it acknowledges if its last poll is older than `_FRESH_S`, as after
# an election or a pause. It waits at most `_ANSWER_S` for the answer.
_FRESH_S: Final = 5.0
_ANSWER_S: Final = 2.0
# A new leader gets this long to reach the target before its inability to acknowledge is reported as a problem.
_BEGIN_S: Final = 3.0


class Fence:
    """Polls the backup target for a successor, and decides whether this node may acknowledge writes.

    It runs on the event loop.
    """

    def __init__(self, target: BackupTarget, shipping: LogShipper, tail: TailShipper) -> None:
        self._tail = tail
        self._round_s = 0.0
        self._target, self._shipping = target, shipping
        self._raft, self._machine = target.replica.raft, target.replica.machine
        self._lease_s = target.config.lease_s
        self._now_s, self._lease_now_s = asyncio.get_running_loop().time, target.lease_now_s
        # `_looked_s` is the time of the last poll, by the lease clock: with a lease, the start of the last successful
        # poll; without one, the end of the last poll, once any has succeeded. `_looking_s` is the start of the poll in
        # progress, by the monotonic clock.
        self._looked_s, self._looking_s = -math.inf, math.inf
        # The Raft term of the last poll, and the monotonic time of the first poll in that term.
        self._term, self._term_s = 0, math.inf
        # `is_over` is true once the target names a successor. `_successor` is its bootstrap id, or 0 if unreadable.
        self._successor, self.is_over = 0, False
        self._worker = StoreWorker(target.replica, target.environment.threads)

    def start(self, end: Callable[[int], None]) -> None:
        """Start polling. `end` is called with the successor's bootstrap id, and must close the ledger."""
        interval_s = min(_INTERVAL_S, (self._lease_s or math.inf) / _LOOKS)
        wait = partial(self._rest, interval_s)
        self._worker.begin(self._worker.repeat("cannot look for a successor", partial(self._round, end), wait))

    async def _rest(self, interval_s: float) -> None:
        await sleep_unless(max(0.0, self._round_s + interval_s - self._now_s()), self._is_awaited)

    async def stop(self) -> None:
        await self._worker.stop()

    def may_acknowledge(self) -> bool:
        if self.is_over or not self._shipping.is_confirmed:
            return self._machine.epoch.is_copy
        if self._lease_s:
            return self._lease_now_s() < self._lease_end_s(self._lease_s)
        return self._is_look_recent() or (self._looked_s > -math.inf and self._now_s() > self._looking_s + _ANSWER_S)

    @property
    def lease(self) -> ClusterLease | None:
        """Return the length of the lease and the time left on it, or None if this ledger needs no lease."""
        if not self._lease_s or self._machine.epoch.is_copy:
            return None
        left_s = self._lease_end_s(self._lease_s) - self._lease_now_s() if self.may_acknowledge() else 0.0
        return ClusterLease(self._lease_s, left_s)

    async def wait_until_backed_up(self, index: int) -> None:
        """Wait until the backup has the applied entry `index`, and check that no other cluster has taken over.

        Any later successor will then have that entry. Raises StorageError.
        """
        target = self._target

        def look() -> None:
            if not target.open().newest_states(target.cluster_id, self._raft.bootstrap_id, 1):
                raise StorageError("the backup has no snapshot yet, so it cannot be restored")
            if target.succession().watch(self._lease_s or 0.0):
                raise StorageError("another cluster has taken over this ledger")

        await self._shipping.wait_covered(index)
        await self._worker.run(look)

    def _lease_end_s(self, lease_s: float) -> float:
        return min(max(self._looked_s, self._tail.looked_s), self._shipping.acknowledged_s) + lease_s

    def _is_look_recent(self) -> bool:
        return self._lease_now_s() < self._looked_s + (self._lease_s or _FRESH_S)

    @property
    def has_looked(self) -> bool:
        return self._looked_s > -math.inf or self.is_over

    @property
    def has_seen_target(self) -> bool:
        epoch = self._machine.epoch
        return (self.has_looked and self._shipping.is_confirmed) or epoch.is_copy or not epoch.is_open

    @property
    def is_fenced(self) -> bool:
        return (self.is_over or bool(self._lease_s)) and not self.may_acknowledge()

    @property
    def refusal(self) -> str:
        """Return why this leader must refuse writes, with advice. Returns "" if it need not, or cannot tell yet."""
        if self.may_acknowledge():
            return ""
        if self.is_over:
            return self._worker.problem or "another cluster has taken over this ledger: use the addresses of its nodes"
        if self._shipping.fork:
            return self._shipping.fork
        problem = self._worker.problem or self._shipping.problem
        if not problem and (self._term != self._raft.term or self._now_s() < self._term_s + _BEGIN_S):
            return ""
        why = (
            f"its lease has ended (lease_s = {self._lease_s:g})"
            if self._lease_s
            else "it has not seen the backup target since its start"
        )
        return (
            f"{why}, so another cluster may have taken over. Payments resume when the target is back: "
            f"{problem or 'it is too slow, or does not answer'}. If it is lost, first make sure that no standby or "
            "restored cluster has been opened; then change [backup] in the cluster file, and restart the nodes"
        )

    @property
    def waits_for_target(self) -> bool:
        return not self.is_over and not self._shipping.fork and bool(self.refusal)

    def _leads(self) -> bool:
        return self._raft.role == "leader" and self._machine.epoch.is_open

    def _is_due(self) -> bool:
        """Return whether to poll the target for a successor, which the leader of an open ledger always does.

        A follower polls once, so that it can lead later even if the target is down then. It also polls while an entry
        waits for the synchronous backup: after a takeover, the entry that closes the ledger waits forever.
        """
        is_due = self._leads() or not self.has_looked or self._raft.gate.is_holding
        return self._target.is_used and self._machine.epoch.is_open and is_due

    def _is_awaited(self) -> bool:
        # After a suspend or a jump of the wall clock, poll at once, so that payments do not wait for the next interval.
        is_overdue = not (self.is_over or self._worker.problem or self._is_look_recent())
        return self._is_due() and (self._term != self._raft.term or is_overdue)

    async def _round(self, end: Callable[[int], None]) -> None:
        self._round_s = self._now_s()
        if self._is_due():
            await self._watch(end)
        if self._lease_s and self._target.is_used and self._machine.epoch.is_open and self._has_unfenced_peer():
            await self._worker.run(lambda: self._target.succession().watch(0.0))

    def _has_unfenced_peer(self) -> bool:
        return any(health.has_seen_target is None for health in self._raft.health.peers.values())

    async def _watch(self, end: Callable[[int], None]) -> None:
        started_s, is_new = self._now_s(), self._term != self._raft.term
        if is_new:
            self._term, self._term_s = self._raft.term, started_s
        if not self._successor:
            await self._look(started_s, needs_proof=is_new or bool(self._lease_s) or self._looked_s == -math.inf)
        if self._successor:
            end(self._successor)

    async def _look(self, started_s: float, *, needs_proof: bool) -> None:
        def look() -> int:
            succession = self._target.succession()
            return succession.watch(self._lease_s or 0.0) if needs_proof else succession.successor()

        self._looking_s, lease_start_s = started_s, self._lease_now_s()
        try:
            self._successor = await self._worker.run(look)
        except StorageError as error:
            self.is_over = self.is_over or isinstance(error, CorruptionError)
            if not self._lease_s and self._looked_s > -math.inf:
                self._looked_s = self._lease_now_s()
            raise
        finally:
            self._looking_s = math.inf
        self._target.note_round_trip(self._now_s() - started_s)
        self._looked_s, self.is_over = lease_start_s if self._lease_s else self._lease_now_s(), self._successor != 0
        if self._successor:
            log_line(logger, logging.WARNING, "another cluster has taken over", founding=f"{self._successor:x}")


# A failed `withdraw_lease` is retried at this interval, long before any standby would promote itself.
_WITHDRAW_INTERVAL_S: Final = 5.0


def withdraw_lease(replica: Replica, cluster_id: str, url: str) -> StoreWorker:
    """Withdraw this cluster's lease from a backup target that the cluster file no longer names.

    The cluster no longer writes to that target or polls it. A standby that follows it would promote itself unnoticed,
    and both clusters would take payments. To prevent that, the node records `lease-0` ("no lease") there, and retries
    until the target answers. Returns the worker that does this, which must be stopped with the node.
    """
    worker, is_done = StoreWorker(replica, REAL_ENVIRONMENT.threads), False

    def withdraw() -> None:
        store = REAL_ENVIRONMENT.open_store(url)
        if not store.list(STATES, limit=1):
            raise StorageError(f"{url} has no backup. Is it mounted?")
        succession = SuccessorRecord(store, cluster_id, replica.raft.bootstrap_id)
        if succession.leases_s():
            succession.watch(0.0)

    async def one_round() -> None:
        nonlocal is_done
        if not is_done:
            await worker.run(withdraw)
            is_done = True
            forget_leased_target(replica.disk, url)

    what = (
        "cannot withdraw the lease from an earlier target. If it is permanently gone, remove "
        f"{LEASED_TARGETS_NAME} from the data"
    )
    worker.begin(worker.repeat(what, one_round, partial(pause, _WITHDRAW_INTERVAL_S)))
    return worker
