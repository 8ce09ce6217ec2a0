"""Segments on the disk: whole or absent whenever power fails, equal on all nodes, not believed when a bit is wrong."""

from array import array
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from itertools import product
from random import Random
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec import structs

from raftpay.core.history import chain
from raftpay.core.history.archive import Archive
from raftpay.core.history.columns import genesis, segment_of, tables_of
from raftpay.core.history.groups import GroupFiles
from raftpay.core.history.other_copies import adopt_other_copies
from raftpay.core.history.parquet.store import ExpectedRows
from raftpay.core.history.queries import SealedFiles
from raftpay.core.history.verification import check_derived
from raftpay.core.ledger.row import RowColumns
from raftpay.core.ledger.sealed_history import SegmentRows
from raftpay.core.ledger.slices import run_slices
from raftpay.core.storage.atomic_files import read_whole
from raftpay.core.storage.disk import RealDisk
from raftpay.core.storage.snapshots import expand_file_lists, other_copy_name
from raftpay.errors import CorruptionError, DiskFullError, StorageError
from raftpay.model.results import NO_REFUSAL, Refusal
from raftpay_lab.sim.world.disk import PowerLossError, SimDisk
from tests.core.history.archives import CLUSTER, opened, sealed, segments
from tests.core.history.histories import PLAIN, STORE, HistoryMaker, run

STEADY = settings(derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])


def names(disk: SimDisk) -> list[str]:
    return disk.list("archive")


@settings(STEADY, max_examples=25)
@given(
    seed=st.integers(0, 2**32), rows=st.integers(0, 300), failed=st.integers(0, 3), largest=st.sampled_from((1, 2**40))
)
def test_what_is_sealed_reads_back_equal(seed: int, rows: int, failed: int, largest: int) -> None:
    maker = HistoryMaker(Random(seed), amount_max=largest, is_new=bool(seed % 2))
    segment = segment_of(maker.segment(rows, failed=failed))

    for table in (table for table in tables_of(segment.version) if len(segment.tables[table.name])):
        columns = segment.tables[table.name]
        data = STORE.encode(columns, {"said": "it's so"})
        again = STORE.decode("a file", data, ExpectedRows(columns.table, columns.first, len(columns)))

        assert STORE.about("a file", data)["said"] == "it's so"
        assert again.texts == columns.texts
        assert {name: column.tolist() for name, column in again.numbers.items()} == {
            name: column.tolist() for name, column in columns.numbers.items()
        }


def test_nodes_agree_on_the_digest_whatever_their_files_are() -> None:
    rows = segments(1, 50, 0, 70)
    one, other = SimDisk(1), SimDisk(2)
    sealed(one, rows)
    sealed(other, rows)

    assert names(one) == names(other)
    assert [name.split("-")[0] for name in names(one)] == ["00000000"] * 4 + ["00000001"] * 3 + ["00000002"] * 3
    # The key of the id index is the node's own.
    runs = [name for name in one.list("index") if name.endswith(".run")]
    assert all(read_whole(one, f"index/{name}") != read_whole(other, f"index/{name}") for name in runs)


def with_last(rows: SegmentRows, name: str, change: Callable[[Any], Any]) -> dict[str, RowColumns]:
    """The rows with one cell of the last one changed."""
    count = len(rows.cells.ids)
    cells, last = rows.cells.only([1] * (count - 1) + [0]), rows.cells.at(count - 1, 0)
    cells.extend([structs.replace(last, **{name: change(getattr(last, name))})])
    return {"cells": cells}


@pytest.mark.parametrize(
    "change",
    [
        lambda rows: {"time": rows.time + 1},
        lambda rows: with_last(rows, "id", lambda id_: id_ + "x"),
        lambda rows: with_last(rows, "reference", lambda reference: reference + "x"),
        lambda rows: with_last(rows, "code", lambda code: code ^ 1),
        lambda rows: with_last(rows, "timestamp", lambda timestamp: timestamp + 1),
        lambda rows: {"failed": [*rows.failed, "more"]},
        lambda rows: {"accounts": structs.replace(rows.accounts, ids=[*rows.accounts.ids[:-1], "other"])},
    ],
)
def test_another_value_anywhere_is_another_digest(change: object) -> None:
    rows = segments(2, 20)[0]
    assert callable(change)

    changed = structs.replace(rows, **change(rows))

    start = genesis(CLUSTER)
    assert segment_of(rows).digest(start) == segment_of(rows).digest(start)
    assert segment_of(changed).digest(start) != segment_of(rows).digest(start)


def test_each_value_of_version_4_counts_for_the_digest_of_an_otherwise_old_segment() -> None:
    rows = segments(2, 20)[0]
    of_accounts = {"callers": ["a", "", ""], "metadata": ["", "{}", ""], "first_rows": array("q", [0, 0, 1])}
    changes = [
        *({"refusals": [NO_REFUSAL, one]} for one in (Refusal(result=1), Refusal(place=1), Refusal(caller="a"))),
        *({"accounts": structs.replace(rows.accounts, **{name: cells})} for name, cells in of_accounts.items()),
        *(with_last(rows, name, lambda _: "a") for name in ("caller", "metadata", "transaction_id")),
    ]

    changed = [segment_of(structs.replace(rows, **change)) for change in changes]

    assert segment_of(rows).version == 1
    assert {segment.version for segment in changed} == {4}
    assert len({segment.digest(b"") for segment in changed}) == len(changes)


def test_texts_cut_in_another_place_are_another_digest() -> None:
    rows = segments(2, 20)[0]
    shifted = structs.replace(rows, failed=["ab", "c"])

    assert segment_of(structs.replace(rows, failed=["a", "bc"])).digest(b"") != segment_of(shifted).digest(b"")


@pytest.mark.parametrize("link", [2**31, 2**32 - 1, 2**32])
def test_a_link_beyond_32_bits_has_another_digest_than_what_it_would_wrap_to(link: int) -> None:
    segment = segment_of(segments(2, 20)[0])
    links = segment.transfers.numbers["link"]
    links[-1] = link
    digest = segment.digest(b"")

    links[:] = links.astype("<i4")

    assert segment.digest(b"") != digest


def test_each_segment_carries_the_digest_of_the_one_before() -> None:
    disk = SimDisk()
    archive = sealed(disk, segments(3, 10, 10, 10))

    manifests = [header.manifest for header in archive.sealed.headers]

    assert [manifest.previous for manifest in manifests] == [genesis(CLUSTER), manifests[0].digest, manifests[1].digest]
    assert all(
        manifest.digest[:16].hex() in file.name
        for manifest in manifests
        for file in archive.files
        if f"-{manifest.number:08d}" in file.name
    )


def test_a_segment_of_another_history_is_not_counted() -> None:
    disk, other = SimDisk(), SimDisk()
    sealed(disk, segments(3, 10, 10))
    sealed(other, segments(4, 10, 10))
    for name in names(disk):
        if name.startswith("00000001"):
            disk.remove(f"archive/{name}")
    for name in names(other):
        if name.startswith("00000001"):
            disk.create(f"archive/{name}").pwrite(read_whole(other, f"archive/{name}"), 0)

    assert opened(disk).segments == 1


def test_a_segment_that_lacks_a_file_is_not_counted_and_can_be_sealed_again() -> None:
    disk, rows = SimDisk(), segments(3, 10, 10, 10)
    sealed(disk, rows)
    disk.remove(f"archive/{next(name for name in names(disk) if name.startswith('00000001') and 'failed' in name)}")

    archive = opened(disk)

    assert archive.segments == 1
    run(archive.seal(rows[1]))
    run(archive.seal(rows[2]))
    assert opened(disk).segments == 3


def test_what_is_sealed_already_is_only_compared() -> None:
    disk, rows = SimDisk(), segments(5, 10, 10)
    archive = sealed(disk, rows)
    before = disk.operations

    run(archive.seal(rows[0]))

    assert disk.operations == before
    other = structs.replace(rows[0], time=rows[0].time + 1)
    with pytest.raises(CorruptionError, match="segment 0 on this disk differs from what the log gives"):
        run(archive.seal(other))


def operations(rows: list[SegmentRows]) -> int:
    disk = SimDisk()
    archive = sealed(disk, rows[:-1])
    before = disk.operations
    run(archive.seal(rows[-1]))
    return disk.operations - before


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
def test_power_may_fail_at_every_operation_of_sealing(seed: int) -> None:
    rows = segments(seed, 30, 30)
    for moment in range(operations(rows)):
        disk = SimDisk(seed * 1000 + moment)
        archive = sealed(disk, rows[:1])
        disk.interrupt(moment, PowerLossError())
        with pytest.raises(PowerLossError):
            run(archive.seal(rows[1]))
        disk.crash()

        again = opened(disk)

        assert again.segments in (1, 2)
        run(again.seal(rows[1]))
        assert again.segments == 2
        files = SealedFiles(again)
        wanted = [id_ for segment in rows for id_ in segment.cells.ids[:] + segment.failed if id_]
        assert run_slices(files.find(wanted)).keys() == set(wanted)
        assert not [name for folder in ("archive", "index") for name in disk.list(folder) if name.endswith(".tmp")]


def test_a_full_disk_changes_nothing_and_sealing_can_be_tried_again() -> None:
    rows = segments(6, 200, 200)
    disk = SimDisk()
    archive = sealed(disk, rows[:1])
    used, listed = (1 << 50) - disk.free_bytes(), names(disk)

    for room in (0, 1, 3000, 20_000, 40_000):
        disk.capacity_bytes = used + room
        with pytest.raises(DiskFullError):
            run(archive.seal(rows[1]))
        assert archive.segments == 1
    disk.capacity_bytes = 1 << 50
    run(archive.seal(rows[1]))

    assert archive.segments == 2
    assert set(listed) <= set(names(disk))


def test_derived_files_that_are_lost_are_made_again() -> None:
    disk, rows = SimDisk(), segments(7, 40, 0, 40)
    sealed(disk, rows)
    derived = disk.list("index")
    assert derived
    for name in derived:
        disk.remove(f"index/{name}")

    archive = opened(disk)

    assert archive.segments == 3
    wanted = [id_ for segment in rows for id_ in segment.cells.ids[:] + segment.failed if id_]
    assert run_slices(SealedFiles(archive).find(wanted)).keys() == set(wanted)
    assert [name for name in disk.list("index") if name.endswith(".lookup")]


class WithCatalogs(Archive):
    list_segments = 2


@pytest.mark.medium
@pytest.mark.parametrize("kind", [Archive, WithCatalogs])
def test_no_derived_file_keeps_the_archive_from_opening(kind, tmp_path) -> None:
    rows, ours, theirs = segments(7, 4, 4, 4), tmp_path / "ours", tmp_path / "theirs"
    for path, history in ((ours, rows), (theirs, segments(8, 4, 4))):
        path.mkdir()
        with closing(kind.open(RealDisk(path), CLUSTER, PLAIN)) as archive:
            for segment in history:
                run(archive.seal(segment))
    wanted = [id_ for segment in rows for id_ in segment.cells.ids[:] + segment.failed if id_]
    contents = [file.read_bytes() for file in sorted(tmp_path.glob("*/index/*"))]

    derived = sorted(ours.glob("index/*"))
    assert derived
    for file, content in product(derived, [b"", contents[0][:100], *contents, None]):
        file.unlink(missing_ok=True)
        if content is None:
            file.symlink_to(tmp_path)  # Not even root can open this.
        else:
            file.write_bytes(content)
        with closing(kind.open(RealDisk(ours), CLUSTER, PLAIN)) as archive:
            assert (archive.segments, run_slices(SealedFiles(archive).find(wanted)).keys()) == (3, set(wanted)), (
                file.name
            )


def test_fetched_segments_count_once_they_are_taken_in() -> None:
    leader, follower, rows = SimDisk(1), SimDisk(2), segments(8, 30, 40, 50)
    whole = sealed(leader, rows)
    archive = sealed(follower, rows[:1])
    for file in whole.files:
        if not follower.exists(file.name):
            follower.create(file.name).pwrite(read_whole(leader, file.name), 0)

    run(archive.take_in())

    assert archive.segments == 3
    assert [file.name for file in archive.files] == [file.name for file in whole.files]
    assert run_slices(SealedFiles(archive).find(rows[2].cells.ids[:])).keys() == {
        id_ for id_ in rows[2].cells.ids[:] if id_
    }


def test_a_fetched_file_that_is_corrupt_before_it_counts_is_missing_again() -> None:
    leader, follower, rows = SimDisk(1), SimDisk(2), segments(8, 30, 40)
    whole, archive = sealed(leader, rows), sealed(follower, rows[:1])
    for file in whole.files[len(archive.files) :]:
        follower.create(file.name).pwrite(read_whole(leader, file.name)[:-1], 0)

    with pytest.raises(CorruptionError):
        run(archive.take_in())

    assert [file for file in whole.files if follower.exists(file.name)] == archive.files


def test_a_state_names_lists_of_its_older_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """A snapshot named each file of history: 110 bytes for each, written anew every time."""
    monkeypatch.setattr(Archive, "list_segments", 3)
    disk = SimDisk()
    archive = sealed(disk, segments(10, *[20] * 8))

    named = archive.state_files

    assert [file.name for file in named if not file.name.endswith(".list")] == [
        file.name for header in archive.sealed.headers[6:] for file in header.files
    ]
    assert len(named) == 2 + sum(len(header.files) for header in archive.sealed.headers[6:])
    found = [file for file, is_here in expand_file_lists(disk, named) if is_here and not file.name.endswith(".list")]
    assert found == archive.files
    assert opened(disk).state_files == named


@pytest.mark.parametrize("repair", ["start", "scrub"])
def test_a_corrupt_list_is_made_again(monkeypatch: pytest.MonkeyPatch, repair: str) -> None:
    monkeypatch.setattr(Archive, "list_segments", 3)
    disk = SimDisk()
    archive = sealed(disk, segments(11, *[20] * 8))
    named = archive.state_files
    disk.flip_bit(named[0].name, 100)
    with pytest.raises(CorruptionError, match="the crc is wrong"):
        run(check_derived(named[0].name, disk.open))

    if repair == "start":
        archive = opened(disk)
    else:
        run(archive.rebuild_derived(named[0].name))

    run(check_derived(named[0].name, disk.open))
    assert archive.state_files == named


def test_a_step_checks_the_files_of_one_group_at_most() -> None:
    """Other jobs of the same thread run only between steps."""
    disk = SimDisk()
    archive = WithCatalogs.open(disk, CLUSTER, PLAIN)
    for segment in segments(11, *[2] * 6):
        run(archive.seal(segment))
    groups = GroupFiles(disk, archive.sealed, archive.list_segments)

    checked_counts = {len(groups.lists) for _ in groups.write()}

    assert checked_counts >= {1, 2}
    assert list(groups.lists) == archive.state_files


def test_a_changed_segment_is_said_when_its_derived_files_are_made() -> None:
    disk, rows = SimDisk(), segments(9, 60)
    archive = sealed(disk, rows)
    forged = segment_of(rows[0])
    forged.transfers.numbers["amount"][3] += 1
    header = archive.sealed.headers[0]
    name = chain.file_name(header.manifest, "transfers")
    data = archive.store.encode(forged.transfers, chain.file_metadata(header.manifest))
    for lost in (name, chain.lookup_name(header.manifest)):
        disk.remove(lost)
    disk.create(name).pwrite(data, 0)

    with pytest.raises(CorruptionError, match="the rows differ from those sealed"):
        opened(disk)


@settings(STEADY, max_examples=30)
@given(place=st.floats(0, 1, exclude_max=True), bit=st.integers(0, 7))
def test_a_flipped_bit_of_a_derived_file_costs_time_and_no_answer(place: float, bit: int) -> None:
    disk, rows = FLIPPED
    name = f"index/{next(name for name in disk.list('index') if name.endswith('.lookup'))}"
    file = disk.open(name)
    disk.flip_bit(name, int(place * file.size()), bit)

    archive = opened(disk)

    wanted = [id_ for id_ in rows[0].cells.ids[:] + rows[0].failed if id_]
    assert run_slices(SealedFiles(archive).find(wanted)).keys() == set(wanted)


FLIPPED = SimDisk(), segments(10, 50)
sealed(*FLIPPED)


def test_a_file_of_a_newer_release_is_named_as_such() -> None:
    disk = SimDisk()
    disk.make_folder("archive")
    newer = replace(segment_of(segments(11, 10)[0]), version=9)
    manifest = chain.manifest_of(newer, genesis(CLUSTER))
    for table in manifest.tables:
        data = STORE.encode(newer.tables[table], chain.file_metadata(manifest))
        disk.create(chain.file_name(manifest, table)).pwrite(data, 0)

    with pytest.raises(
        StorageError, match=r"format version 9 found, 1 or 4 or 5 expected\. Run the release that wrote it"
    ):
        opened(disk, STORE)


@pytest.mark.parametrize("bit", range(8))
def test_a_flipped_format_version_is_damage_and_no_newer_release(bit: int) -> None:
    disk, (rows,) = SimDisk(), segments(11, 10)
    archive = opened(disk, STORE)
    run(archive.seal(rows))
    manifest = archive.sealed.manifest(0)
    name, key = manifest.file_names[0], b"raftpay_format\x18\x01"
    disk.flip_bit(name, read_whole(disk, name).rindex(key) + len(key), bit)
    disk.remove(chain.lookup_name(manifest))

    with pytest.raises(CorruptionError, match=r"^archive/00000000-"):
        opened(disk, STORE)


def test_other_copies_are_adopted_one_segment_in_each_step() -> None:
    disk = SimDisk()
    archive = sealed(disk, segments(1, 5, 5))
    first, second = (header.files[0].name for header in archive.sealed.headers)
    for name in (first, second):
        disk.rename(name, other_copy_name(name))
    adopted: set[str] = set()

    steps = adopt_other_copies(disk, PLAIN, [first, second], adopted)

    assert [set(adopted) for _ in steps] == [{first}, {first, second}]
