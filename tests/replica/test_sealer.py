"""A large merge of the index leaves the disk to payments between its steps, but keeps up with new segments."""

import asyncio
from types import SimpleNamespace

import pytest

from raftpay.history.index import key_index, runs
from raftpay.history.index.key_index import KeyIndex
from tests.server.sealed_history import LedgerFixture


@pytest.fixture
def rests(monkeypatch):
    """The timers that were set. Each page is a step, and a segment pays for only one."""
    timers = []
    loop = SimpleNamespace(call_later=lambda *timer: timers.append(timer))
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: loop)
    monkeypatch.setattr(KeyIndex, "large_segments", 4)
    monkeypatch.setattr(runs, "STEP_PAGES", 1)
    monkeypatch.setattr(key_index, "PIECE_STEPS", 1)
    return timers


def merging():
    node = LedgerFixture()
    node.pay(8 * 20)
    assert node.archive.index.is_in_large_merge
    return node


def end_rest(rests):
    _, resume, *arguments = rests.pop()
    resume(*arguments)


@pytest.mark.parametrize(("step_s", "rest_s"), [(0.02, 0.1), (30, 0.5)])
def test_a_large_merge_rests_after_each_step_and_still_ends(rests, step_s, rest_s):
    node = merging()
    node.is_put_off = True

    while node.archive.index.has_work:
        end_rest(rests)
        node.now_s += step_s
        node.go_on()
        assert ([timer[0] for timer in rests], node.waiting) == ([pytest.approx(rest_s)], [])

    assert len(node.archive.index.runs[0].segments) == 4


def test_a_repair_does_not_rest(rests):
    node = merging()
    index = node.archive.index
    index.distrust(index.runs[0].name)

    end_rest(rests)

    assert not index.damaged


@pytest.mark.parametrize(("steps_before", "is_merged"), [(0, True), (1000, False)])
def test_a_new_segment_hurries_a_merge_only_if_that_is_behind(rests, monkeypatch, steps_before, is_merged):
    node = merging()
    monkeypatch.setattr(key_index, "_LEVELS", 100_000)
    node.archive.index._step_count = steps_before

    node.pay(20)

    assert node.archive.index.has_work != is_merged
