"""Records the latencies and outcomes of a benchmark's calls, and defines the format of its result file.

A run keeps one latency histogram for each short interval, not every call, so a long run needs little memory. The field
names of the Structs are part of the file format: add new fields, but never rename one.

A benchmark runs several *loads* (named workloads, see loads.py). A `CallRecorder` measures one load while it runs.
Afterwards runner.py turns it into a `LoadResult`, and collects those in a `BenchResult`.
"""

from collections import Counter
from typing import Final

from msgspec import Struct

from raftpay_lab.charts.histogram import Latencies, merged, percentile_ms, step_of
from raftpay_lab.charts.timeline import ChartMark, bucket_for
from raftpay_lab.drills.load import CallSchedule

# A run is divided into at most this many time slices, which is as many as the latency chart can show.
_SLICES_MAX: Final = 240


class TimeSlice(Struct):
    """The calls that were answered within one short interval of a benchmark run."""

    # The number of transfers created, or of accounts read.
    done: int = 0
    latencies: Latencies = {}

    def note(self, latency_s: float, done: int) -> None:
        """Count one call, which took `latency_s` and completed `done` transfers or reads."""
        bucket = step_of(latency_s)
        self.done += done
        self.latencies[bucket] = self.latencies.get(bucket, 0) + 1


class Percentiles(Struct, frozen=True):
    """Latency percentiles of all calls in milliseconds, accurate to about 1%. Each is None if there was no call."""

    p50: float | None
    p90: float | None
    p99: float | None
    p999: float | None
    max: float | None


class CallRecorder:
    """Collects the latency and the outcome of each call that starts after the warm-up."""

    def __init__(self, schedule: CallSchedule) -> None:
        self._clock = schedule.clock
        # The end of the warm-up, and the time at which the latest call was recorded.
        self._begin_s = self._last_s = schedule.begin_s
        self.slice_s = bucket_for(schedule.end_s - schedule.begin_s, buckets_max=_SLICES_MAX)
        # Each call is counted in the slice in which its answer arrived. Slice 0 starts when the warm-up ends.
        self.slices: list[TimeSlice] = []
        # Counts failed attempts by the name of their exception, and refused transfers by the name of their result.
        self.errors: Counter[str] = Counter()
        # Counts the results that differ from the expected ones. A refusal that the load provokes is expected.
        self.wrong_results: Counter[str] = Counter()
        # Counts the calls that were still unsent or unanswered when the run ended. Their wait counts as latency.
        self.unanswered = 0
        # Counts the transfers created or accounts read, including those of the warm-up.
        self.done_in_all = 0

    def note(self, began_s: float, done: int) -> None:
        """Record a call that began at `began_s` and ended now. `done` is how many transfers or reads it completed."""
        self.done_in_all += done
        if began_s >= self._begin_s:
            self._last_s = self._clock()
            number = int((self._last_s - self._begin_s) / self.slice_s)
            while len(self.slices) <= number:
                self.slices.append(TimeSlice(0, {}))
            self.slices[number].note(self._last_s - began_s, done)

    def give_up(self, began_s: float) -> None:
        """Record a call that began at `began_s` and will get no answer, with its wait until now as its latency."""
        self.unanswered += began_s >= self._begin_s
        self.note(began_s, 0)

    @property
    def now_s(self) -> float:
        """Return the seconds since the end of the warm-up."""
        return self._clock() - self._begin_s

    @property
    def seconds(self) -> float:
        """Return the seconds from the end of the warm-up to the last answer."""
        return self._last_s - self._begin_s

    @property
    def done(self) -> int:
        return sum(part.done for part in self.slices)

    @property
    def rate(self) -> float:
        """Return the number of transfers created, or accounts read, per second."""
        return self.done / self.seconds if self.done else 0.0

    @property
    def latency_ms(self) -> Percentiles:
        latencies = merged(part.latencies for part in self.slices)
        return Percentiles(*(percentile_ms(latencies, share) for share in (0.5, 0.9, 0.99, 0.999, 1.0)))


FORMAT_VERSION: Final = 1


class NodeUse(Struct, frozen=True):
    """The CPU time, network bytes and disk bytes that one node used during a load, including the warm-up."""

    name: str
    is_leader: bool
    processor_s: float
    sent_bytes: int
    written_bytes: int


class LoadResult(Struct, frozen=True, kw_only=True):
    """The measurements of one load. `Load` and `CallRecorder` document the fields that have no comment here."""

    load: str
    title: str
    payers: int
    batch: int
    # The rate that the user asked for, or None for as fast as possible.
    wanted_per_s: float | None
    # The start time, in ISO 8601 format.
    began_at: str
    seconds: float
    # The number of transfers created, accounts read or wallet requests answered after the warm-up.
    done: int
    done_in_all: int
    done_per_s: float
    latency_ms: Percentiles
    errors: dict[str, int]
    unanswered: int
    # The resource use of each node that ran throughout the load and reports its usage.
    nodes: list[NodeUse]
    # The CPU time that the benchmark's own process used during the load. Batches built in advance are not included.
    client_processor_s: float
    # One mark for each change of leader during the load.
    leaders: list[ChartMark]
    slice_s: float
    slices: list[TimeSlice]
    wrong_results: dict[str, int] = {}


class BenchResult(Struct, frozen=True, kw_only=True):
    """The result of a whole benchmark, with one entry in `runs` for each load."""

    cluster_id: str
    version: str
    # The number of nodes in the cluster, and the number of test accounts between which the loads paid.
    members: int
    accounts: int
    runs: list[LoadResult]
    # The number of transfers that the benchmark has added to the ledger.
    left: int
    # Whether all benchmark balances are back at zero. If they are not, the next benchmark resets them.
    is_settled: bool
    # Whether `Bench.stop` ended the benchmark early.
    is_stopped: bool
    format_version: int = FORMAT_VERSION
