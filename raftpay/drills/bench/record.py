"""When calls begin, and what became of them.

A latency counts from when the call was to begin. Without a rate that is when it did: each payer calls again once it has
its answer, so a pause of the cluster delays one call of each payer. With a rate the calls are planned beforehand, and
those that a pause holds up count from their planned time, whether they could be sent by then or not.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from raftpay.drills.picture.latencies import Latencies, merged, percentile_ms, step_of
from raftpay.drills.picture.timeline import bucket_for

WARM_UP_S: Final = 0.5
# As many as a picture can show.
_SLICES_MAX: Final = 240


class Slice(Struct):
    """What was answered within a slice of time. done: transfers made, or accounts read."""

    done: int = 0
    latencies: Latencies = {}

    def note(self, latency_s: float, done: int) -> None:
        step = step_of(latency_s)
        self.done += done
        self.latencies[step] = self.latencies.get(step, 0) + 1


class Percentiles(Struct, frozen=True):
    """Of the latencies of all calls, in milliseconds, to a hundredth; None if there was no call."""

    p50: float | None
    p90: float | None
    p99: float | None
    p999: float | None
    max: float | None


class Schedule:
    """When the calls of all payers begin: after a warm-up, for so many seconds.

    calls_per_s: of all payers together; None if each calls again as soon as it has its answer. clock: in seconds.
    """

    def __init__(
        self, seconds: float, calls_per_s: float | None = None, *, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self.clock = clock
        self._next_s = clock()
        self._interval_s = None if calls_per_s is None else 1 / calls_per_s
        self.begin_s = self._next_s + WARM_UP_S
        self.end_s = self.begin_s + seconds

    def is_over(self) -> bool:
        return self.clock() >= self.end_s

    def stop(self) -> None:
        self.end_s = min(self.end_s, self.clock())

    async def turn(self) -> float | None:
        """Wait for the next call's turn. Returns when it was to begin, or None if there are no more."""
        now_s = self.clock()
        if now_s >= self.end_s:
            return None
        if self._interval_s is None:
            return now_s
        planned_s = self._next_s
        if planned_s >= self.end_s:
            return None
        self._next_s += self._interval_s
        if planned_s > now_s:
            await asyncio.sleep(planned_s - now_s)
        return planned_s if planned_s < self.end_s else None

    def missed(self) -> list[float]:
        """The planned times of calls that could not be sent before the end."""
        missed = []
        while self._interval_s is not None and self._next_s < self.end_s:
            missed.append(self._next_s)
            self._next_s += self._interval_s
        return missed


class Record:
    """What became of the calls that a schedule let begin after the warm-up.

    slices: the first begins with the measurement. errors: answers other than yes, by name.
    unanswered: calls given up at the end, or never sent; their latency is how long they had waited.
    wrong_results: in a load with a shape, those that a correct ledger does not give; it has its refusals by design.
    done_in_all: with those of the warm-up.
    """

    def __init__(self, schedule: Schedule) -> None:
        self._clock = schedule.clock
        self._begin_s = self._last_s = schedule.begin_s
        self.slice_s = bucket_for(schedule.end_s - schedule.begin_s, buckets_max=_SLICES_MAX)
        self.slices: list[Slice] = []
        self.errors: Counter[str] = Counter()
        self.wrong_results: Counter[str] = Counter()
        self.unanswered = 0
        self.done_in_all = 0

    def note(self, began_s: float, done: int) -> None:
        """A call has ended now."""
        self.done_in_all += done
        if began_s >= self._begin_s:
            self._last_s = self._clock()
            number = int((self._last_s - self._begin_s) / self.slice_s)
            while len(self.slices) <= number:
                self.slices.append(Slice(0, {}))
            self.slices[number].note(self._last_s - began_s, done)

    def give_up(self, began_s: float) -> None:
        self.unanswered += began_s >= self._begin_s
        self.note(began_s, 0)

    @property
    def now_s(self) -> float:
        """Since the end of the warm-up."""
        return self._clock() - self._begin_s

    @property
    def seconds(self) -> float:
        """Until the last answer."""
        return self._last_s - self._begin_s

    @property
    def done(self) -> int:
        return sum(part.done for part in self.slices)

    @property
    def rate(self) -> float:
        """Transfers, or accounts read, per second."""
        return self.done / self.seconds if self.done else 0.0

    @property
    def latency_ms(self) -> Percentiles:
        latencies = merged(part.latencies for part in self.slices)
        return Percentiles(*(percentile_ms(latencies, share) for share in (0.5, 0.9, 0.99, 0.999, 1.0)))
