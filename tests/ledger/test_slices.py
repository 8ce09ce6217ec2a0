"""Work in slices, run without an event loop."""

import pytest

from raftpay.ledger.slices import as_disk_job, try_slices


def test_an_attempt_goes_past_pauses_but_gives_up_before_the_disk() -> None:
    reads = []

    def answer(*, needs_disk: bool):
        yield
        if needs_disk:
            yield from as_disk_job(lambda: reads.append(1))
        return "answer"

    assert try_slices(answer(needs_disk=False)) == "answer"
    assert try_slices(answer(needs_disk=True)) is None
    assert reads == []


def test_the_error_of_a_disk_job_is_raised_where_the_query_waited() -> None:
    slices = as_disk_job(lambda: "answer")

    next(slices).error = OSError("unreadable")

    with pytest.raises(OSError, match="unreadable"):
        next(slices)
