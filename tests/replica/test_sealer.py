"""How the sealer paces a large merge of the index, and what it does when it is behind or the disk fails."""

import asyncio
from types import SimpleNamespace

import pytest

from raftpay.errors import CorruptionError, DamagedFileError, DiskFullError, StorageError
from raftpay.history.index import key_index, runs
from raftpay.history.index.key_index import KeyIndex
from raftpay.replica import sealer
from tests.server.sealed_history import LedgerFixture
from tests.tables import expecting, table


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


def test_a_merge_that_rests_is_not_begun_a_second_time(rests):
    node = merging()

    node.sealer.maintain_indexes()

    assert len(rests) == 1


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


TABLE = "tables/0.details"


@pytest.fixture
def sealing():
    """The ledger has a complete segment, whose sealing waits for the test."""
    node = LedgerFixture()
    node.is_put_off = True
    node.pay(25)
    return node


@table(
    "error, is_fatal, reported",
    {
        "a full disk": (DiskFullError("full"), False, []),
        "a damaged table": (DamagedFileError(TABLE, "damaged"), False, [TABLE]),
        "other damage": (DamagedFileError("other", "damaged"), True, []),
        "a failed write": (StorageError("failed"), True, []),
    },
)
def test_rows_stay_in_memory_until_they_are_sealed(sealing, error, is_fatal, reported):
    names = []
    sealing.sealer.on_damaged.append(names.append)
    _, done = sealing.waiting.pop()

    with expecting(error if is_fatal else None):
        done(error)
        sealing.pay(1)

    assert (len(sealing.ledger.segments()), sealing.waiting, names) == (1, [], reported)
    sealing.now_s += 5
    sealing.pay(1)
    sealing.go_on()
    assert (sealing.ledger.segments(), sealing.archive.segments) == ([], 1)


@pytest.mark.parametrize(("limit", "pauses"), [(None, False), ("_ROWS_MAX", True), ("_METADATA_BYTES_MAX", True)])
def test_applying_pauses_beyond_a_limit_but_only_while_a_segment_is_being_sealed(sealing, monkeypatch, limit, pauses):
    def pause():
        return lambda: resumed.append(sealing.archive.segments)

    resumed = []
    if limit:
        monkeypatch.setattr(sealer, limit, -1)
    sealing.pay(20)

    assert sealing.sealer.try_pause(pause) == pauses
    while sealing.waiting:
        sealing.go_on()

    assert (resumed, sealing.archive.segments, sealing.sealer.try_pause(pause)) == ([1] * pauses, 2, False)


@pytest.mark.parametrize(
    ("error", "is_fatal"), [(DiskFullError("full"), False), (CorruptionError("bad"), False), (StorageError("io"), True)]
)
def test_only_a_failed_write_of_the_index_stops_the_node(rests, error, is_fatal):
    node = merging()
    node.is_put_off = True
    end_rest(rests)
    _, done = node.waiting.pop()

    with expecting(error if is_fatal else None):
        done(error)

    assert len(node.waiting) == (not is_fatal)
