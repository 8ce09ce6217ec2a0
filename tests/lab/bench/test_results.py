"""What a latency is: a pause of the cluster must show in the figures, by a clock that the tests move."""

import asyncio

import pytest

from raftpay_lab.bench.results import CallRecorder
from raftpay_lab.drills.load import WARM_UP_S, CallSchedule


class Clock:
    def __init__(self) -> None:
        self.now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def measured(*, calls_per_s: float | None, answers_s: list[float]) -> CallRecorder:
    """One payer, for a second after the warm-up. answers_s: how long the cluster takes for each call, the last for all
    that follow.
    """

    async def run() -> CallRecorder:
        clock = Clock()
        schedule = CallSchedule(1.0, calls_per_s, clock=clock)
        record = CallRecorder(schedule)
        clock.now_s = schedule.begin_s
        for number in range(1000):
            began_s = await schedule.turn()
            if began_s is None:
                break
            # The timer has waited for the planned time.
            clock.now_s = max(clock.now_s, began_s) + answers_s[min(number, len(answers_s) - 1)]
            record.note(began_s, 1)
        for planned_s in schedule.missed():
            record.give_up(planned_s)
        return record

    return asyncio.run(run())


def calls(record: CallRecorder) -> int:
    return sum(sum(part.latencies.values()) for part in record.slices)


def test_without_a_rate_a_pause_delays_the_one_call_under_way() -> None:
    record = measured(calls_per_s=None, answers_s=[0.5, 0.01])

    assert calls(record) == 51
    assert record.latency_ms.p90 == pytest.approx(10, rel=0.02)
    assert record.latency_ms.max == pytest.approx(500, rel=0.02)


def test_with_a_rate_a_pause_delays_all_calls_that_were_planned_for_it() -> None:
    record = measured(calls_per_s=100, answers_s=[0.0] * int(WARM_UP_S * 100) + [0.5, 0.0])

    assert calls(record) == 100
    # Half of them were planned while the cluster paused.
    assert record.latency_ms.p50 == pytest.approx(10, abs=11)
    assert record.latency_ms.p90 == pytest.approx(400, rel=0.03)
    assert record.unanswered == 0


def test_calls_that_could_not_be_sent_count_with_the_time_they_waited() -> None:
    record = measured(calls_per_s=100, answers_s=[0.0] * int(WARM_UP_S * 100) + [1.0])

    assert (calls(record), record.done, record.unanswered) == (100, 1, 99)
    assert record.latency_ms.p50 == pytest.approx(500, rel=0.03)


def test_nothing_begins_after_a_stop() -> None:
    async def run() -> float | None:
        schedule = CallSchedule(60.0, 1000)
        schedule.stop()
        return await schedule.turn()

    assert asyncio.run(run()) is None


def test_the_warm_up_counts_only_for_what_the_nodes_used() -> None:
    clock = Clock()
    record = CallRecorder(CallSchedule(1.0, clock=clock))

    record.note(clock.now_s, 7)

    assert (record.done, record.done_in_all, record.rate) == (0, 7, 0.0)
    assert record.latency_ms.p50 is None
