"""What became of the calls of a bench: counts and latencies by slice of time, in little memory.

What a bench has measured, as it is written to a file. Field names are part of its format: add new ones only.
"""

from collections import Counter
from typing import Final

from msgspec import Struct

from raftpay.lab.charts.histogram import Latencies, merged, percentile_ms, step_of
from raftpay.lab.charts.timeline import ChartMark, bucket_for
from raftpay.lab.drills.load import CallSchedule

# As many as a picture can show.
_SLICES_MAX: Final = 240


class TimeSlice(Struct):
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


class CallRecorder:
    """What became of the calls that a schedule let begin after the warm-up.

    slices: the first begins with the measurement. errors: answers other than yes, by name.
    unanswered: calls given up at the end, or never sent; their latency is how long they had waited.
    wrong_results: in a load with a shape, those that a correct ledger does not give; it has its refusals by design.
    done_in_all: with those of the warm-up.
    """

    def __init__(self, schedule: CallSchedule) -> None:
        self._clock = schedule.clock
        self._begin_s = self._last_s = schedule.begin_s
        self.slice_s = bucket_for(schedule.end_s - schedule.begin_s, buckets_max=_SLICES_MAX)
        self.slices: list[TimeSlice] = []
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
                self.slices.append(TimeSlice(0, {}))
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


FORMAT_VERSION: Final = 1


class NodeUse(Struct, frozen=True):
    """What a node has used during a load, warm-up included. For the fields see UsageInfo."""

    name: str
    is_leader: bool
    processor_s: float
    sent_bytes: int
    written_bytes: int


class LoadResult(Struct, frozen=True, kw_only=True):
    """One load. done: transfers made, accounts read or wallet requests; done_in_all: with the warm-up, as `nodes`.

    load, title, payers, batch: as in Load. wanted_per_s: the rate that was asked for, or None.
    errors, wrong_results, unanswered: as in Record.
    nodes: those that ran all the time and say what they use.
    client_processor_s: of the bench itself, without the warm-up's preparations. leaders: changes of leadership.
    slice_s, slices: what was answered when, from the end of the warm-up.
    """

    load: str
    title: str
    payers: int
    batch: int
    wanted_per_s: float | None
    began_at: str
    seconds: float
    done: int
    done_in_all: int
    done_per_s: float
    latency_ms: Percentiles
    errors: dict[str, int]
    unanswered: int
    nodes: list[NodeUse]
    client_processor_s: float
    leaders: list[ChartMark]
    slice_s: float
    slices: list[TimeSlice]
    wrong_results: dict[str, int] = {}


class BenchResult(Struct, frozen=True, kw_only=True):
    """A whole bench. members: how many nodes the cluster has. left: transfers that it has added to the books.

    is_settled: the balances are back at zero; if not, the next bench does that. is_stopped: it was interrupted.
    """

    cluster_id: str
    version: str
    members: int
    accounts: int
    runs: list[LoadResult]
    left: int
    is_settled: bool
    is_stopped: bool
    format_version: int = FORMAT_VERSION
