"""Runs the disk jobs of queries and commands in threads, off the event loop.

The ledger's reads are generators. Where one would block on the disk, it yields a `DiskJob` (ledger/slices.py), and is
resumed when the job is done. Two kinds of job are special:
- A `ReadWait` only waits for pages that the disk has already been asked for.
- A `HistoryWait` waits for a segment of history that this node has yet to fetch.
"""

import asyncio
from collections.abc import Callable

from raftpay.core.ledger.slices import DiskJob, HistoryWait, ReadWait
from raftpay.core.replica.history_fetcher import HistoryFetcher
from raftpay.core.storage.background import StepRunnerFactory
from raftpay.errors import DamagedFileError, StorageError


class JobRunner:
    """Runs each `ReadWait` in one thread, and all other jobs in another. `steps` creates these threads.

    One thread can serve all waits, because the disk already works on their pages, in about the same order. A
    `HistoryWait` takes no thread, and is passed to `fetcher`. `on_damaged` gets the name of each file that a read finds
    damaged.
    """

    def __init__(self, steps: StepRunnerFactory, fetcher: HistoryFetcher, on_damaged: Callable[[str], None]) -> None:
        loop = asyncio.get_running_loop()
        self._page_wait_thread = steps(loop)
        self._job_thread = steps(loop)
        self._fetcher = fetcher
        self._on_damaged = on_damaged
        self.count = 0  # The number of jobs so far, which the simulator reads.

    def start_threads(self) -> None:
        """Start both threads before their first jobs. A thread's stack takes 8 MiB of what an rlimit allows."""
        for thread in (self._page_wait_thread, self._job_thread):
            thread.submit(iter(()), lambda _: None)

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
            self._page_wait_thread.submit(job.steps, done)
        else:
            self._job_thread.submit(job.steps, done)

    async def stop(self) -> None:
        await asyncio.to_thread(self._page_wait_thread.stop)
        await asyncio.to_thread(self._job_thread.stop)
