"""Finds out when the backup was last restored in a test, for the node's status and metrics.

`raftpay backup verify` runs elsewhere, and notes a good test in the target. The nodes report its age, because a test
that never runs can report nothing.
"""

from typing import Final

from raftpay.recovery.live.lanes import Lane
from raftpay.recovery.live.target import Target
from raftpay.storage.background import pause

LOOK_EVERY_S: Final = 60.0


class Verifications:
    """last_ns: the time of the last good test, 0 for never; None until the target has answered."""

    def __init__(self, target: Target) -> None:
        self._target, self._lane = target, Lane(target.replica, target.outside.threads)
        self.last_ns: int | None = None

    def start(self) -> None:
        self._lane.begin(self._lane.repeat("cannot tell when the backup was verified", self._look, self._wait))

    async def stop(self) -> None:
        await self._lane.stop()

    async def _wait(self) -> None:
        await pause(1.0 if self.last_ns is None and not self._lane.problem else LOOK_EVERY_S)

    async def _look(self) -> None:
        target, founding_id = self._target, self._target.replica.raft.founding_id
        if target.is_used:
            self.last_ns = await self._lane.run(lambda: target.open().verified_ns(target.cluster_id, founding_id))
