"""Runs the jobs of queries and commands (ledger/slices.py) in a thread, so that no read blocks the event loop."""

import asyncio
from collections.abc import Callable

from raftpay.errors import StorageError
from raftpay.ledger.slices import DiskJob
from raftpay.storage.background import StepRunner


class JobRunner:
    """runner: not that of the background work, behind which a read would wait for a whole segment.

    count: how many have been started.
    """

    def __init__(self, runner: StepRunner) -> None:
        self._runner = runner
        self.count = 0

    def run(self, job: DiskJob, then: Callable[[], None]) -> None:
        """A `RunJob`."""

        def done(error: StorageError | None) -> None:
            job.error = error
            then()

        self.count += 1
        self._runner.submit(job.steps, done)

    async def stop(self) -> None:
        """Return when nothing runs any more."""
        await asyncio.to_thread(self._runner.stop)
