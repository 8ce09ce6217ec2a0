"""Runs the disk jobs of queries and commands (ledger/slices.py) in threads, off the event loop."""

import asyncio
from collections.abc import Callable

from raftpay.errors import DamagedFileError, StorageError
from raftpay.ledger.slices import DiskJob, HistoryWait, ReadWait
from raftpay.replica.history_fetcher import HistoryFetcher
from raftpay.storage.background import StepRunnerFactory


class JobRunner:
    """Has one thread that waits for pages, and one for all other jobs.

    One thread can serve all waits, because the disk already works on their pages, in about the same order. A wait for
    missing history takes no thread, and is passed to `fetcher`. `on_damaged` gets the name of each file that a read
    finds damaged.
    """

    def __init__(self, steps: StepRunnerFactory, fetcher: HistoryFetcher, on_damaged: Callable[[str], None]) -> None:
        loop = asyncio.get_running_loop()
        self._waiter = steps(loop)
        self._worker = steps(loop)
        self._fetcher = fetcher
        self._on_damaged = on_damaged
        self.count = 0

    def run(self, job: DiskJob, then: Callable[[], None]) -> None:
        """Run the job in a thread, set `job.error` if it fails, and then call `then` on the event loop."""

        def done(error: StorageError | None) -> None:
            job.error = error
            if isinstance(error, DamagedFileError):
                self._on_damaged(error.name)
            then()

        self.count += 1
        if isinstance(job, HistoryWait):
            self._fetcher.wait(job, then)
        elif isinstance(job, ReadWait):
            self._waiter.submit(job.steps, done)
        else:
            self._worker.submit(job.steps, done)

    async def stop(self) -> None:
        await asyncio.to_thread(self._waiter.stop)
        await asyncio.to_thread(self._worker.stop)
