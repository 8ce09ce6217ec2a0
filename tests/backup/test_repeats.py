"""Which failed requests to S3 are sent again."""

from types import SimpleNamespace

import pytest

from raftpay.backup.stores import repeats
from raftpay.backup.stores.bucket import S3ReplyError
from raftpay.backup.stores.repeats import AnswerTimes, RepeatedRequest
from tests.tables import table


@pytest.fixture
def clock(monkeypatch):
    """Time passes only when the test says so, and a repeat needs no pause."""
    clock = SimpleNamespace(now_s=100.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(repeats, "time", clock)
    monkeypatch.setattr(repeats, "_PAUSES_S", (0, 0))
    monkeypatch.setattr(repeats, "_WAIT_S", 0.001)
    return clock


@table(
    "statuses, each_s, attempt_count, is_repeated",
    {
        "the object exists": ([412], 1, 1, False),
        "the first attempt may have made it": ([0, 412], 1, 2, True),
        "a lasting refusal": ([403, 412], 1, 1, False),
        "three attempts at most": ([500, 502, 503, 412], 1, 3, True),
        "none begins after six seconds": ([500, 502, 412], 4, 2, True),
    },
)
def test_how_often_a_failing_request_is_sent(clock, statuses, each_s, attempt_count, is_repeated):
    replies = iter(statuses)

    def attempt():
        clock.now_s += each_s
        raise S3ReplyError(next(replies))

    with pytest.raises(S3ReplyError) as raised:
        RepeatedRequest(None).send(attempt)

    assert [raised.value.status, *replies] == statuses[attempt_count - 1 :]
    assert raised.value.is_repeated == is_repeated


def test_a_download_is_timed_up_to_its_first_byte(clock):
    times = AnswerTimes()

    def download():
        clock.now_s += 1
        request.note_reply()
        clock.now_s += 60

    for _ in range(5):
        request = RepeatedRequest(times)
        request.send(download)

    assert times.late_s() == 3
