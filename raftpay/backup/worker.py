"""Runs a node's background tasks for backup and failover, so that a slow object store never blocks the event loop."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import suppress
from typing import Final, TypeVar

from raftpay.errors import ConfigError, DamagedFileError, StorageError
from raftpay.log import log_line
from raftpay.replica.replica import Replica
from raftpay.storage.background import BackgroundWorker, StepRunnerFactory, call_unguarded, pause

logger = logging.getLogger("raftpay.node")

_STEP_S: Final = 0.05
# `lasting_problem` reports a failure only after this many seconds, so that a brief outage of the store is ignored.
_LASTING_S: Final = 5.0

T = TypeVar("T")


async def sleep_unless(seconds: float, is_awaited: Callable[[], bool]) -> None:
    """Sleep for `seconds`, but return early once `is_awaited()` is true."""
    loop = asyncio.get_running_loop()
    end_s = loop.time() + seconds
    while True:
        await pause(min(seconds, _STEP_S))
        if loop.time() >= end_s or is_awaited():
            return


class StoreWorker:
    """Runs one background job of a node, with an asyncio task and a thread for blocking calls to the object store."""

    def __init__(self, replica: Replica, threads: StepRunnerFactory) -> None:
        self._replica, self._thread = replica, threads(asyncio.get_running_loop())
        self._background = BackgroundWorker(replica.disk, self._thread, 0, call_unguarded)
        self._tasks: list[asyncio.Task[None]] = []
        # The reason why the job's last round failed, or "" if it succeeded.
        self.problem = ""
        # True once a bug has ended the job.
        self.is_broken = False
        self._now_s, self._failed_s = asyncio.get_running_loop().time, 0.0

    @property
    def lasting_problem(self) -> str:
        return self.problem if self._now_s() - self._failed_s > _LASTING_S else ""

    async def run(self, work: Callable[[], T]) -> T:
        """Run `work` on this worker's thread and return its result. Raises StorageError."""
        results: list[T] = []

        def steps() -> Iterator[None]:
            try:
                results.append(work())
            except ConfigError as error:
                raise StorageError(str(error)) from error
            yield

        error = await self._background.finish(steps())
        if error is not None:
            raise error
        return results[0]

    def begin(self, duty: Coroutine[None, None, None]) -> None:
        self._tasks.append(asyncio.create_task(duty))

    async def repeat(
        self, what: str, one_round: Callable[[], Awaitable[None]], wait: Callable[[], Awaitable[None]]
    ) -> None:
        """Call `one_round` and `wait` in turn, forever. `what` is the message to log when the rounds begin to fail."""
        try:
            while True:
                try:
                    await one_round()
                    self.problem = ""
                except StorageError as error:
                    if not self.problem:
                        self._failed_s = self._now_s()
                        log_line(logger, logging.WARNING, what, error=str(error))
                    self.problem = str(error)
                    if isinstance(error, DamagedFileError):
                        # Have the damaged local file checked now, because the next regular scrub may be weeks away.
                        await self._replica.scrubber.check_now(error.name)
                await wait()
        except Exception as error:
            # Any other exception is a bug. It ends only this job, and `raftpay status` shows it.
            self.problem = f"an internal error, {error!r}. Restart this node"
            self.is_broken = True
            logger.error("%s", what, exc_info=error)

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        for task in self._tasks:
            with suppress(asyncio.CancelledError):
                await task
        # The thread is abandoned and not joined, because the node must be able to exit even if the store hangs.
        self._thread.leave()
