"""Runs the Raft engine for `RaftNode`: on network events, on a timer, and after each fsync.

Everything runs on one asyncio loop, except fsync, which has its own thread. A fatal engine error completes the
`failure` future, and after that the engine is never called again.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

from raftpay.errors import LeadershipLostError, RaftError, StorageError, WireError
from raftpay.futures import resolve
from raftpay.raft.engine import FOLLOWER, Engine
from raftpay.storage.journal import Journal, SyncJob

logger = logging.getLogger("raftpay.raft")


class FsyncRunner(Protocol):
    """Runs the journal's fsyncs off the event loop. `SyncThread` and the simulator implement this."""

    def submit(self, job: SyncJob) -> None: ...

    def stop(self) -> None: ...


FsyncRunnerFactory = Callable[[asyncio.AbstractEventLoop, Callable[[SyncJob, StorageError | None], None]], FsyncRunner]


class Driver:
    """Schedules the engine's work and the journal's fsyncs on the event loop.

    `on_tick` is called after each engine tick, and `on_fsync` with the duration of each fsync in seconds.
    """

    def __init__(
        self, engine: Engine, journal: Journal, on_tick: Callable[[], None], on_fsync: Callable[[float], None]
    ) -> None:
        self._engine = engine
        self._journal = journal
        self._on_tick = on_tick
        self._on_fsync = on_fsync
        self._now = engine.now
        self._sync_begun_s = 0.0
        self._ticked_s = self._now()
        self._loop = asyncio.get_running_loop()
        # This future completes with the error when the engine has stopped itself.
        self.failure: asyncio.Future[Exception] = self._loop.create_future()
        self._syncs: FsyncRunner | None = None
        self._is_syncing = False
        # True when an fsync has just started. A follower then delays applying entries, so the fsync finishes sooner.
        self._is_acknowledging = False
        self._is_step_due = False
        self._timer: asyncio.TimerHandle | None = None
        # This event wakes the callers of `until` each time the engine has run. It stays set once the driver stops.
        self._stepped = asyncio.Event()
        self._waiters = 0

    def start(self, syncs: FsyncRunnerFactory) -> None:
        self._syncs = syncs(self._loop, self._sync_done)
        self._tick()

    def stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    async def stop(self) -> None:
        """Wait for the running fsync to finish, then wake all callers of `until`."""
        if self._syncs is not None:
            await asyncio.to_thread(self._syncs.stop)
        self._stepped.set()

    def call(self, call: Callable[..., None], *args: object) -> None:
        """Call an engine method, and schedule `_step` if the engine has work left. A fatal error stops the node."""
        if self.failure.done():
            return
        try:
            call(*args)
        except WireError:
            raise  # A bad message is not fatal. The transport catches this error and closes the connection.
        except Exception as error:  # noqa: BLE001  Stop the node, since asyncio would swallow an OSError.
            self.fail(error)
            return
        if self._is_step_due:
            return
        journal = self._journal
        engine = self._engine
        needs_sync = not self._is_syncing and journal.synced_index < journal.last_index
        if needs_sync or self._waiters or engine.reads.is_waiting or engine.is_behind:
            self._step_soon()

    def _step_soon(self) -> None:
        if not self._is_step_due:
            self._is_step_due = True
            self._loop.call_soon(self._step)

    def _tick(self) -> None:
        self._timer = self._loop.call_later(self._engine.options.heartbeat_s / 4, self._tick)
        # The event loop reads its sockets between any two ticks, but it may have been blocked since.
        self._engine.elections.read_until_s = self._ticked_s
        self._ticked_s = self._now()
        self._step(is_timer=True)

    def _step(self, *, is_timer: bool = False) -> None:
        """Start an fsync of new entries, let the engine do what is due, and wake the callers of `until`."""
        self._is_step_due = False
        if self.failure.done():
            return
        try:
            self.sync()
            if is_timer:
                self._engine.tick()
                self._on_tick()
                # Each fsync saves the commit index. So only the last commit before a pause needs one of its own.
                self.sync(saves_commit=self._ticked_s - self._sync_begun_s > self._engine.options.heartbeat_s)
            elif self._is_acknowledging and self._engine.state.role == FOLLOWER:
                # Do not apply entries now. That would hold the GIL, delay the fsync thread, and so delay our reply to
                # the leader. `_step` runs again when the fsync ends.
                self._is_acknowledging = False
                return
            else:
                self._engine.advance()
        except Exception as error:  # noqa: BLE001  Any error in the engine stops the node.
            self.fail(error)
            return
        if self._waiters:
            self._stepped.set()
            self._stepped.clear()
        if self._engine.is_behind:
            # Apply the remaining entries in the next loop iteration, so that messages are handled in between.
            self._step_soon()

    def sync(self, *, saves_commit: bool = False) -> None:
        """Start an fsync of the new entries. If an fsync is running, the next one starts when it ends."""
        if self._is_syncing or self._syncs is None:
            return
        job = self._journal.begin_sync(saves_commit=saves_commit)
        if job is not None:
            self._is_syncing = self._is_acknowledging = True
            self._sync_begun_s = self._now()
            self._syncs.submit(job)

    @property
    def syncing_s(self) -> float:
        """Return how long the running fsync has taken so far, or 0 if none is running."""
        return self._now() - self._sync_begun_s if self._is_syncing else 0.0

    def _sync_done(self, job: SyncJob, error: StorageError | None) -> None:
        self._is_syncing = False
        if error is None:
            self.call(self._synced, job)
        elif not self.failure.done():
            self.fail(error)

    def _synced(self, job: SyncJob) -> None:
        if self._journal.complete_sync(job) < self._journal.last_index:
            self.sync()
        self._is_acknowledging = False
        self._engine.synced()
        self._on_fsync(job.took_s)

    async def until(self, is_met: Callable[[], bool]) -> None:
        """Wait until `is_met` returns True. Raises LeadershipLostError if this node stops first."""
        while not is_met():
            if self._stepped.is_set():
                raise LeadershipLostError("this node has stopped")
            self._waiters += 1
            try:
                await self._stepped.wait()
            finally:
                self._waiters -= 1

    def fail(self, error: Exception) -> None:
        """Stop the engine permanently because of a fatal error. It sends and acknowledges nothing afterwards."""
        logger.critical("raft stops error=%s", error, exc_info=not isinstance(error, RaftError | StorageError))
        resolve(self.failure, error)
        self._engine.applier.abandon()
        self._stepped.set()
