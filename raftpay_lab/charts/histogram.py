"""A logarithmic latency histogram with buckets about 1% wide, which counts any number of calls in little memory.

A bucket's number is called its *step*. Step n ends at 2 ** (n / 64) microseconds, so a call of 1 ms is counted in step
638. The benchmark records these histograms, and the latency chart draws them.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

# Maps a bucket number to its count of calls. Bucket 0 ends at 1 microsecond, and each limit is 1.1% above the last.
Latencies = dict[int, int]
_STEPS_PER_DOUBLING: Final = 64


def step_of(latency_s: float) -> int:
    """Return the number of the bucket that counts this latency."""
    return math.ceil(math.log2(max(latency_s * 1e6, 1.0)) * _STEPS_PER_DOUBLING)


def milliseconds(step: int) -> float:
    """Return the upper bound of a histogram bucket, in milliseconds."""
    return float(2.0 ** (step / _STEPS_PER_DOUBLING) / 1000)


def merged(parts: Iterable[Mapping[int, int]]) -> Latencies:
    """Return the sum of several histograms."""
    total: Counter[int] = Counter()
    for part in parts:
        total.update(part)
    return total


def percentile_ms(latencies: Mapping[int, int], share: float) -> float | None:
    """Return a latency percentile in milliseconds (`share` 0.99 gives p99), or None if there are no calls."""
    rank = math.ceil(share * sum(latencies.values()))
    calls_so_far = 0
    for step in sorted(latencies):
        calls_so_far += latencies[step]
        if calls_so_far >= rank:
            return milliseconds(step)
    return None
