"""Finds out when the backup was last restored in a test, for the node's status and metrics.

`raftpay backup verify` runs elsewhere, and notes a good test in the target. The nodes report its age, because a test
that never runs can report nothing.
"""

from typing import Final

from raftpay.recovery.live.lanes import StoreWorker
from raftpay.recovery.live.target import BackupTarget
from raftpay.storage.background import pause

LOOK_EVERY_S: Final = 60.0


class VerificationMonitor:
    """last_ns: the time of the last good test, 0 for never; None until the target has answered."""

    def __init__(self, target: BackupTarget) -> None:
        self._target, self._worker = target, StoreWorker(target.replica, target.environment.threads)
        self.last_ns: int | None = None

    def start(self) -> None:
        self._worker.begin(self._worker.repeat("cannot tell when the backup was verified", self._look, self._wait))

    async def stop(self) -> None:
        await self._worker.stop()

    async def _wait(self) -> None:
        await pause(1.0 if self.last_ns is None and not self._worker.problem else LOOK_EVERY_S)

    async def _look(self) -> None:
        target, bootstrap_id = self._target, self._target.replica.raft.bootstrap_id
        if target.is_used:
            self.last_ns = await self._worker.run(lambda: target.open().verified_ns(target.cluster_id, bootstrap_id))
