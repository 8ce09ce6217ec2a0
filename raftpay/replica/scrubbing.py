"""Scrubbing: a slow, endlessly repeated pass over everything that the node relies on and seldom reads, to find
corruption while it can still be repaired.

The event loop decides what to read and judges the result; `Background` reads, slowly. Anything that seems corrupt is
first read again as its owner knows it by then: a file that was compacted away or truncated is not damage.
scrub_items.py lists what is read and how it is repaired.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from raftpay.config import ScrubConfig
from raftpay.errors import CorruptionError, StorageError
from raftpay.log import log_line
from raftpay.operations import ScrubInfo
from raftpay.replica.scrub_items import PendingRepair, ScrubItem, ScrubParts, items_named, items_of
from raftpay.storage.background import pause
from raftpay.storage.disk import Disk
from raftpay.storage.records import without_advice

logger = logging.getLogger("raftpay.node")

# A start has enough to read already.
_FIRST_S: Final = 60.0
_BETWEEN_S: Final = 1.0


class Scrubber:
    """Scrubs one node's disk. report: what it has found, except `damaged`. clock_ns: the wall clock."""

    def __init__(self, config: ScrubConfig, parts: ScrubParts, clock_ns: Callable[[], int]) -> None:
        self._config, self._parts, self._raft, self._clock_ns = config, parts, parts.raft, clock_ns
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        # Two repairs of one file would write the same temporary file.
        self._looking = asyncio.Lock()
        # Damage not repaired yet, by name.
        self._left: dict[str, PendingRepair] = {}
        self.report = ScrubInfo()

    @property
    def _disk(self) -> Disk:
        return self._parts.disk

    @property
    def damaged(self) -> list[str]:
        """Damage not repaired yet: name and reason."""
        self._settle()
        return [f"{name}: {later.why}" for name, later in self._left.items()]

    def start(self) -> None:
        """Start, unless the rate is 0."""
        if self._config.rate_bytes_max:
            self._task = self._loop.create_task(self._run(), name="scrub")

    def stop(self) -> None:
        """Stop at once. The next life reads everything again."""
        if self._task is not None:
            self._task.cancel()

    async def check_now(self, name: str) -> None:
        """Check a file at once, and repair it: somebody has found it damaged. What stops the node in a pass does here
        too.
        """
        try:
            async with self._looking:
                for item in items_named(self._parts, name):
                    await self._look_at(item)
        except StorageError as error:
            self._raft.fail(error)

    async def _run(self) -> None:
        try:
            await pause(min(_FIRST_S, self._config.interval_s))
            while True:
                begun = self._loop.time()
                await self._pass()
                rest = self._config.interval_s - (self._loop.time() - begun)
                await pause(max(rest, min(_BETWEEN_S, self._config.interval_s)))
        except Exception as error:  # noqa: BLE001  the task's outermost frame: a node that cannot mend itself stops
            self._raft.fail(error)

    async def _pass(self) -> None:
        background, report = self._parts.background, self.report
        begun, found = background.read_bytes, report.found
        for item in items_of(self._parts):
            async with self._looking:
                await self._look_at(item)
            self._settle()
        report.passes += 1
        report.last_pass_bytes = background.read_bytes - begun
        report.last_pass_ended = self._clock_ns()
        log_line(
            logger,
            logging.INFO,
            "scrub: pass complete",
            bytes=report.last_pass_bytes,
            damaged=report.found - found,
            not_repaired=len(self._left),
        )

    async def _look_at(self, item: ScrubItem) -> None:
        if not item.is_current() or await self._read(item) is None:
            self._is_right(item)
            return
        # Compacted or truncated while it was read? Read it again as it is now.
        error = await self._read(item) if item.is_current() else None
        if error is None or not item.is_current():
            self._is_right(item)
            return
        if not isinstance(error, CorruptionError) and self._disk.exists(item.name):
            log_line(logger, logging.WARNING, "scrub: skipped, will retry in the next pass", error=str(error))
            return
        if item.name not in self._left:
            self._note_found(item.name)
        log_line(logger, logging.ERROR, "scrub: damaged", file=item.name, error=without_advice(error))
        later = await item.repair(error)
        if later is None and item.is_current() and (error := await self._read(item)) is not None:
            later = PendingRepair(f"it was repaired, and is corrupt again: {without_advice(error)}")
        if later is None:
            self._left.pop(item.name, None)
            self._note_repaired(item.name)
        else:
            self._left[item.name] = later
            log_line(logger, logging.ERROR, "scrub: not repaired yet", file=item.name, why=later.why)

    def _is_right(self, item: ScrubItem) -> None:
        """Something damaged is intact again, or has been removed like any old file."""
        if self._left.pop(item.name, None) is not None:
            self._note_repaired(item.name)

    def _settle(self) -> None:
        for name in [name for name, later in self._left.items() if later.is_over()]:
            del self._left[name]
            self._note_repaired(name)

    def note_repaired_in_use(self, name: str) -> None:
        """A query or an entry met the damage before a scrub did, and had it repaired."""
        self.report.found += 1
        self.report.repaired += 1
        log_line(logger, logging.WARNING, "found damaged during a query, and rebuilt", file=name)

    def _note_found(self, _name: str) -> None:
        self.report.found += 1

    def _note_repaired(self, name: str) -> None:
        self.report.repaired += 1
        log_line(logger, logging.WARNING, "scrub: repaired", file=name)

    async def _read(self, item: ScrubItem) -> StorageError | None:
        """Read an item to its end at the limited rate. Returns what was wrong with it."""
        return await self._parts.background.read(item.read(self._parts.background.open))
