"""Makes a restored cluster the successor of the one that had its ledger last, which ends that one for good.

A test restore with production's cluster file looks just like a recovery, so silence is not enough. The other cluster
must have backed up nothing for half a minute, and either its hosts must say that its nodes are down, or the operator
must name it.
"""

import asyncio
from collections.abc import Collection
from functools import partial
from typing import Final

from raftpay.backup.repository import BackupRepository
from raftpay.backup.stores.threads import parallel_map
from raftpay.backup.takeover_records import CLOCK_RATE_MAX, SuccessorRecord, successor_chain
from raftpay.backup.target import BackupTarget
from raftpay.backup.worker import StoreWorker
from raftpay.errors import NotCommitted, OutcomeUnknown, Rejected, StorageError
from raftpay.protocol import Predecessor
from raftpay.storage.marker_files import read_origin_nodes

# An idle cluster logs something every ten seconds.
_SILENCE_S: Final = 30.0
_TEST_ADVICE: Final = "If this is a test, stop these nodes and use `raftpay restore --copy`"


def longest_lease_s(backups: BackupRepository, cluster_id: str, bootstrap_id: int) -> float:
    """The longest that its leaders go on without a look, by any clock; 0 for no lease. Raises StorageError.

    Its states say it too, in case the target has lost the lease.
    """
    promised = SuccessorRecord(backups.store, cluster_id, bootstrap_id).leases_s()
    states = backups.newest_states(cluster_id, bootstrap_id)
    return CLOCK_RATE_MAX * max([0.0, *promised, *(state.lease_s for state in states)])


class Takeover:
    """Lives on the event loop.

    _seen: the time of the other cluster's last backup, and since when this node has seen no later one.
    _claimed_s: since then this node knows that its own cluster is the successor.
    """

    def __init__(self, target: BackupTarget) -> None:
        self._target, self._raft, self._machine = target, target.replica.raft, target.replica.machine
        self._now_s = asyncio.get_running_loop().time
        self._seen = -1, 0.0
        self._claimed_s: float | None = None
        self._worker = StoreWorker(target.replica, target.environment.threads)

    async def stop(self) -> None:
        await self._worker.stop()

    async def predecessor(self) -> Predecessor:
        """The cluster that `inherit` ends. Raises NotCommitted if the target does not answer."""
        return (await self._survey())[1]

    async def inherit(self, replaces: int | None) -> None:
        """replaces: the founding that the operator has named.

        Raises NotCommitted if the other cluster has backed up lately, or the target does not answer; Rejected if it
        may be alive, or another one has taken over; OutcomeUnknown until its lease has ended: call it again.
        """
        own = self._raft.bootstrap_id
        line, found = await self._survey()
        try:
            if own not in line:
                await self._check_is_gone(found, replaces)
            line, lease_s = await self._worker.run(partial(self._claim, found.founding_id, own))
        except StorageError as error:
            raise OutcomeUnknown(f"the other cluster may have been told to close its ledger: {error}") from error
        if line[-1] != own:
            raise Rejected(replaced_message(line[-1]) if own in line else _taken_over(line[-1]))
        self._claimed_s = self._now_s() if self._claimed_s is None else self._claimed_s
        if (left_s := self._claimed_s + lease_s - self._now_s()) > 0:
            raise OutcomeUnknown(
                f"the other cluster was told to close its ledger. If it is cut off, it may take payments for another "
                f"{left_s:.0f} s (lease_s): run `raftpay open` again then"
            )

    async def _survey(self) -> tuple[list[int], Predecessor]:
        try:
            line, found = await self._worker.run(self._read)
        except StorageError as error:
            raise NotCommitted(
                f"only the backup target shows whether another cluster has this ledger open: {error}. If the target is "
                "lost, stop all nodes of the old cluster and of its standby for good, or there will be two ledgers. "
                "Then write a new target into the cluster file, and restart these nodes"
            ) from error
        if found.time != self._seen[0]:
            self._seen = found.time, self._now_s()
        return line, found

    def _read(self) -> tuple[list[int], Predecessor]:
        """The origin and its successors; and the last of them before this cluster."""
        backups, cluster_id, own = self._target.open(), self._target.cluster_id, self._raft.bootstrap_id
        line = successor_chain(backups.store, cluster_id, self._machine.epoch.origin_id)
        last = line[line.index(own) - 1] if own in line else line[-1]
        states = backups.newest_states(cluster_id, last)
        noted = read_origin_nodes(self._target.replica.disk) if last == line[0] else {}
        head = backups.log(cluster_id, last).head(max([self._machine.epoch.index, *(state.index for state in states)]))
        return line, Predecessor(
            founding_id=last,
            nodes=next((state.peers for state in states if state.peers), noted),
            time=max([0 if head is None else head.time_ns, *(state.taken_ns for state in states)]),
            is_fenced=bool(SuccessorRecord(backups.store, cluster_id, last).leases_s()),
        )

    async def _check_is_gone(self, found: Predecessor, replaces: int | None) -> None:
        other = f"the cluster with the bootstrap id {found.founding_id:x}"
        if replaces is None:
            if found.founding_id != self._machine.epoch.origin_id:
                raise Rejected(_taken_over(found.founding_id))
            own = {member.peer for member in self._raft.members.values()}
            if objection := await self._worker.run(partial(self._knock, found, own)):
                raise Rejected(f"opening this ledger would close {other} for good, and {objection}")
        elif replaces != found.founding_id:
            raise Rejected(f"opening this ledger closes {other}, not {replaces:x}. Nothing was changed")
        # Either clock will do: that of the other cluster may be ahead.
        silent_s = max((self._target.environment.clock_ns() - found.time) / 1e9, self._now_s() - self._seen[1])
        if silent_s < _SILENCE_S:
            raise NotCommitted(
                f"opening this ledger would close {other} for good, and that backed up {silent_s:.0f} s ago. If it is "
                f"stopped, run this again after {_SILENCE_S:.0f} s. {_TEST_ADVICE}"
            )

    def _knock(self, found: Predecessor, own: Collection[str]) -> str:
        """Why its nodes cannot be taken to be down, or "". An address that this cluster has is not theirs any more."""
        knock = self._target.environment.knock
        answers = parallel_map(lambda address: address not in own and knock(address), list(found.nodes.values()))
        places = [f"{name} at {address}" for name, address in found.nodes.items()]
        if running := [place for place, answer in zip(places, answers, strict=True) if answer]:
            return f"it is running: {', '.join(running)}. {_TEST_ADVICE}. If it is not, stop those nodes first"
        silent = [place for place, answer in zip(places, answers, strict=True) if answer is None]
        if 2 * len(silent) > len(places) or (found.time and not places):
            why = f"no answer from {', '.join(silent)}" if places else "its addresses are not known"
            return (
                f"it may still be running: {why}. {_TEST_ADVICE}. If that cluster is gone for good, run "
                f"`raftpay open --replace {found.founding_id:x}`"
            )
        return ""

    def _claim(self, predecessor: int, own: int) -> tuple[list[int], float]:
        """The origin and its successors after the claim; and the longest lease of any of the others."""
        backups, cluster_id = self._target.open(), self._target.cluster_id
        SuccessorRecord(backups.store, cluster_id, predecessor).claim(own)
        line = successor_chain(backups.store, cluster_id, self._machine.epoch.origin_id)
        return line, max(longest_lease_s(backups, cluster_id, other) for other in line if other != own)


def replaced_message(bootstrap_id: int) -> str:
    return (
        f"another cluster, with the bootstrap id {bootstrap_id:x}, has taken over this ledger already: opened here too, "
        "there would be two ledgers. Stop these nodes, and use that cluster or its backup"
    )


def _taken_over(bootstrap_id: int) -> str:
    return (
        f"another cluster, with the bootstrap id {bootstrap_id:x}, has taken over this ledger already: opened here too, "
        "there would be two ledgers. Use that cluster, or restore its backup. To give up what it has been paid since, "
        f"stop all its nodes for good, then run `raftpay open --replace {bootstrap_id:x}`"
    )
