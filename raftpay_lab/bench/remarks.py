"""Says what a reader of a load's figures should know: errors, outages, and what may have limited the rate."""

from collections.abc import Iterator
from typing import Final

from raftpay_lab.bench.results import LoadResult

# If the benchmark client used the CPU for more than this share of the time, it may have been the bottleneck.
_BUSY_SHARE: Final = 0.9
# If a run reaches less than this share of the requested rate, the cluster could not keep up.
_KEPT_UP_SHARE: Final = 0.98
# A longer silence counts as an outage, because a cluster that is merely overloaded still answers some calls.
_OUTAGE_S: Final = 1.0


def remarks_on(run: LoadResult) -> Iterator[str]:
    """Yield the remarks that `raftpay bench` prints about one load. An uneventful run has none."""
    if run.errors:
        counts = ", ".join(f"{count:,} {name}" for name, count in sorted(run.errors.items()))
        yield f"{counts}. Calls were retried where that is safe; latency counts from the first attempt."
    if run.wrong_results:
        counts = ", ".join(f"{count:,} {name}" for name, count in sorted(run.wrong_results.items()))
        yield f"wrong results: {counts}. If nobody has changed the bench's accounts, report this as a bug."
    if run.unanswered:
        yield f"{run.unanswered:,} calls had no answer by the end; they count with the time that they had waited."
    is_below_rate = run.wanted_per_s is not None and run.done_per_s < _KEPT_UP_SHARE * run.wanted_per_s
    if is_below_rate and (silence_s := _longest_silence_s(run)) >= _OUTAGE_S:
        yield f"nothing was answered for {silence_s:.1f} s, so the cluster may have been down: see `raftpay status`"
    elif is_below_rate:
        yield (
            f"{run.wanted_per_s:,.0f} a second were too many. Latencies then grow for as long as the bench lasts: "
            "choose a lower --rate"
        )
    if run.client_processor_s > _BUSY_SHARE * run.seconds:
        yield "the bench itself was busy all the time, so the cluster may be faster than this"
    for mark in run.leaders:
        yield f"{mark.label} after {mark.at_s:.1f} s"


def _longest_silence_s(run: LoadResult) -> float:
    """Return the longest time during the benchmark in which calls were waiting and none was answered."""
    longest_slices = silent_slices = 0
    for time_slice in run.slices:
        silent_slices = 0 if time_slice.done else silent_slices + 1
        longest_slices = max(longest_slices, silent_slices)
    # At a fixed rate, the planned pause between two calls is not a silence, so subtract it.
    return longest_slices * run.slice_s - (run.batch / run.wanted_per_s if run.wanted_per_s else 0.0)
