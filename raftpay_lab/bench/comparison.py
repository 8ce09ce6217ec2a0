"""Compares two benchmark results, and tells real differences from random noise. The module does no I/O.

To estimate the noise, each run is cut into ten equal periods, and the metric is computed for each period. The estimate
ignores conditions that differ between the two runs, such as other work on the machines.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from statistics import stdev
from typing import Final

from msgspec import Struct

from raftpay_lab.bench.results import BenchResult, LoadResult, TimeSlice
from raftpay_lab.charts.histogram import merged, percentile_ms

_PERIODS: Final = 10
# A metric's noise is estimated only if at least this many of the run's periods have a value for it.
_PERIODS_MIN: Final = 4
# A change counts as real if it exceeds this many standard errors. Chance alone exceeds that in 1% of comparisons.
_STANDARD_ERRORS: Final = 2.6


class RunDifference(Struct, frozen=True):
    """The change of one metric, such as p99 latency, between two benchmark runs."""

    # The names of the load (such as "bulk") and of the metric (such as "p99 ms").
    load: str
    figure: str
    before: float
    after: float
    # The relative change from `before` to `after`: 0.1 means 10% more.
    change: float
    # The largest relative change that chance can explain, or None if the runs are too short to tell.
    noise: float | None

    @property
    def is_real(self) -> bool:
        return self.noise is not None and abs(self.change) > self.noise


def differences(before: BenchResult, after: BenchResult) -> Iterator[RunDifference]:
    """Yield the change of each metric for every load that both results contain, in the order of `before`."""
    for old in before.runs:
        new = next((run for run in after.runs if run.load == old.load), None)
        if new is not None:
            for name, figure in _FIGURES.items():
                difference = _difference(old, new, name, figure)
                if difference is not None:
                    yield difference


def other_settings(before: BenchResult, after: BenchResult) -> Iterator[str]:
    """Yield a line for each setting that differs between the two benchmarks, and so could explain different figures."""
    for setting in ("cluster_id", "version", "members", "accounts"):
        values = getattr(before, setting), getattr(after, setting)
        if values[0] != values[1]:
            yield f"{setting.replace('_', ' ')}: {values[0]} and {values[1]}"
    for old in before.runs:
        new = next((run for run in after.runs if run.load == old.load), None)
        if new is None:
            yield f"{old.load}: only in the first"
            continue
        for field in ("payers", "batch", "wanted_per_s"):
            values = getattr(old, field), getattr(new, field)
            if values[0] != values[1]:
                yield f"{old.load}, {field.replace('_', ' ')}: {values[0]} and {values[1]}"


def _per_s(slices: Sequence[TimeSlice], slice_s: float) -> float | None:
    return sum(part.done for part in slices) / (len(slices) * slice_s) if slices else None


def _percentile(share: float) -> Callable[[Sequence[TimeSlice], float], float | None]:
    return lambda slices, _: percentile_ms(merged(part.latencies for part in slices), share)


# Computes a metric from a run's time slices and their length in seconds. It returns None if they have no data for it.
_Figure = Callable[[Sequence[TimeSlice], float], float | None]
_FIGURES: Final[dict[str, _Figure]] = {"per second": _per_s, "p50 ms": _percentile(0.5), "p99 ms": _percentile(0.99)}


def _difference(old: LoadResult, new: LoadResult, name: str, figure: _Figure) -> RunDifference | None:
    """Return the change of one metric, or None if either run has no value for it or the old value is 0."""
    before = figure(old.slices, old.slice_s)
    after = figure(new.slices, new.slice_s)
    if not before or after is None:
        return None
    errors = [_standard_error(run, figure) for run in (old, new)]
    # The runs are independent, so the standard error of their difference is the hypotenuse of their own errors.
    noise = None if None in errors else _STANDARD_ERRORS * math.hypot(*filter(None, errors)) / before
    return RunDifference(old.load, name, before, after, after / before - 1, noise)


def _standard_error(run: LoadResult, figure: _Figure) -> float | None:
    """Return the standard error of a metric over the whole run, or None if the run was too short."""
    slices_per_period = len(run.slices) // _PERIODS
    if not slices_per_period:
        return None
    periods = [
        run.slices[first : first + slices_per_period]
        for first in range(0, slices_per_period * _PERIODS, slices_per_period)
    ]
    values = [value for period in periods if (value := figure(period, run.slice_s)) is not None]
    return stdev(values) / math.sqrt(len(values)) if len(values) >= _PERIODS_MIN else None
