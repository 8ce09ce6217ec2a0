"""The index on disk: it never misses a key, whatever is merged, cached, damaged or lost, and only jobs wait."""

import os
import tracemalloc
from array import array
from contextlib import closing
from itertools import accumulate, islice
from pathlib import Path
from random import Random
from types import SimpleNamespace
from uuid import UUID

import numpy as np
import pytest

from raftpay.client import new_id
from raftpay.core.history.archive import Archive
from raftpay.core.history.index import key_index, run_reader, runs
from raftpay.core.history.index.keys import IndexEntries, KeyHasher, KeyKind, PackedKeys
from raftpay.core.history.index.pages import PageDamagedError
from raftpay.core.history.index.read_cache import ReadCache
from raftpay.core.history.index.run_reader import IndexRun, KeySearch
from raftpay.core.history.index.runs import RunHeader, merged_entries, merged_header, publish_run
from raftpay.core.history.queries import SealedFiles
from raftpay.core.ledger.slices import DiskJob, run_slices
from raftpay.core.storage.atomic_files import read_whole
from raftpay.core.storage.disk import RealDisk, RealFile
from raftpay.errors import DiskFullError
from raftpay.support import native
from raftpay.support.native import page_cache
from raftpay_lab.sim.world.disk import PowerLossError, SimDisk, SimFile
from tests.core.history.cold_disk import run_jobs
from tests.core.history.histories import PLAIN, HistoryMaker, run
from tests.core.history.side_by_side import EagerArchive, SideBySide, check_ids, check_rows
from tests.harness.garbage import no_cycles

pytestmark = pytest.mark.medium

compiled = pytest.mark.skipif(not native.IS_COMPILED, reason="only compiled code reads from the page cache")


def written(disk, number, hashes, base=0):
    """A run in which the fingerprints lead to base, base + 1 …"""
    hashes = np.array(hashes, np.uint64)
    order, ids = np.argsort(hashes, kind="stable"), int((hashes < 2**63).sum())
    head = RunHeader(1, number, number, b"", base, base + len(hashes), len(hashes), ids, len(hashes) - ids, {})
    run(publish_run(disk, f"index/{number}", head, [IndexEntries(hashes[order], order.astype(np.uint32))]))
    return head


def reader(disk, name, head):
    return IndexRun(head, ReadCache(), lambda _: disk.open(name))


def ordinals(index_run, hashes, among=range(2**62), count=2**62, *, is_sifted=True):
    """What a search finds in the run under these fingerprints."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(run_reader, "fingerprint", lambda key, _: int.from_bytes(key))
        keys = [one.to_bytes(8) for one in hashes]
        search = KeySearch(SimpleNamespace(hasher=KeyHasher(1)), KeyKind.REFERENCE, keys, among, count)
    search.likely = None if is_sifted else index_run
    return [ordinal for _, ordinal in search.in_run(index_run)]


@pytest.mark.fast
@pytest.mark.parametrize("kind", [KeyKind.TARGET, KeyKind.REFERENCE])
def test_the_filter_of_an_only_run_spares_reading_its_pages_for_an_absent_key(kind):
    disk, hasher = SimDisk(), KeyHasher(1)
    head = written(disk, 0, [run_reader.fingerprint(b"present", hasher.keys[kind])])
    index_run = reader(disk, "index/0", head)
    index = SimpleNamespace(hasher=hasher, runs=[index_run])
    # The damage shows which searches read the page of entries.
    disk.flip_bit("index/0", 4096 * index_run.layout.levels[0][0])

    assert KeySearch(index, kind, [b"absent"], range(10), 1).hits() == []
    with pytest.raises(run_reader.DamagedIndexError):
        KeySearch(index, kind, [b"present"], range(10), 1).hits()


@pytest.mark.parametrize("sizes", [(0, 0), (1, 0, 340), (341, 341, 1), (5000, 3, 9000, 700), (60_000, 60_000)])
def test_a_merged_run_leads_from_each_key_to_its_rows_in_order(sizes, monkeypatch):
    """Some keys fill many pages, and the steps of the merge end within them."""
    monkeypatch.setattr(runs, "STEP_PAGES", 4)
    dice, disk, base = Random(sum(sizes)), SimDisk(), 2**32 - 100
    frequent = [0, 2**63 - 1, 2**63, 2**64 - 1, dice.getrandbits(64)]
    hashes = [dice.choice(frequent) if dice.random() < 0.5 else dice.getrandbits(64) for _ in range(sum(sizes))]
    spans = zip(accumulate(sizes, initial=0), sizes, strict=False)
    heads = {
        f"index/{number}": written(disk, number, hashes[first : first + size], base + first)
        for number, (first, size) in enumerate(spans)
    }
    head = merged_header([*heads.values()])

    run(publish_run(disk, "index/all", head, merged_entries(disk, heads)))

    whole, rows = reader(disk, "index/all", head), {}
    for ordinal, one in enumerate(hashes, base):
        rows.setdefault(one, []).append(ordinal)
    assert sorted(whole.sift(array("Q", hashes), array("q", range(len(hashes))))) == [*range(len(hashes))]
    assert not whole.has_bad_filter
    for one in {*frequent, *hashes[::197], 17}:
        among = range(*sorted(dice.randint(base - 5, head.end + 5) for _ in range(2)))
        for part in (among, range(base, head.end)):
            expected = [ordinal for ordinal in rows.get(one, []) if ordinal in part]
            assert ordinals(whole, [one], part) == expected
            assert ordinals(whole, [one], part[::-1]) == expected[::-1]


@pytest.mark.parametrize("size", [0, 1, 341, 342, 5000, 120_000])
def test_a_few_keys_are_found_on_any_page_unless_that_is_damaged(tmp_path, size):
    dice, disk = Random(size), RealDisk(tmp_path)
    disk.make_folder("index")
    frequent = [0, 2**63, 2**64 - 1, dice.getrandbits(64)]
    hashes = [dice.choice(frequent) if dice.random() < 0.3 else dice.getrandbits(64) for _ in range(size)]
    rows, head = {}, written(disk, 0, hashes, base=2**33)
    for ordinal, one in enumerate(hashes, head.base):
        rows.setdefault(one, []).append(ordinal)
    # Those at the ends of pages, too.
    keys_ = [*frequent, 17, *sorted(hashes)[340::341], *sorted(hashes)[::341]]
    with closing(reader(disk, "index/0", head)) as whole:
        for asked in (*([one] for one in keys_), keys_[3:9]):
            for count, is_sifted in ((2, True), (size, False)):
                expected = [ordinal for one in asked for ordinal in rows.get(one, [])[:count]]
                assert ordinals(whole, asked, count=count, is_sifted=is_sifted) == expected
    for page in (whole.layout.levels[0][0], whole.layout.levels[-1][0]) if size else ():
        with closing(disk.open("index/0")) as file, closing(reader(disk, "index/0", head)) as damaged:
            byte = file.pread(1, 4096 * page + 4000)
            file.pwrite(bytes([byte[0] ^ 1]), 4096 * page + 4000)
            with pytest.raises(PageDamagedError):
                ordinals(damaged, [min(hashes)])
            file.pwrite(byte, 4096 * page + 4000)


@pytest.mark.usefixtures("no_interned_paths")
def test_a_merge_needs_the_same_memory_for_any_size(tmp_path, monkeypatch):
    monkeypatch.setattr(runs, "STEP_PAGES", 16)
    disk = RealDisk(tmp_path)
    disk.make_folder("index")

    def peak_bytes(size):
        hashes = np.random.default_rng(1).integers(0, 2**63, (4, size), np.uint64)
        heads = {f"index/{number}": written(disk, number, hashes[number], number * size) for number in range(4)}
        tracemalloc.start()
        try:
            run(publish_run(disk, "index/all", merged_header([*heads.values()]), merged_entries(disk, heads)))
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    bound = 1.2 * peak_bytes(20_000)
    # A peak includes what the rest of the process allocates meanwhile, so the lower of two counts.
    assert any(peak_bytes(200_000) < bound for _ in range(2))


def test_few_keys_that_are_not_there_pass_a_filter():
    disk, hasher = SimDisk(), KeyHasher(3)
    there, others = (hasher.of(KeyKind.ID, PackedKeys.of([f"{word}-{at}" for at in range(20_000)])) for word in "ab")

    passed = reader(disk, "index/0", written(disk, 0, there)).sift(others, array("q", range(len(others))))

    assert len(passed) < len(others) / 3000


def test_a_filter_that_is_asked_for_many_keys_is_read_in_pieces_and_damage_is_noticed(reads):
    disk, dice = SimDisk(), Random(1)
    hashes = array("Q", (dice.getrandbits(63) for _ in range(200_000)))
    head, places = written(disk, 0, hashes), array("q", range(0, len(hashes), 1000))

    def sifted(run):
        run.memory = bytearray(run.filter_bytes)
        reads.clear()
        return [sorted(run.sift(hashes, places)) for _ in range(2)]

    whole = reader(disk, "index/0", head)
    assert sifted(whole) == [list(places)] * 2
    assert len(reads) < len(places) / 2
    reads.clear()
    assert len(whole.sift(hashes, array("q", range(len(hashes))))) == len(hashes)
    assert (reads, whole.has_bad_filter) == ([], False)

    disk.open("index/0").pwrite(b"damage", whole.layout.filter.first_page * 4096)
    damaged = reader(disk, "index/0", head)
    assert sifted(damaged) == [list(places)] * 2
    assert damaged.has_bad_filter


@compiled
@pytest.mark.parametrize("size", [1, 64, 4096, 40_000])
def test_pieces_are_gathered_however_close_they_lie(tmp_path, size):
    dice = Random(size)
    (tmp_path / "file").write_bytes(data := dice.randbytes(1 << 20))
    with (tmp_path / "file").open("rb") as file:
        for count in (0, 1, 30, 300):
            drawn = dice.choices(range(len(data) - size + 1), k=count)
            for offsets in (drawn, sorted(drawn * 2), sorted(drawn, reverse=True)):
                found = page_cache.gather(file.fileno(), array("q", offsets), size, may_wait=True)
                assert found == b"".join(data[offset : offset + size] for offset in offsets)
        assert page_cache.gather(file.fileno(), array("q", [len(data) - size, len(data)]), size, may_wait=True) is None


@pytest.fixture
def reads(monkeypatch):
    """The names of the simulated files that are read."""
    names, pread = [], SimFile.pread
    monkeypatch.setattr(SimFile, "pread", lambda file, *where: names.append(file.name) or pread(file, *where))
    return names


def test_ids_that_rise_are_ruled_out_without_a_read_whatever_other_ids_there_are(reads):
    archive, dice = EagerArchive.open(SimDisk(), "pay-1", PLAIN, cache_bytes=0), Random(1)
    maker, numbers = HistoryMaker(dice), iter(range(100, 10**6))
    kinds = (new_id, lambda: f"order-{next(numbers)}", lambda: str(UUID(int=dice.getrandbits(128), version=4)))
    maker._new_id = lambda name: dice.choice(kinds)() if name != "t0" else "zzz"
    for _ in range(5):
        run(archive.seal(maker.segment(100, failed=2)))
    reads.clear()

    rising = [make() for make in kinds[:2] for _ in range(1000)]
    assert run_slices(SealedFiles(archive).may_contain(rising, segments=5)) == []
    assert reads == []
    run_slices(SealedFiles(archive).may_contain([kinds[2]()], segments=5))
    assert reads


def test_the_filters_in_memory_fit_into_the_cache_and_save_their_reads(reads):
    archive, maker = EagerArchive.open(SimDisk(), "pay-1", PLAIN, cache_bytes=4096 + 2200), HistoryMaker(Random(1))
    for _ in range(7):
        run(archive.seal(maker.segment(200)))
    files, ids = SealedFiles(archive), [*filter(None, maker.state.ids)]
    run_slices(files.may_contain(ids, segments=7))
    reads.clear()

    assert run_slices(files.may_contain(ids, segments=7)) == ids

    assert set(reads) == {"index/ids-00000000-00000003.run"}
    assert sum(len(one.memory or b"") for one in archive.index.runs) <= 2200


def test_runs_stay_few_and_a_start_reads_no_file_for_each_segment(reads, monkeypatch):
    monkeypatch.setattr(Archive, "list_segments", 16)
    disk, maker = SimDisk(), HistoryMaker(Random(1))
    archive = Archive.open(disk, "pay-1", PLAIN)
    for _ in range(86):
        run(archive.seal(maker.segment(3)))
    reads.clear()

    again = Archive.open(disk, "pay-1", PLAIN)

    assert [len(one.segments) for one in again.index.runs] == [64, 16, *[1] * 6]
    assert len(set(reads)) == 8 + 3 * 5 + 6 + 2  # runs, three files for each group, the later segments, their summaries
    assert again.files == archive.files
    ids = [*filter(None, maker.state.ids)]
    assert run_slices(SealedFiles(again).find(ids)).keys() == set(ids)


@pytest.mark.fast
def test_merges_keep_up_with_new_segments_without_any_idle_time(monkeypatch):
    # With such small steps, a segment of 100 rows needs more of them than each call does anyway.
    monkeypatch.setattr(runs, "STEP_PAGES", 1)
    monkeypatch.setattr(key_index, "STEP_PAGES", 1)
    monkeypatch.setattr(key_index, "STEPS_PER_CALL", 1)
    archive, maker = EagerArchive.open(SimDisk(), "pay-1", PLAIN), HistoryMaker(Random(1))

    for _ in range(7):
        run(archive.seal(maker.segment(100)))

    assert len(archive.index.runs) <= 3


def test_a_thorough_start_notices_that_an_old_file_is_gone():
    pair = SideBySide(Random(1))
    pair.seal(4, 20)
    pair.disk.remove(pair.archive.files[0].name)

    assert EagerArchive.open(pair.disk, "pay-1", PLAIN, is_thorough=True).segments == 0


def test_runs_are_not_merged_past_what_their_offsets_can_tell_apart(monkeypatch):
    monkeypatch.setattr("raftpay.core.history.index.run_set.ORDINALS_MAX", 50)
    archive, maker = EagerArchive.open(SimDisk(), "pay-1", PLAIN), HistoryMaker(Random(1))
    for _ in range(8):
        run(archive.seal(maker.segment(20)))

    assert [len(one.segments) for one in archive.index.runs] == [2] * 4


@pytest.mark.long
@pytest.mark.parametrize("page", ["filter", "leaf", "root", "gone", "unreadable", "another's"])
def test_a_damaged_run_costs_time_and_no_answer_and_is_rebuilt_as_it_was(page):
    pair, told = SideBySide(Random(3)), []
    pair.seal(5, 300)
    pair.archive.on_repaired.append(told.append)
    first, other = pair.archive.index.runs
    before, layout = read_whole(pair.disk, first.name), first.layout
    pages = {"filter": layout.filter.first_page, "leaf": layout.levels[0][0], "root": layout.levels[-1][0]}
    if page in pages:
        pair.disk.flip_bit(first.name, 4096 * pages[page] + 3)
    elif page == "unreadable":
        pair.disk.fail_sectors(first.name, 4096, len(before))
    else:
        pair.disk.remove(first.name)
        if page != "gone":
            pair.disk.create(first.name).pwrite(read_whole(pair.disk, other.name), 0)

    check_ids(pair)
    check_rows(pair)
    assert pair.archive.index.damaged == {first.name}
    while pair.archive.index.has_work:
        run(pair.archive.index.work())

    assert told == [first.name]
    assert read_whole(pair.disk, first.name) == before
    assert not [name for name in pair.disk.list("index") if name.endswith(".tmp")]
    check_ids(pair)
    assert not pair.archive.index.damaged


def test_a_merge_that_meets_damage_has_the_run_rebuilt_first():
    pair = SideBySide(Random(3))
    pair.seal(3, 300)
    first = pair.archive.index.runs[0]
    pair.disk.flip_bit(first.name, 4096 * first.layout.levels[0][0])

    pair.seal(1, 300)
    while pair.archive.index.has_work:
        run(pair.archive.index.work())

    assert [len(one.segments) for one in pair.archive.index.runs] == [4]
    check_ids(pair)


def test_on_a_full_disk_a_damaged_run_waits_and_still_gives_right_answers():
    pair = SideBySide(Random(3))
    pair.seal(2, 100)
    pair.disk.remove(pair.archive.index.runs[0].name)
    pair.disk.capacity_bytes = 0

    check_ids(pair)
    with pytest.raises(DiskFullError):
        run(pair.archive.index.work())

    assert not pair.archive.index.has_work
    check_ids(pair)


def test_a_start_rebuilds_only_the_runs_that_are_lost(reads):
    pair = SideBySide(Random(3))
    pair.seal(7, 30)
    pair.disk.flip_bit(pair.archive.index.runs[1].name, 20)
    reads.clear()

    pair.archive = EagerArchive.open(pair.disk, "pay-1", PLAIN)

    assert {int(name[8:16]) for name in reads if name.endswith(".parquet")} == {4, 5}
    check_ids(pair)


@pytest.mark.fast
@pytest.mark.parametrize("change", [-1, 1], ids=["older", "newer"])
def test_a_start_rebuilds_a_run_of_another_format_version(monkeypatch, change):
    pair = SideBySide(Random(3))
    with monkeypatch.context() as other_release:
        other_release.setattr(runs, "FORMAT_VERSION", runs.FORMAT_VERSION + change)
        pair.seal(1, 30)
    name = pair.archive.index.runs[0].name
    foreign = read_whole(pair.disk, name)

    pair.archive = EagerArchive.open(pair.disk, "pay-1", PLAIN)

    assert read_whole(pair.disk, name) != foreign
    check_ids(pair)


def test_a_start_with_one_run_lost_and_a_later_one_damaged_goes_on(monkeypatch):
    with monkeypatch.context() as unmerged:
        unmerged.setattr(EagerArchive.index_type, "unmerged", 99)
        pair = SideBySide(Random(3))
        pair.seal(2, 100)
    first, second = pair.archive.index.runs
    pair.disk.remove(first.name)
    pair.disk.flip_bit(second.name, 4096 * second.layout.levels[0][0])

    pair.archive = EagerArchive.open(pair.disk, "pay-1", PLAIN)

    check_ids(pair)
    pair.seal(1, 100)
    while pair.archive.index.has_work:
        run(pair.archive.index.work())
    assert [len(one.segments) for one in pair.archive.index.runs] == [2, 1]


def test_power_may_fail_at_every_operation_of_a_merge():
    for moment in range(1000):
        pair = SideBySide(Random(3))
        pair.seal(3, 12)
        segment = pair.maker.segment(10)
        pair.plain.seal(segment)
        pair.disk.interrupt(moment, PowerLossError())
        try:
            run(pair.archive.seal(segment))
            break
        except PowerLossError:
            pair.disk.crash()

        pair.archive = EagerArchive.open(pair.disk, "pay-1", PLAIN)
        run(pair.archive.seal(segment))

        check_ids(pair)
        assert [name for name in pair.archive.derived if name.endswith(".run")] == [
            f"index/{name}" for name in pair.disk.list("index") if name.endswith((".run", ".tmp"))
        ]
    assert [len(one.segments) for one in pair.archive.index.runs] == [4]


def test_reads_go_on_at_every_step_of_a_merge():
    pair = SideBySide(Random(3))
    pair.seal(3, 200)
    ids, segment = [*pair.plain.by_id], pair.maker.segment(10)
    finding = pair.files.find(ids)
    next(finding)

    for _ in pair.archive.seal(segment):
        assert run_slices(pair.files.find(ids[::9])).keys() == set(ids[::9])

    assert run_slices(finding).keys() == set(ids)


def test_only_jobs_wait_for_the_disk(tmp_path: Path, monkeypatch):
    archive, maker = Archive.open(RealDisk(tmp_path), "pay-1", PLAIN, cache_bytes=0), HistoryMaker(Random(1))
    for _ in range(3):
        run(archive.seal(maker.segment(1000)))
    ids, waits = [*islice(filter(None, maker.state.ids), 0, None, 10)], []
    for owner, name in ((RealFile, "pread"), (os, "open"), (os, "stat")):
        slow = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, slow=slow, **k: waits.append(slow) or slow(*a, **k))

    def jobs_of_a_search():
        slices, count = SealedFiles(archive).find(ids), 0
        for step in slices:
            assert not waits
            if isinstance(step, DiskJob):
                run(step.steps)
                count += 1
                waits.clear()
        assert not waits
        return count

    assert jobs_of_a_search() > 0
    file = RealDisk(tmp_path).open(archive.index.runs[0].name)
    can_try = native.IS_COMPILED and page_cache.gather(file.fileno(), array("q", [0]), 1, may_wait=False) is not None
    file.close()
    waits.clear()
    # Now the files are open, and the kernel has their pages.
    assert (jobs_of_a_search() == 0) == can_try
    archive.close()


@pytest.mark.fast
@pytest.mark.skipif(native.IS_COMPILED, reason="compiled code reads from the page cache")
def test_without_compiled_code_one_job_opens_and_reads_a_file(tmp_path):
    (tmp_path / "file").write_bytes(b"content")
    cache, jobs = ReadCache(), []

    def read():
        with closing(cache.open(RealDisk(tmp_path), "file")) as file:
            return cache.pread(file, 7, 0)

    assert run_jobs(cache.do(read), after_job=lambda: jobs.append(1)) == b"content"
    assert len(jobs) == 1


@pytest.mark.parametrize("damage", ["flipped", "cut short"])
@pytest.mark.parametrize("is_sifted", [False, True])
def test_a_damaged_file_is_not_taken_for_a_missing_key(tmp_path, damage, is_sifted):
    disk, hashes = RealDisk(tmp_path), array("Q", [17])
    disk.make_folder("index")
    head, path = written(disk, 0, hashes), tmp_path / "index/0"
    with closing(reader(disk, "index/0", head)) as whole:
        assert ordinals(whole, hashes, is_sifted=is_sifted) == [head.base]
    data = path.read_bytes()
    path.write_bytes(bytes(byte ^ 1 for byte in data) if damage == "flipped" else data[:4096])

    with closing(reader(disk, "index/0", head)) as damaged, pytest.raises(PageDamagedError):
        ordinals(damaged, hashes, is_sifted=is_sifted)


def test_an_attempt_that_needs_a_thread_leaves_no_cycle():
    cache = ReadCache()

    with no_cycles():
        assert cache.try_at_once(lambda: cache.each(lambda _: cache.before_waiting(), [1])) is None
