"""Sealed rows are answered for from files as they are from a list: every query, against the plainest version."""

import itertools
from array import array
from contextlib import closing
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftpay.core.history.index import run_reader
from raftpay.core.history.index.key_index import KeyIndex
from raftpay.core.history.index.keys import KeyHasher
from raftpay.core.history.verification import check_derived
from raftpay.core.ledger.sealed_history import FailedId, RowQuery, TargetTotals
from raftpay.core.ledger.slices import run_slices
from raftpay.core.storage.disk import RealDisk
from tests.core.history.histories import PLAIN, REFERENCES, run
from tests.core.history.side_by_side import (
    STEADY,
    EagerArchive,
    SideBySide,
    check_accounts,
    check_ids,
    check_rows,
)


def shorten_fingerprints(monkeypatch, mask):
    of, fingerprint = KeyHasher.of, run_reader.fingerprint
    monkeypatch.setattr(KeyHasher, "of", lambda *arguments: array("Q", (one & mask for one in of(*arguments))))
    monkeypatch.setattr(run_reader, "fingerprint", lambda *arguments: fingerprint(*arguments) & mask)


@settings(STEADY, max_examples=40)
@given(seed=st.integers(0, 2**32), segments=st.integers(1, 4), rows_max=st.sampled_from((0, 3, 40, 400)))
def test_every_query_is_answered_as_from_a_list(seed: int, segments: int, rows_max: int) -> None:
    pair = SideBySide(Random(seed))
    pair.seal(segments, rows_max)

    check_ids(pair)
    check_rows(pair)
    check_accounts(pair)


@pytest.mark.parametrize(("seed", "mask"), [(0, 2**64 - 1), (2, 2**64 - 1), (3, 2**63 + 63)])
def test_so_it_is_from_real_files(tmp_path, monkeypatch, seed, mask):
    shorten_fingerprints(monkeypatch, mask)
    pair = SideBySide(Random(seed), RealDisk(tmp_path))
    with closing(pair.archive):
        pair.seal(5, 150)

        for id_ in pair.plain.by_id:
            assert (found := run_slices(pair.files.find([id_]))) == run_slices(pair.plain.find([id_]))
            if at_once := pair.files.try_find(id_):
                row, totals = at_once
                assert found == {id_: row}
                expected = run_slices(pair.plain.targeting([row.row], end=2**62))
                assert totals in (None, expected.get(row.row, TargetTotals()))
        for row in range(end := len(pair.plain.movements)):
            totals = run_slices(pair.plain.targeting([row], end=end))
            assert run_slices(pair.files.targeting([row], end=end)) == totals
        for _ in range(10):
            check_rows(pair)
            check_accounts(pair)


@pytest.mark.parametrize("limit", [0, 10], ids=["a prefetch", "a search"])
def test_a_key_has_no_rows_before_the_first_segment_is_sealed(limit):
    files = SideBySide(Random(1)).files

    assert run_slices(files.rows(RowQuery(0, 100, limit, reference="rent"), [])) == []


def test_a_search_uses_what_was_read_ahead_for_it_once_and_only_if_no_segment_has_come(monkeypatch):
    pair, reads, try_few = SideBySide(Random(4)), [], KeyIndex.try_few
    monkeypatch.setattr(KeyIndex, "try_few", lambda *arguments: reads.append(1) or try_few(*arguments))
    pair.seal(2, 12)
    files = pair.files

    def reads_of(reference, limit):
        query, currencies = RowQuery(0, 10**6, limit, reference=reference), pair.maker.state.currencies
        reads.clear()
        assert run_slices(files.rows(query, currencies)) == run_slices(pair.plain.rows(query, currencies))
        return int(bool(reads))

    one, other = [*filter(None, REFERENCES)][:2]
    assert [reads_of(one, 0), reads_of(one, 99), reads_of(one, 99)] == [1, 0, 1]
    assert [reads_of(one, 0), reads_of(other, 99)] == [1, 1]
    reads_of(one, 0)
    pair.seal(1, 30)
    assert reads_of(one, 99) == 1


def test_the_answers_are_the_same_after_a_restart() -> None:
    pair = SideBySide(Random(5))
    pair.seal(9, 60)

    pair.archive = EagerArchive.open(pair.disk, "pay-1", PLAIN)

    assert pair.archive.segments == 9
    check_ids(pair)
    check_rows(pair)
    check_accounts(pair)


def test_keys_of_one_fingerprint_are_told_apart_by_what_is_sealed(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten_fingerprints(monkeypatch, 7)
    pair = SideBySide(Random(9))
    pair.seal(3, 60)
    asked = [*pair.plain.by_id, *(f"nobody{number}" for number in range(60))]

    for ids in (asked, asked[:3], asked[-3:]):
        assert run_slices(pair.files.find(ids)) == run_slices(pair.plain.find(ids))
    for _ in range(10):
        check_rows(pair)


@pytest.mark.parametrize("odd", ["A", "g", "-", " "])
def test_ids_that_only_look_like_uuids_stay_as_they_are(odd: str) -> None:
    pair = SideBySide(Random(6))
    ids = iter([f"0000000{odd}-0000-0000-0000-000000000000", "0000000a-0000-0000-0000-000000000000"])
    pair.maker._new_id = lambda _: next(ids)
    segment = pair.maker.segment(2)
    run(pair.archive.seal(segment))

    assert [row.id for row in run_slices(pair.files.rows(RowQuery(0, 2, 2), []))] == segment.cells.ids[:]


def test_rows_before_a_time_are_counted_over_all_segments() -> None:
    pair = SideBySide(Random(6))
    for rows in (30, 0, 1, 50):
        segment = pair.maker.segment(rows, failed=1)
        run(pair.archive.seal(segment))
        pair.plain.seal(segment)
    times = [ledger_row.timestamp for ledger_row in pair.plain.movements]

    for time in (0, times[0], times[0] + 1, times[30], times[31], times[50], times[-1], times[-1] + 1):
        assert run_slices(pair.files.end_before(time)) == run_slices(pair.plain.end_before(time))


def test_segments_before_an_account_was_opened_are_not_read_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    pair = SideBySide(Random(8))
    for accounts in (5, 0, 0, 1):
        run(pair.archive.seal(pair.maker.segment(30, accounts=accounts)))
    asked: list[int] = []
    lookup = pair.archive.lookup
    monkeypatch.setattr(pair.archive, "lookup", lambda number: asked.append(number) or lookup(number))

    for account, read in ((4, {0, 1, 2, 3}), (5, {3}), (6, set())):
        asked.clear()
        run_slices(pair.files.account_rows(account, RowQuery(0, 120, 1000), looked_at_max=1000))
        assert set(asked) == read
        asked.clear()
        run_slices(pair.files.last_account_rows([account], last=120, time=2**63 - 1))
        assert set(asked) <= read


def test_an_id_that_failed_has_the_number_of_its_failure() -> None:
    pair = SideBySide(Random(7))
    for _ in range(3):
        segment = pair.maker.segment(4, failed=2)
        run(pair.archive.seal(segment))

    assert run_slices(pair.files.find(segment.failed)) == {
        segment.failed[0]: FailedId(4),
        segment.failed[1]: FailedId(5),
    }


@pytest.mark.parametrize("seed", range(3))
def test_a_damaged_lookup_file_is_made_again_from_its_segment(seed: int) -> None:
    pair = SideBySide(Random(seed))
    pair.seal(3, 200)
    name = next(name for name in pair.disk.list("index") if name.endswith(".lookup"))
    # Behind the header, which is read at the start only.
    pair.disk.flip_bit(f"index/{name}", 4096 + 50 + seed)

    check_ids(pair)
    check_rows(pair)
    check_accounts(pair)


@pytest.mark.parametrize("harm", ["gone", "empty", "another's"])
def test_a_lookup_file_that_is_not_the_segments_own_is_made_again(harm: str) -> None:
    """That of another segment is whole by its crcs, and would know none of the ids: they could be paid again."""
    pair = SideBySide(Random(5))
    pair.seal(3, 200)
    names = sorted(f"index/{name}" for name in pair.disk.list("index") if name.endswith(".lookup"))
    told: list[str] = []
    pair.archive.on_repaired.append(told.append)
    other = pair.disk.open(names[1])
    data = other.pread(other.size(), 0)
    pair.disk.remove(names[0])
    if harm != "gone":
        file = pair.disk.create(names[0])
        file.pwrite(data if harm == "another's" else b"", 0)

    check_ids(pair)
    check_rows(pair)

    assert told == [names[0]]


def test_a_damaged_lookup_file_on_a_full_disk_is_made_again_in_memory() -> None:
    """Otherwise the node would stop at the entry that needs the file."""
    pair = SideBySide(Random(4))
    pair.seal(3, 200)
    told: list[str] = []
    pair.archive.on_repaired.append(told.append)
    lookups = [name for name in pair.disk.list("index") if name.endswith(".lookup")]
    assert lookups
    for name in lookups:
        pair.disk.flip_bit(f"index/{name}", 4096 + 50)
    pair.disk.capacity_bytes = 0

    check_ids(pair)
    check_rows(pair)

    assert told == []


@pytest.mark.long
def test_a_read_may_make_a_lookup_file_again_at_any_step_of_a_scrub_that_does() -> None:
    """The read and the scrub must not write the same temporary file."""
    for steps in itertools.count():
        pair = SideBySide(Random(4))
        pair.seal(1, 200)
        name = pair.archive.derived[0]
        pair.disk.flip_bit(name, 4096 + 50)
        scrub = pair.archive.rebuild_derived(name)
        if len(list(itertools.islice(scrub, steps))) < steps:
            break

        check_ids(pair)
        run(scrub)

        run(check_derived(name, pair.disk.open))
        assert not [name for name in pair.disk.list("index") if name.endswith(".tmp")]


def test_a_lookup_file_that_cannot_be_read_is_made_again_from_its_segment() -> None:
    """Otherwise the node would stop at the unreadable row after each start."""
    pair = SideBySide(Random(4))
    pair.seal(3, 200)
    lookups = [name for name in pair.disk.list("index") if name.endswith(".lookup")]
    assert lookups
    for name in lookups:
        pair.disk.fail_sectors(f"index/{name}", 4096, 4096)

    check_ids(pair)
    check_rows(pair)
    check_accounts(pair)
