"""How a node waits for a store without holding up its event loop."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import suppress
from typing import Final, TypeVar

from raftpay.errors import ConfigError, DamagedFileError, StorageError
from raftpay.log import log_line
from raftpay.replica.replica import Replica
from raftpay.storage.background import BackgroundWorker, StepRunnerFactory, pause

logger = logging.getLogger("raftpay.node")

_STEP_S: Final = 0.05
# A store may fail for a moment.
_LASTING_S: Final = 5.0

T = TypeVar("T")


async def sleep_unless(seconds: float, is_awaited: Callable[[], bool]) -> None:
    """Pause for so long, or until somebody waits for the next round."""
    loop = asyncio.get_running_loop()
    end_s = loop.time() + seconds
    while True:
        await pause(min(seconds, _STEP_S))
        if loop.time() >= end_s or is_awaited():
            return


class StoreWorker:
    """One duty of a node: a task, and a thread that waits for the store. problem: why its last round failed, or ""."""

    def __init__(self, replica: Replica, threads: StepRunnerFactory) -> None:
        self._replica, self._thread = replica, threads(asyncio.get_running_loop())
        self._background = BackgroundWorker(replica.disk, self._thread, 0)
        self._tasks: list[asyncio.Task[None]] = []
        self.problem = ""
        self._now_s, self._failed_s = asyncio.get_running_loop().time, 0.0

    @property
    def lasting_problem(self) -> str:
        return self.problem if self._now_s() - self._failed_s > _LASTING_S else ""

    async def run(self, work: Callable[[], T]) -> T:
        """The result of work that waits for the store. Raises StorageError."""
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
        """Run it until `stop`."""
        self._tasks.append(asyncio.create_task(duty))

    async def repeat(
        self, what: str, one_round: Callable[[], Awaitable[None]], wait: Callable[[], Awaitable[None]]
    ) -> None:
        """Do round after round. what: is logged when they begin to fail."""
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
                        # The backup must not wait for the next scrub, which may be weeks away.
                        await self._replica.scrubber.check_now(error.name)
                await wait()
        except Exception as error:
            # A bug of ours: this duty ends, the node goes on, and `status` says so.
            self.problem = f"an internal error, {error!r}. Restart this node"
            logger.error("%s", what, exc_info=error)

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        for task in self._tasks:
            with suppress(asyncio.CancelledError):
                await task
        # The store may hang for ever, and the node must end all the same.
        self._thread.leave()
