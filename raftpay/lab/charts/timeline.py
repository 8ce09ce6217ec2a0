"""Computes figures from acknowledgements: gaps, rates, percentiles, throughput over time. Pure; reads no clock.

All times are seconds on the client's side, as a customer would have noticed them. The drill collects the
acknowledgements; the plot and the SVG draw the series.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import pairwise
from typing import Final

from msgspec import Struct

# Smaller buckets would show single batches rather than throughput.
BUCKET_MIN_S: Final = 0.05
_BUCKET_STEPS: Final = (1.0, 1.2, 1.5, 2.0, 2.5, 3.0, 4.0, 5.0, 6.0, 8.0)


@dataclass(frozen=True, slots=True)
class Ack:
    """An answered batch. latency_s: from its first sending to the answer, retries included."""

    at_s: float
    payments: int
    latency_s: float


class TimeSpan(Struct, frozen=True):
    """A period of time; its length may be 0."""

    start_s: float
    end_s: float

    @property
    def length_s(self) -> float:
        return self.end_s - self.start_s


class PaymentPace(Struct, frozen=True):
    """How many payments were answered a second, and how long they took; None if there were none."""

    per_s: float
    p50_ms: float | None
    p99_ms: float | None


class MarkKind(StrEnum):
    KILLED = "killed"
    ELECTED = "elected"
    STARTED = "started"
    CAUGHT_UP = "caught_up"
    PAID = "paid"


class ChartMark(Struct, frozen=True):
    """An event at one moment, with its label in the pictures: "n1 killed"."""

    kind: MarkKind
    at_s: float
    label: str


class Band(Struct, frozen=True):
    """Periods of one kind, such as a fault while it lasts."""

    name: str
    spans: list[TimeSpan]


class Series(Struct, frozen=True):
    """Payments acknowledged in each bucket of `bucket_s` seconds; bucket i starts at i * bucket_s."""

    bucket_s: float
    counts: list[int]

    @property
    def rates(self) -> list[float]:
        """Payments per second, bucket by bucket."""
        return [count / self.bucket_s for count in self.counts]

    @property
    def end_s(self) -> float:
        return self.bucket_s * len(self.counts)


def gaps(acks: Sequence[Ack]) -> list[TimeSpan]:
    """The periods between successive acknowledgements, in order; none for fewer than two."""
    times = sorted(ack.at_s for ack in acks)
    return [TimeSpan(before, after) for before, after in pairwise(times)]


def longest_gap(acks: Sequence[Ack]) -> TimeSpan | None:
    """The longest time without an acknowledgement, the first one if there are several; None for fewer than two."""
    return max(gaps(acks), key=lambda gap: gap.length_s, default=None)


def gap_around(acks: Sequence[Ack], span: TimeSpan) -> TimeSpan | None:
    """The longest time without an acknowledgement that overlaps the span. acks: in order; the span may be long past."""
    first = bisect_right(acks, span.start_s, key=lambda ack: ack.at_s)
    end = bisect_left(acks, span.end_s, key=lambda ack: ack.at_s)
    return longest_gap(acks[max(0, first - 1) : end + 1])


def failover_gap(acks: Sequence[Ack], *, killed_s: float, elected_s: float) -> TimeSpan | None:
    """The silence caused by the kill: the longest gap that overlaps the time from the kill to the election.

    Answers of the killed leader may still be in flight when it dies, so the gap need not start before the kill. Without
    earlier acknowledgements it starts at 0. None if nothing was acknowledged afterwards.
    """
    begin = [Ack(0.0, 0, 0.0)] if all(ack.at_s > killed_s for ack in acks) else []
    touching = [gap for gap in gaps([*begin, *acks]) if gap.end_s > killed_s and gap.start_s <= elected_s]
    longest = max(touching, key=lambda gap: gap.length_s, default=None)
    # The old leader's last answers alone are no recovery.
    if longest is None or all(ack.at_s < elected_s for ack in acks):
        return None
    return longest


def rate(acks: Sequence[Ack], span: TimeSpan) -> float | None:
    """Payments acknowledged per second after the start of the span up to its end; None for an empty span."""
    if span.length_s <= 0:
        return None
    return sum(ack.payments for ack in acks if span.start_s < ack.at_s <= span.end_s) / span.length_s


def percentile(values: Sequence[float], share: float) -> float | None:
    """The smallest value that at least `share` (0 to 1) of the values do not exceed; None if there are no values."""
    assert 0.0 < share <= 1.0, share
    if not values:
        return None
    return sorted(values)[math.ceil(share * len(values)) - 1]


def pace(acks: Sequence[Ack], span: TimeSpan) -> PaymentPace:
    """Of the batches that were answered within the span."""
    latencies_ms = [ack.latency_s * 1000 for ack in acks if span.start_s < ack.at_s <= span.end_s]
    return PaymentPace(rate(acks, span) or 0.0, percentile(latencies_ms, 0.5), percentile(latencies_ms, 0.99))


def p50_by_second(acks: Sequence[Ack]) -> list[float | None]:
    """The median latency in milliseconds of each second from 0 on; None where nothing was answered."""
    seconds: list[list[float]] = [[] for _ in range(int(max((ack.at_s for ack in acks), default=-1)) + 1)]
    for ack in acks:
        seconds[int(ack.at_s)].append(round(ack.latency_s * 1000, 2))
    return [percentile(latencies_ms, 0.5) for latencies_ms in seconds]


def bucket_for(duration_s: float, *, buckets_max: int) -> float:
    """A round bucket width, at least BUCKET_MIN_S, with which `buckets_max` buckets cover the duration."""
    needed = max(duration_s / buckets_max, BUCKET_MIN_S)
    power = 10.0 ** math.floor(math.log10(needed))
    # Rounded so that 0.05 and 0.6 are exactly these numbers.
    candidates = [round(step * scale, 9) for scale in (power, power * 10) for step in _BUCKET_STEPS]
    return next(width for width in candidates if width >= needed - 1e-9)


def throughput(acks: Sequence[Ack], *, bucket_s: float, end_s: float) -> Series:
    """How many payments were acknowledged in each bucket from 0 to at least `end_s`."""
    last_s = max([end_s, *(ack.at_s for ack in acks)])
    counts = [0] * max(1, math.ceil(round(last_s / bucket_s, 6)))
    for ack in acks:
        counts[min(int(ack.at_s / bucket_s), len(counts) - 1)] += ack.payments
    return Series(bucket_s, counts)


def merged(series: Series, *, buckets_max: int) -> Series:
    """The same in at most `buckets_max` buckets, each made of equally many old ones."""
    count = math.ceil(len(series.counts) / buckets_max)
    counts = [sum(series.counts[first : first + count]) for first in range(0, len(series.counts), count)]
    return Series(series.bucket_s * count, counts)
