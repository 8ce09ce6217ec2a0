"""Makes up the result of a benchmark run."""

import random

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
