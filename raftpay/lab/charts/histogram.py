"""How many calls took how long, in steps of a hundredth: any number of calls takes little memory. Pure."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

# Calls by step. Each step is 1.1% longer than the one before; the first ends at a microsecond.
Latencies = dict[int, int]
_STEPS_PER_DOUBLING: Final = 64


def step_of(latency_s: float) -> int:
    return math.ceil(math.log2(max(latency_s * 1e6, 1.0)) * _STEPS_PER_DOUBLING)


def milliseconds(step: int) -> float:
    """The longest latency of a step."""
    return float(2.0 ** (step / _STEPS_PER_DOUBLING) / 1000)


def merged(parts: Iterable[Mapping[int, int]]) -> Latencies:
    total: Counter[int] = Counter()
    for part in parts:
        total.update(part)
    return total


def percentile_ms(latencies: Mapping[int, int], share: float) -> float | None:
    """What at least `share` (0 to 1) of the calls did not exceed; None if there are none."""
    wanted = math.ceil(share * sum(latencies.values()))
    seen = 0
    for step in sorted(latencies):
        seen += latencies[step]
        if seen >= wanted:
            return milliseconds(step)
    return None
