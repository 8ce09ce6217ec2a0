"""A node's Prometheus metrics. They follow from the tables in raftpay/indicators.py and health/conditions.py.

An indicator that counts becomes a counter, any other a gauge; the timings of raft/vitals.py become histograms. Labels
name peers, results and error codes, never accounts. `add` is the only part that runs on the event loop.
"""

import threading
import time
from bisect import bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from math import inf
from typing import Final

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from raftpay.health.conditions import evidence_in
from raftpay.indicators import INDICATORS, PEER_INDICATORS, SAMPLES_MAX, IndicatorInfo, Sample
from raftpay.ledger import CreateTransferResult
from raftpay.operations import NodeStatus
from raftpay.raft.vitals import HealthMonitor
from raftpay.service import calls

_EDGES_S: Final = (0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, inf)
HISTOGRAMS: Final = {
    "fsync": "Fsyncs of the journal, and probes of an idle disk",
    "commit": "From reading the oldest write of a command to its reply",
    "loop_delay": "How late the event loop's timers fire",
    "peer_round_trip": "Pings and heartbeats, with the time in both processes",
}

# A metric's name without the prefix, and its one label; "" for none.
Series = tuple[str, str]
# These begin at zero, because rate() misses the step with which a series appears.
_EXPECTED: Final = (
    *(("declined", result.wire_name) for result in CreateTransferResult if not result.is_ok),
    *(("refused", code) for name, code in vars(calls).items() if name.isupper() and isinstance(code, str)),
    *(("refused", f"{calls.INVALID}/{reason}") for reason in ("field", "limit", "cursor", "state")),
)


class Metrics(Collector):
    """info: the labels of raftpay_info."""

    def __init__(self, info: Mapping[str, str]) -> None:
        self._info = info
        self._added: deque[tuple[Sample, dict[Series, list[float]]]] = deque(maxlen=SAMPLES_MAX)
        self._added_s = time.monotonic()
        # The node's latest status, and whether it is ready.
        self.state: tuple[NodeStatus, bool] | None = None
        # Guards all that follows.
        self._lock = threading.Lock()
        self._latest = Sample(time_s=0.0)
        self._totals: Counter[Series] = Counter(dict.fromkeys(_EXPECTED, 0))
        self._buckets: defaultdict[Series, Counter[float]] = defaultdict(Counter)
        self._sums_s: defaultdict[Series, float] = defaultdict(float)
        self._led_term, self._leader_changes = 0, 0
        self._registry = CollectorRegistry()
        self._registry.register(self)

    def add(self, sample: Sample, health: HealthMonitor) -> None:
        """A second has ended."""
        timings = {("fsync", ""): health.fsyncs, ("commit", ""): health.commits, ("loop_delay", ""): health.loop_delays}
        timings |= {("peer_round_trip", peer): health.round_trips[peer] for peer in sample.peers}
        self._added.append((sample, {series: each.last for series, each in timings.items()}))
        self._added_s = time.monotonic()

    def add_up(self) -> None:
        """Count the seconds that were added. Call it regularly, also if nobody scrapes."""
        with self._lock:
            while self._added:
                self._latest, timings = self._added.popleft()
                self._count(self._latest)
                for series, times_s in timings.items():
                    self._sums_s[series] += sum(times_s)
                    self._buckets[series].update({edge: bisect_right(times_s, edge) for edge in _EDGES_S})

    def _count(self, sample: Sample) -> None:
        for name, about, _, values in _values(sample):
            if about.unit == "count":
                self._totals.update({(name, label): value for label, value in values.items()})
        if sample.has_leader and sample.term != self._led_term:
            self._leader_changes += self._led_term > 0
            self._led_term = sample.term

    def render(self) -> bytes:
        """The text that Prometheus scrapes."""
        self.add_up()
        with self._lock:
            return generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        info = GaugeMetricFamily("raftpay_info", "Which node this is", labels=list(self._info))
        info.add_metric(list(self._info.values()), 1)
        yield info
        age_s = time.monotonic() - self._added_s
        yield GaugeMetricFamily("raftpay_sample_age_seconds", "Grows while the event loop hangs", age_s)
        yield CounterMetricFamily("raftpay_leader_changes", "New leaders that this node has seen", self._leader_changes)
        if (state := self.state) is not None:
            yield from status_metrics(state[0], is_ready=state[1])
        for name, about, labels, values in _values(self._latest):
            yield self._indicator(name, about, labels, values)
        for name, meaning in HISTOGRAMS.items():
            yield self._histogram(name, meaning)

    def _indicator(self, name: str, about: IndicatorInfo, labels: Sequence[str], values: Mapping[str, float]) -> Metric:
        ending = {"seconds": "_seconds", "ratio": "_ratio"}.get(about.unit, "")
        kind = CounterMetricFamily if about.unit == "count" else GaugeMetricFamily
        family = kind(f"raftpay_{name.removesuffix('_s')}{ending}", about.meaning, labels=labels)
        if about.unit == "count":
            values = {label: total for (counted, label), total in self._totals.items() if counted == name}
        for label, value in values.items():
            family.add_metric([label], value)
        return family

    def _histogram(self, name: str, meaning: str) -> Metric:
        labels = ["peer"] if name.startswith("peer_") else []
        family = HistogramMetricFamily(f"raftpay_{name}_duration_seconds", meaning, labels=labels)
        for (timed, label), counts in self._buckets.items():
            if timed == name:
                buckets = [("+Inf" if edge == inf else str(edge), counts[edge]) for edge in _EDGES_S]
                family.add_metric([label], buckets, self._sums_s[timed, label])
        return family


def status_metrics(status: NodeStatus, *, is_ready: bool) -> Iterator[Metric]:
    shipping = status.shipping
    for name, meaning, flag in (
        ("is_ready", "Whether /ready succeeds", is_ready),
        ("is_refusing", "Whether this node leads an open ledger and takes no payments", status.refusal),
        ("has_backup", "Whether this node has a backup target", shipping),
        ("backup_is_damaged", "Whether it has found damage there that it cannot repair", shipping and shipping.damage),
    ):
        yield GaugeMetricFamily(f"raftpay_{name}", meaning, bool(flag))
    ledger = GaugeMetricFamily("raftpay_ledger_info", "Which ledger this node keeps", labels=["bootstrap_id"])
    if status.founding_id:
        ledger.add_metric([f"{status.founding_id:x}"], 1)
    behind = GaugeMetricFamily("raftpay_standby_behind_seconds", "Age of a standby's newest entry, on its leader")
    if status.leads and status.following and status.following.time:
        behind.add_metric([], max(0.0, time.time() - status.following.time / 1e9))
    tested = GaugeMetricFamily("raftpay_backup_verified_age_seconds", "Age of the last good restore test, or +Inf")
    if shipping and shipping.verified_ns is not None and status.epoch.is_open:
        tested.add_metric([], max(0.0, time.time() - shipping.verified_ns / 1e9) if shipping.verified_ns else inf)
    conditions = GaugeMetricFamily("raftpay_condition", "Whether this node finds that it holds", labels=["condition"])
    for name, evidence in evidence_in(status).items():
        conditions.add_metric([name], bool(evidence))
    yield from (ledger, behind, tested, conditions)


def _values(sample: Sample) -> Iterator[tuple[str, IndicatorInfo, list[str], dict[str, float]]]:
    """Each indicator with its label's name, if it has one, and its measured values by that label."""
    for name, about in INDICATORS.items():
        value = getattr(sample, name)
        if isinstance(value, dict):
            # Its meaning ends with what it is divided by, such as "by result".
            yield name, about, about.meaning.split()[-1:], value
        else:
            yield name, about, [], {} if value is None else {"": value}
    for name, about in PEER_INDICATORS.items():
        values = {peer: value for peer, link in sample.peers.items() if (value := getattr(link, name)) is not None}
        yield f"peer_{name}", about, ["peer"], values
