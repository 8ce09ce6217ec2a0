"""The input of every health rule: what has been observed of each node, and a view of the cluster at one moment."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from statistics import median_low
from typing import Final

from raftpay.indicators import SAMPLES_MAX, Sample, Samples
from raftpay.protocol import NodeStatus

# A node whose newest sample is older than this counts as not running.
FRESH_S: Final = 3.0
_time_of: Final = attrgetter("time_s")


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedNode:
    """Everything that the observer knows about one member of the cluster."""

    name: str
    address: str = ""
    zone: str = ""
    is_voter: bool = True
    is_spare: bool = False
    # The status is None if the node did not answer.
    status: NodeStatus | None = None
    # If the node answered with an error instead of its status, this is the error's text.
    refusal: str = ""
    # This is when the node first failed to answer the observer, or None while it answers.
    silent_since_s: float | None = None
    # The samples are sorted oldest first. Nodes of older releases have none.
    samples: Sequence[Sample] = ()
    # Adding this to a sample's time gives the time on the observer's clock.
    shift_s: float = 0.0
    # Nodes that run on the same machine have the same value here.
    machine: str = ""

    def with_status(self, status: NodeStatus | None, refusal: str, now_s: float) -> "ObservedNode":
        since_s = self.silent_since_s or now_s if status is None else None
        return replace(self, status=status, refusal=refusal, silent_since_s=since_s)

    def after_s(self, status: NodeStatus) -> float:
        """Return the time after which samples must be fetched. After a restart that is 0, as their times may have
        moved."""
        known = self.status
        is_same = known is not None and known.pid == status.pid and known.uptime_s <= status.uptime_s
        return self.samples[-1].time_s if is_same and self.samples else 0.0

    def with_samples(self, new: Samples, now_s: float, *, is_all: bool = True) -> "ObservedNode":
        """Return a copy with the `new` samples, which were received at `now_s` on the observer's clock."""
        samples = new.samples if is_all else [*self.samples, *new.samples][-SAMPLES_MAX:]
        return replace(self, samples=samples, shift_s=now_s - new.now_s, machine=new.machine)

    def between(self, first_s: float, last_s: float) -> Sequence[Sample]:
        """Return the samples that ended after `first_s` and up to `last_s`, both on the observer's clock."""
        first, last = (bisect_right(self.samples, at_s - self.shift_s, key=_time_of) for at_s in (first_s, last_s))
        return self.samples[first:last]

    def time_of(self, sample: Sample) -> float:
        return sample.time_s + self.shift_s


@dataclass(frozen=True, slots=True)
class ClusterMoment:
    """A view of the cluster at `time_s`. Statuses are used only if `is_present`; for the past, only samples are."""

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
        """Return the leader of the highest term, or None. A leader that is cut off from the majority does not count."""
        terms = {}
        for number, node in enumerate(self.nodes):
            if (status := self.status(node)) is not None and status.leads:
                terms[status.term] = number
            elif not self.is_present and (sample := self.latest(node)) is not None and sample.is_leader:
                terms[sample.term] = number
        return self.nodes[terms[max(terms)]] if terms else None

    def since(self, node: ObservedNode, holds: Callable[[Sample], object]) -> float | None:
        """Return since when `holds` has been true of every sample of the node, or None if it is false for the
        latest."""
        since_s = None
        for sample in reversed(self.past(node)):
            if not holds(sample):
                break
            since_s = node.time_of(sample) - sample.span_s
        return since_s


def typical(values: Iterable[float | None]) -> float | None:
    """Return the lower median of the values that are not None, or None if there are none."""
    known = [value for value in values if value is not None]
    return median_low(known) if known else None
