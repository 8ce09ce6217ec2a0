"""Refuses a query before it uses memory that the node does not have.

Running out of memory stops a node, and a container's limit does so without an error. All nodes have the same ledger,
so they run short together, and a client's retries would carry the query to each of them.

A query works in steps, each of which loads a limited number of rows. Before each step, the node must have the memory
for that step and for the reply. Free memory is measured and not budgeted, so the test also covers what the query and
all others hold already. A light query is never refused, so balances and small pages are served to the end.
"""

from collections.abc import Callable
from contextlib import closing
from typing import Final

from raftpay.config import KIB, MIB
from raftpay.core.ledger.query.row_finder import ROWS_PER_SLICE
from raftpay.core.ledger.slices import LongWork, Slices
from raftpay.errors import MemoryShortError

# What a row takes at most: as text, as a record, encoded, and in the connection's buffer.
_ROW_BYTES: Final = 64 * KIB
# What a byte of metadata in a reply takes at most in those forms. Python may need four bytes for a character.
_COPIES: Final = 8
# A reply with less metadata than this is not worth a measurement.
_MUCH_BYTES: Final = 64 * KIB
# With less free memory than this, pages of events are read in smaller steps.
_SHORT_BYTES: Final = 128 * MIB
# A measurement reads several files. It is reused for this long at most, assuming that memory is used at this rate.
_REUSE_S_MAX: Final = 0.1
_USE_BYTES_S: Final = 2048 * MIB
# The allocator is asked to give back unused memory at most this often.
_RELEASE_EVERY_S: Final = 1.0


class FreeMemory:
    """Tells whether the node can get more memory. `measure` returns how much, or None if that is unknown.

    `release` gives back what the allocator has kept. Without it, memory that one query has freed could count as used
    forever, and keep out all later ones.
    """

    def __init__(
        self, measure: Callable[[], int | None], release: Callable[[], None], now_s: Callable[[], float]
    ) -> None:
        self._measure = measure
        self._release = release
        self._now_s = now_s
        self.measured_bytes: int | None = None
        self._measured_s: float | None = None
        self._released_s: float | None = None

    def has(self, size_bytes: int) -> bool:
        now_s = self._now_s()
        if self._measured_s is not None:
            age_s = now_s - self._measured_s
            if age_s < _REUSE_S_MAX and self._had(size_bytes + age_s * _USE_BYTES_S):
                return True
        self._measured_s = now_s
        self.measured_bytes = self._measure()
        return self._had(size_bytes)

    def _had(self, size_bytes: float) -> bool:
        return self.measured_bytes is None or self.measured_bytes >= size_bytes

    def try_find(self, size_bytes: int) -> bool:
        """Return whether the node has this much free memory, if need be after releasing what it does not use."""
        if self.has(size_bytes):
            return True
        if self._released_s is not None and self._now_s() - self._released_s < _RELEASE_EVERY_S:
            return False
        self._released_s = self._now_s()
        self._release()
        return self.has(size_bytes)


class QueryMemoryGuard:
    """The `QueryMemory` of one query, which loads up to `row_count` rows. None means that there is no such limit."""

    def __init__(self, free: FreeMemory, row_count: int | None) -> None:
        self._free = free
        self._step_bytes = _ROW_BYTES * (ROWS_PER_SLICE if row_count is None else min(row_count, ROWS_PER_SLICE))
        self._reply_bytes = 0

    @property
    def is_short(self) -> bool:
        return not self._free.has(_SHORT_BYTES)

    def expect_reply(self, size_bytes: int) -> None:
        # A lookup calls this for each record, so test only when the reply has grown by enough.
        if _COPIES * (size_bytes - _MUCH_BYTES) >= self._reply_bytes:
            self._reply_bytes = _COPIES * size_bytes
            self.check()

    def check(self) -> None:
        """Raise MemoryShortError unless the node has the memory for the query's next step and for its reply."""
        needed_bytes = self._step_bytes + self._reply_bytes
        if not self._free.try_find(needed_bytes):
            raise MemoryShortError(
                f"this query needs at least {needed_bytes / MIB:.0f} MiB of free memory, and the node has "
                f"{(self._free.measured_bytes or 0) // MIB}: ask for less at once, or give the nodes more memory"
            )

    def watch[Answer](self, steps: Slices[Answer]) -> Slices[Answer]:
        """Run a query's steps, with a `check` before each but the first."""
        with closing(steps):
            while True:
                try:
                    step = next(steps)
                except StopIteration as end:
                    answer: Answer = end.value
                    return answer
                if isinstance(step, LongWork):
                    self._step_bytes = max(self._step_bytes, step.step_bytes)
                yield step
                self.check()
