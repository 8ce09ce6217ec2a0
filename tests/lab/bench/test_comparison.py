"""A difference counts if the scatter within the runs does not explain it."""

import pytest

from raftpay_lab.bench.comparison import RunDifference, differences, other_settings
from raftpay_lab.bench.results import BenchResult
from tests.lab.bench.sample_results import result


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
