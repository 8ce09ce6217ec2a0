"""A difference counts if the scatter within the runs does not explain it."""

import random

import pytest

from raftpay_lab.bench.comparison import RunDifference, differences, other_settings
from raftpay_lab.bench.results import BenchResult, LoadResult, Percentiles, TimeSlice
from raftpay_lab.charts.histogram import step_of

NONE = Percentiles(None, None, None, None, None)


def result(
    *, per_s: float = 1000, latency_ms: float = 5, scatter: float = 0.1, slices: int = 100, batch: int = 1
) -> BenchResult:
    """One load; its slices scatter by so much, always in the same way."""
    rng = random.Random(per_s + latency_ms)
    parts = []
    for _ in range(slices):
        done = round(per_s * 0.1 * rng.uniform(1 - scatter, 1 + scatter))
        parts.append(TimeSlice(done, {step_of(latency_ms * rng.uniform(1 - scatter, 1 + scatter) / 1000): done}))
    run = LoadResult(
        load="tasks",
        title="64 tasks",
        payers=64,
        batch=batch,
        wanted_per_s=None,
        began_at="",
        seconds=slices * 0.1,
        done=0,
        done_in_all=0,
        done_per_s=0,
        latency_ms=NONE,
        errors={},
        unanswered=0,
        nodes=[],
        client_processor_s=0,
        leaders=[],
        slice_s=0.1,
        slices=parts,
    )
    return BenchResult(
        cluster_id="pay", version="1", members=3, accounts=9, runs=[run], left=0, is_settled=True, is_stopped=False
    )


def found(before: BenchResult, after: BenchResult) -> dict[str, RunDifference]:
    return {one.figure: one for one in differences(before, after)}


def test_what_is_twice_as_fast_differs() -> None:
    compared = found(result(), result(per_s=2000, latency_ms=2.5))

    assert compared["per second"].change == pytest.approx(1, abs=0.05)
    assert compared["p50 ms"].change == pytest.approx(-0.5, abs=0.05)
    assert all(one.is_real for one in compared.values())


def test_what_scatters_as_much_as_it_differs_is_noise() -> None:
    compared = found(result(scatter=0.9), result(per_s=1010, scatter=0.9))

    assert not any(one.is_real for one in compared.values())


def test_runs_that_are_too_short_say_nothing() -> None:
    assert [one.noise for one in differences(result(slices=5), result(per_s=5000, slices=5))] == [None] * 3


def test_what_was_not_measured_alike_is_named() -> None:
    assert list(other_settings(result(), result(batch=2))) == ["tasks, batch: 1 and 2"]
    assert list(other_settings(result(), result())) == []
