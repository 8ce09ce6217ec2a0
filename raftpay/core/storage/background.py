"""Runs a node's long disk work off the event loop.

A piece of work is a generator, and a *step* is the work between two of its yields. Writing history files and snapshots,
and verifying fetched files, run at full speed, one after another. Scrubbing (rereading files to find corruption) runs
in between, in small pieces and at a limited rate.
"""

__lazy_modules__ = ["asyncio"]

import asyncio
import queue
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, Protocol

from raftpay.core.storage.disk import Disk, DiskFile
from raftpay.errors import StorageError, detached

# Low-priority work, such as scrubbing, reads at most this much before it lets other work run.
STEP_BYTES: Final = 256 * 1024
_END = sentinel("_END")

Steps = Iterator[None]
# A callback that runs on the event loop when work has ended. It gets the error that stopped the work, or None.
StepsDone = Callable[[StorageError | None], None]
# A function that calls `done(error)` on behalf of a BackgroundWorker, and handles any exception from that call.
StepsGuard = Callable[[StepsDone, StorageError | None], None]


class StepRunner(Protocol):
    """Runs generators of disk work off the event loop, one after another. `StepThread` is the real implementation."""

    def submit(self, steps: Steps, done: StepsDone) -> None: ...

    def stop(self) -> None:
        """Stop working, and wait until the current step has ended."""
        ...

    def leave(self) -> None:
        """Stop working, without waiting for the current step."""
        ...


type StepRunnerFactory = Callable[[asyncio.AbstractEventLoop], StepRunner]


class BackgroundWorker:
    """Queues all long disk work of one node.

    `rate_bytes_s` limits the speed of `read`, and 0 means no limit. Every completion callback is called through
    `guard`, so that a replica can stop the node if a callback raises.
    """

    def __init__(self, disk: Disk, runner: StepRunner, rate_bytes_s: float, guard: StepsGuard) -> None:
        self._disk = disk
        self._runner = runner
        self.rate_bytes_s = rate_bytes_s
        self._guard = guard
        # The total bytes read from the files that `open` returned.
        self.read_bytes = 0

    def run(self, steps: Steps, done: StepsDone) -> None:
        """Queue the generator `steps` behind all earlier work, and call `done` on the event loop once it has ended."""
        self._runner.submit(steps, lambda error: self._guard(done, error))

    async def finish(self, steps: Steps) -> StorageError | None:
        """Run the generator `steps` in the background, and return the error that stopped it, or None."""
        future: asyncio.Future[StorageError | None] = asyncio.get_running_loop().create_future()
        self.run(steps, lambda error: None if future.done() else future.set_result(error))
        return await future

    def open(self, name: str) -> DiskFile:
        """Open a file for rate-limited work (see `read`). Its reads are counted, and bypass the page cache."""
        return _CountedFile(self, self._disk.open_uncached(name))

    async def read(self, steps: Steps) -> StorageError | None:
        """Run a generator that reads files at a limited rate, and return the error that stopped it, or None.

        The generator must open its files with `self.open`. Other queued work runs between its pieces.
        """
        is_over = False

        def piece() -> Steps:
            """Advance `steps` until it has read another STEP_BYTES, or has ended."""
            nonlocal is_over
            read_bytes_max = self.read_bytes + STEP_BYTES
            while self.read_bytes < read_bytes_max:
                if next(steps, _END) is _END:
                    is_over = True
                    return
                yield

        while True:
            read_bytes_before = self.read_bytes
            error = await self.finish(piece())
            if self.rate_bytes_s:
                await pause((self.read_bytes - read_bytes_before) / self.rate_bytes_s)
            if error is not None or is_over:
                return error

    async def stop(self) -> None:
        await asyncio.to_thread(self._runner.stop)


async def pause(seconds: float) -> None:
    """Sleep like `asyncio.sleep`, which the simulated event loop does not support."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[None] = loop.create_future()
    handle = loop.call_later(seconds, lambda: None if future.done() else future.set_result(None))
    try:
        await future
    finally:
        handle.cancel()


class _CountedFile:
    """Wraps a file, and counts the bytes read from it towards the scrubbing rate limit."""

    def __init__(self, background: BackgroundWorker, file: DiskFile) -> None:
        self._background = background
        self._file = file
        self.name = file.name
        self.size = file.size
        self.close = file.close
        self.begin_flush = file.begin_flush
        self.pwrite = file.pwrite
        self.preallocate = file.preallocate
        self.truncate = file.truncate
        self.fdatasync = file.fdatasync

    def pread(self, size: int, offset: int) -> bytes:
        # Count the bytes before reading, because a failed read takes time too.
        self._background.read_bytes += min(size, max(0, self._file.size() - offset))
        return self._file.pread(size, offset)


class StepThread:
    """Runs generators of disk work in a thread, one after another. The first `submit` starts the thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        # The work that is waiting. None tells the thread to end.
        self._queue: queue.SimpleQueue[tuple[Steps, StepsDone] | None] = queue.SimpleQueue()
        self._is_stopping = False
        self._thread: threading.Thread | None = None

    def submit(self, steps: Steps, done: StepsDone) -> None:
        self._queue.put((steps, done))
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="raftpay steps", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        """Stop the thread at the generator's next yield, and wait for it. A restart cleans up unfinished work."""
        self.leave()
        if self._thread is not None:
            self._thread.join()

    def leave(self) -> None:
        """Tell the thread to stop, but do not wait for it, because its disk operation may hang."""
        self._is_stopping = True
        self._queue.put(None)

    def _run(self) -> None:
        while (submitted := self._queue.get()) is not None:
            steps, done = submitted
            error: StorageError | None = None
            try:
                for _ in steps:
                    if self._is_stopping:
                        return
            except StorageError as failure:
                error = detached(failure)
            except Exception as failure:  # noqa: BLE001  Report any bug to the event loop, which stops the node.
                error = StorageError(f"background work failed: {failure!r}")
                if isinstance(failure, MemoryError):
                    # Some callers survive a StorageError, but this may have left a shared cache or buffer half changed.
                    # A node's handler of unexpected errors stops it.
                    context = {"message": "background work is out of memory", "exception": detached(failure)}
                    with suppress(RuntimeError):
                        self._loop.call_soon_threadsafe(self._loop.call_exception_handler, context)
            # The event loop may be closed already if nobody waited for this thread to stop.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(done, error)
            del submitted, steps, done  # An idle thread must not keep the data of its last work.
