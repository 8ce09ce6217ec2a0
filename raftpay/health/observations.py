"""What is known of each node, and of the cluster at one moment: the input of every rule."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from statistics import median_low
from typing import Final

from raftpay.indicators import SAMPLES_MAX, Sample, Samples
from raftpay.protocol import NodeStatus

# A node whose newest sample is older than this was not running, or was held up.
FRESH_S: Final = 3.0
_time_of: Final = attrgetter("time_s")


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedNode:
    """A member of the cluster.

    status: None if it did not answer. refusal: why, if something answered but would not tell; else "".
    silent_since_s: when the observer first had no answer; None while it has one.
    samples: the oldest first; none from a node of an older release. shift_s: from their times to the observer's clock.
    machine: as in Samples.
    """

    name: str
    address: str = ""
    zone: str = ""
    is_voter: bool = True
    is_spare: bool = False
    status: NodeStatus | None = None
    refusal: str = ""
    silent_since_s: float | None = None
    samples: Sequence[Sample] = ()
    shift_s: float = 0.0
    machine: str = ""

    def with_status(self, status: NodeStatus | None, refusal: str, now_s: float) -> "ObservedNode":
        since_s = self.silent_since_s or now_s if status is None else None
        return replace(self, status=status, refusal=refusal, silent_since_s=since_s)

    def after_s(self, status: NodeStatus) -> float:
        """From when on samples are missing. All are if the node has restarted, because their times may have moved."""
        known = self.status
        is_same = known is not None and known.pid == status.pid and known.uptime_s <= status.uptime_s
        return self.samples[-1].time_s if is_same and self.samples else 0.0

    def with_samples(self, new: Samples, now_s: float, *, is_all: bool = True) -> "ObservedNode":
        """After the node has sent these, at now_s of the observer's clock."""
        samples = new.samples if is_all else [*self.samples, *new.samples][-SAMPLES_MAX:]
        return replace(self, samples=samples, shift_s=now_s - new.now_s, machine=new.machine)

    def between(self, first_s: float, last_s: float) -> Sequence[Sample]:
        """The samples that ended after first_s and up to last_s of the observer's clock."""
        first, last = (bisect_right(self.samples, at_s - self.shift_s, key=_time_of) for at_s in (first_s, last_s))
        return self.samples[first:last]

    def time_of(self, sample: Sample) -> float:
        return sample.time_s + self.shift_s


@dataclass(frozen=True, slots=True)
class ClusterMoment:
    """The cluster at time_s. is_present: the statuses are of this moment; of the past, only the samples tell."""

    nodes: Sequence[ObservedNode]
    time_s: float
    is_present: bool = False

    def recent(self, node: ObservedNode, seconds: float) -> Sequence[Sample]:
        return node.between(self.time_s - seconds, self.time_s)

    def past(self, node: ObservedNode, before_s: float | None = None) -> Sequence[Sample]:
        return node.between(0, self.time_s if before_s is None else before_s)

    def latest(self, node: ObservedNode) -> Sample | None:
        recent = self.recent(node, FRESH_S)
        return recent[-1] if recent else None

    def status(self, node: ObservedNode) -> NodeStatus | None:
        return node.status if self.is_present else None

    def is_up(self, node: ObservedNode) -> bool:
        return node.status is not None if self.is_present else self.latest(node) is not None

    def others(self, node: ObservedNode) -> list[ObservedNode]:
        return [other for other in self.nodes if other is not node]

    @property
    def leader(self) -> ObservedNode | None:
        """The node that leads in the highest term. An isolated one, which may still believe so, does not count."""
        terms = {}
        for number, node in enumerate(self.nodes):
            if (status := self.status(node)) is not None and status.leads:
                terms[status.term] = number
            elif not self.is_present and (sample := self.latest(node)) is not None and sample.is_leader:
                terms[sample.term] = number
        return self.nodes[terms[max(terms)]] if terms else None

    def since(self, node: ObservedNode, holds: Callable[[Sample], object]) -> float | None:
        """When the run of samples began for which this holds up to now; None if it does not hold for the last one."""
        since_s = None
        for sample in reversed(self.past(node)):
            if not holds(sample):
                break
            since_s = node.time_of(sample) - sample.span_s
        return since_s


def typical(values: Iterable[float | None]) -> float | None:
    """The median of the known values; of two in the middle, the lower."""
    known = [value for value in values if value is not None]
    return median_low(known) if known else None
