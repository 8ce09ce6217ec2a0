"""Computes outages, rates, percentiles and throughput over time from a list of payment acknowledgements.

All times are in seconds, measured at the client, as a customer would experience them. The functions read no clock. The
demo and the drills collect the acknowledgements, and the other modules of this package draw the results.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import pairwise
from typing import Final

from msgspec import Struct

# The narrowest time bucket of a throughput chart. Narrower ones would show single batches rather than a rate.
BUCKET_MIN_S: Final = 0.05
# A bucket's width is one of these numbers times a power of ten.
_BUCKET_STEPS: Final = (1.0, 1.2, 1.5, 2.0, 2.5, 3.0, 4.0, 5.0, 6.0, 8.0)


@dataclass(frozen=True, slots=True)
class Ack:
    """Records that a batch of payments was acknowledged at the time `at_s`."""

    at_s: float
    payments: int
    # The time from the first attempt to the answer, including retries.
    latency_s: float


class TimeSpan(Struct, frozen=True):
    start_s: float
    end_s: float

    @property
    def length_s(self) -> float:
        return self.end_s - self.start_s


class PaymentPace(Struct, frozen=True):
    """The payment rate and latency percentiles of a period. The percentiles are None if nothing was answered."""

    per_s: float
    p50_ms: float | None
    p99_ms: float | None


class MarkKind(StrEnum):
    """The kinds of event that a chart can mark. The kind selects the mark's colour and symbol.

    The names are the demo's steps: the leader is killed, another node is elected, the killed node is started and
    catches up, and all payments are paid. The drills reuse the kinds for their own events.
    """

    KILLED = "killed"
    ELECTED = "elected"
    STARTED = "started"
    CAUGHT_UP = "caught_up"
    PAID = "paid"


class ChartMark(Struct, frozen=True):
    """An event that a chart marks at one moment, with a label such as "n1 killed"."""

    kind: MarkKind
    at_s: float
    label: str


class Band(Struct, frozen=True):
    """A named row below a chart that shows periods of one kind, such as the times when a fault was active."""

    name: str
    spans: list[TimeSpan]


class Series(Struct, frozen=True):
    """Payments acknowledged in each bucket of `bucket_s` seconds; bucket i starts at i * bucket_s."""

    bucket_s: float
    counts: list[int]

    @property
    def rates(self) -> list[float]:
        return [count / self.bucket_s for count in self.counts]

    @property
    def end_s(self) -> float:
        return self.bucket_s * len(self.counts)


def gaps(acks: Sequence[Ack]) -> list[TimeSpan]:
    """Return the periods between successive acknowledgements, in order of time."""
    times = sorted(ack.at_s for ack in acks)
    return [TimeSpan(before, after) for before, after in pairwise(times)]


def longest_gap(acks: Sequence[Ack]) -> TimeSpan | None:
    """Return the longest period without an acknowledgement (the first in a tie), or None for fewer than two acks."""
    return max(gaps(acks), key=lambda gap: gap.length_s, default=None)


def gap_around(acks: Sequence[Ack], span: TimeSpan) -> TimeSpan | None:
    """Return the longest gap between acknowledgements that overlaps `span`. `acks` must be sorted by time."""
    # Take the acknowledgements within `span`, and the nearest one on each side of it.
    first = bisect_right(acks, span.start_s, key=lambda ack: ack.at_s)
    end = bisect_left(acks, span.end_s, key=lambda ack: ack.at_s)
    return longest_gap(acks[max(0, first - 1) : end + 1])


def failover_gap(acks: Sequence[Ack], *, killed_s: float, elected_s: float) -> TimeSpan | None:
    """Return the outage of a failover: the longest gap between acknowledgements that overlaps `killed_s`..`elected_s`.

    The gap can start after the kill, because the dead leader's last answers may still be in flight. If nothing was
    acknowledged before the kill, a gap starts at time 0. Return None if nothing was acknowledged after the election.
    """
    start_ack = [Ack(0.0, 0, 0.0)] if all(ack.at_s > killed_s for ack in acks) else []
    overlapping = [gap for gap in gaps([*start_ack, *acks]) if gap.end_s > killed_s and gap.start_s <= elected_s]
    longest = max(overlapping, key=lambda gap: gap.length_s, default=None)
    # The outage has ended only if something was acknowledged after the election.
    if longest is None or all(ack.at_s < elected_s for ack in acks):
        return None
    return longest


def rate(acks: Sequence[Ack], span: TimeSpan) -> float | None:
    """Return the payments per second acknowledged after `span` starts and up to its end. None if its length is 0."""
    if span.length_s <= 0:
        return None
    return sum(ack.payments for ack in acks if span.start_s < ack.at_s <= span.end_s) / span.length_s


def percentile(values: Sequence[float], share: float) -> float | None:
    """Return the nearest-rank percentile of the values (`share` 0.99 gives p99), or None if there are none."""
    assert 0.0 < share <= 1.0, share
    if not values:
        return None
    return sorted(values)[math.ceil(share * len(values)) - 1]


def pace(acks: Sequence[Ack], span: TimeSpan) -> PaymentPace:
    """Return the payment rate and the p50 and p99 latency of the batches that were answered within `span`."""
    latencies_ms = [ack.latency_s * 1000 for ack in acks if span.start_s < ack.at_s <= span.end_s]
    return PaymentPace(rate(acks, span) or 0.0, percentile(latencies_ms, 0.5), percentile(latencies_ms, 0.99))


def p50_by_second(acks: Sequence[Ack]) -> list[float | None]:
    """Return the median latency in milliseconds for each second from 0 on, with None for seconds without an answer."""
    seconds: list[list[float]] = [[] for _ in range(int(max((ack.at_s for ack in acks), default=-1)) + 1)]
    for ack in acks:
        seconds[int(ack.at_s)].append(round(ack.latency_s * 1000, 2))
    return [percentile(latencies_ms, 0.5) for latencies_ms in seconds]


def bucket_for(duration_s: float, *, buckets_max: int) -> float:
    """Return a round bucket width, at least BUCKET_MIN_S, that cuts the duration into at most `buckets_max` buckets."""
    needed = max(duration_s / buckets_max, BUCKET_MIN_S)
    power = 10.0 ** math.floor(math.log10(needed))
    # Rounding removes floating-point error, so that widths such as 0.05 and 0.6 come out exactly.
    candidates = [round(step * scale, 9) for scale in (power, power * 10) for step in _BUCKET_STEPS]
    return next(width for width in candidates if width >= needed - 1e-9)


def throughput(acks: Sequence[Ack], *, bucket_s: float, end_s: float) -> Series:
    """Count the acknowledged payments in buckets of `bucket_s` seconds, from 0 to at least `end_s`."""
    last_s = max([end_s, *(ack.at_s for ack in acks)])
    counts = [0] * max(1, math.ceil(round(last_s / bucket_s, 6)))
    for ack in acks:
        counts[min(int(ack.at_s / bucket_s), len(counts) - 1)] += ack.payments
    return Series(bucket_s, counts)


def merged(series: Series, *, buckets_max: int) -> Series:
    """Return the series with adjacent buckets combined, so that it has at most `buckets_max` buckets."""
    buckets_per_group = math.ceil(len(series.counts) / buckets_max)
    counts = [
        sum(series.counts[first : first + buckets_per_group])
        for first in range(0, len(series.counts), buckets_per_group)
    ]
    return Series(series.bucket_s * buckets_per_group, counts)
