"""Ends the books of a cluster that has an heir, and makes a restored one the heir of the cluster that was lost.

Its leader looks for the name of the heir (heirs.py) about every second. Once it is there, the leader acknowledges
nothing more, and closes its books with a last entry, which is backed up like any other. With a lease it also stops when
it has not been able to look for so long; an heir that accepts a loss waits for that, and then nothing is acknowledged
behind its back, even by a leader that is cut off.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from raftpay.config import BackupConfig
from raftpay.errors import CorruptionError, NotCommitted, OutcomeUnknown, Rejected, StorageError
from raftpay.log import log_line
from raftpay.recovery.backups import Backups
from raftpay.recovery.heirs import Succession
from raftpay.recovery.outside import Outside
from raftpay.recovery.shipping import Lane, rest
from raftpay.replica.replica import Replica

logger = logging.getLogger("raftpay.node")

_INTERVAL_S: Final = 1.0
# Of a lease, so that one slow answer does not stop payments.
_LOOKS: Final = 4
# An idle cluster logs something every ten seconds.
_ALIVE_NS: Final = 15 * 10**9


class Fence:
    """Keeps a leader from acknowledging what its cluster's heir will not have.

    _until_s: until then it may acknowledge. Without a lease, until an heir is seen. _term: of the last look.
    _claimed_s: since then this node knows that its own cluster is an heir.
    """

    def __init__(self, replica: Replica, cluster_id: str, config: BackupConfig, outside: Outside) -> None:
        self._raft, self._machine = replica.raft, replica.machine
        self._cluster_id, self._config, self._outside = cluster_id, config, outside
        self._lease_s = config.lease_s or float("inf")
        self._now_s = asyncio.get_running_loop().time
        self._until_s = 0.0 if config.lease_s else self._lease_s
        self._term, self._claimed_s = 0, 0.0
        self._succession: Succession | None = None
        self._lane = Lane(replica, outside.threads)
        self._task: asyncio.Task[None] | None = None

    def start(self, end: Callable[[int], None]) -> None:
        """end: closes the books for the heir of that founding."""
        self._end = end
        self._task = asyncio.create_task(self._run())

    def may_acknowledge(self) -> bool:
        return self._now_s() < self._until_s

    @property
    def refusal(self) -> str:
        return "" if self.may_acknowledge() else "the backup target has been out of reach for longer than lease_s"

    async def inherit(self) -> None:
        """Make this cluster the heir of the one whose books were restored here: somebody else may recover them too.

        Raises NotCommitted if that one may be alive, or the target does not answer; Rejected if there is another heir;
        OutcomeUnknown until the lease of that one has ended: call it again.
        """
        own, origin_id = self._raft.founding_id, self._machine.epoch.origin_id
        try:
            heir, lease_s = await self._lane.run(partial(self._claim, origin_id, own))
        except StorageError as error:
            raise NotCommitted(
                f"only the target of the backup says whether another cluster goes on with these books: {error}. If it "
                "is lost, write another one into the cluster file, and restart the nodes"
            ) from error
        if not heir:
            raise NotCommitted(
                "the cluster that these books come from has backed up something in the last seconds. If it is stopped, "
                "ask again. If it is to go on, and these books are a trial, remove [backup] from their cluster file"
            )
        if heir != own:
            raise Rejected(
                f"another cluster, founding {heir:x}, goes on with these books already: opened here too, there would "
                "be two ledgers. If that one is gone for good, restore its backup; if you want these books all the "
                "same, write another target into the cluster file, and restart the nodes"
            )
        self._claimed_s = self._claimed_s or self._now_s()
        if (left_s := self._claimed_s + lease_s - self._now_s()) > 0:
            raise OutcomeUnknown(
                "the cluster that these books come from was told to close its own. If it is cut off, it may take "
                f"payments for another {left_s:.0f} s (lease_s): open these books then"
            )

    def _claim(self, origin_id: int, own: int) -> tuple[int, float]:
        """The heir of that founding, this cluster if there was none, 0 if that founding may be alive; and the longest
        lease of its leaders.
        """
        store = self._outside.open_store(self._config.target)
        succession = Succession(store, self._cluster_id, origin_id)
        if not succession.heir():
            blocks = Backups(store).blocks(self._cluster_id, origin_id)
            if any(0 <= self._outside.clock_ns() - block.time_ns < _ALIVE_NS for block in blocks):
                return 0, 0.0
            succession.claim(own)
        return succession.heir(), succession.lease_s()

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            with suppress(asyncio.CancelledError):
                await self._task
        self._lane.leave()

    async def _run(self) -> None:
        try:
            while True:
                if self._leads():
                    await self._check()
                # A new leader looks at once: with a lease, payments wait for that.
                await rest(
                    min(_INTERVAL_S, self._lease_s / _LOOKS), lambda: self._leads() and self._term != self._raft.term
                )
        except Exception as error:
            # A bug of ours. Without knowing whether there is an heir, this node acknowledges nothing.
            self._until_s = 0.0
            logger.error("this node does not know any more whether another cluster has taken over", exc_info=error)

    def _leads(self) -> bool:
        return self._raft.role == "leader" and self._machine.epoch.is_open

    async def _check(self) -> None:
        started_s, self._term = self._now_s(), self._raft.term
        try:
            heir = await self._lane.run(self._look)
        except CorruptionError as error:
            log_line(logger, logging.ERROR, "another cluster goes on with the books", error=str(error))
            self._until_s = 0.0
            return
        except StorageError:
            # `status` tells what is wrong, because the backup stands still too.
            if not self.may_acknowledge():
                self._raft.cannot_serve("the target of the backup is out of reach")
            return
        if heir:
            log_line(logger, logging.WARNING, "another cluster goes on with the books", founding=f"{heir:x}")
            self._until_s = 0.0
            self._end(heir)
        else:
            self._until_s = started_s + self._lease_s

    def _look(self) -> int:
        if self._succession is None:
            store = self._outside.open_store(self._config.target)
            found = Succession(store, self._cluster_id, self._raft.founding_id)
            if self._config.lease_s:
                found.promise(self._config.lease_s)
            self._succession = found
        return self._succession.heir()
