"""An archive that knows its segments only from summaries gives the answers of a complete one, and becomes one."""

from contextlib import closing
from itertools import count
from random import Random

import pytest
from msgspec import msgpack, structs

from raftpay.core.history import chain
from raftpay.core.history.archive import Archive
from raftpay.core.history.missing import MARKER, is_partial
from raftpay.core.history.queries import SealedFiles
from raftpay.core.history.summaries import decode_summary, decode_summary_file, encode_summary_file
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.sealed_history import RowQuery
from raftpay.core.ledger.slices import HistoryWait, run_slices
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.storage.atomic_files import read_whole, save_durably
from raftpay.core.storage.snapshots import has_summaries, is_segment_file
from raftpay.errors import CorruptionError, DiskFullError, HistoryMissingError, StorageError
from raftpay.model import Account, Command, CreateAccounts, CreateTransfers, Transfer, TransferFlag
from raftpay_lab.sim.world.disk import PowerLossError, SimDisk
from raftpay_lab.sim.world.instrumented_parts import WatchedArchive
from raftpay_lab.sim.world.plain_store import PlainStore
from tests.core.history.archives import CLUSTER, segments
from tests.core.history.histories import PLAIN, STORE, run
from tests.core.history.sealed_on_disk import check_statements
from tests.core.ledger.random_cards import CardMaker
from tests.core.ledger.random_commands import CommandMaker
from tests.core.ledger.real import Real
from tests.core.ledger.side_by_side import SideBySide

ROWS = segments(5, *[12] * 10)
IDS = [id_ for segment in ROWS for id_ in segment.cells.ids[:] + segment.failed if id_]


class SmallArchive(Archive):
    """An archive with groups of three segments, whose indexes merge early."""

    list_segments = WatchedArchive.list_segments
    index_type, by_account_type = WatchedArchive.index_type, WatchedArchive.by_account_type


def opened(disk, store=PLAIN):
    return SmallArchive.open(disk, CLUSTER, store)


def complete(rows=ROWS, store=PLAIN):
    archive = opened(SimDisk(1), store)
    for segment in rows:
        run(archive.seal(segment))
    return archive


def copy_summaries(source, disk):
    disk.make_folder(chain.FOLDER)
    for file in source.summarised_files:
        if not is_segment_file(file.name):
            save_durably(disk, file.name, read_whole(source.disk, file.name))


def partial_of(source, store=PLAIN):
    archive = opened(SimDisk(2), store)
    copy_summaries(source, archive.disk)
    run(archive.take_summaries(source.summarised_files))
    archive.read_missing = lambda file: read_whole(source.disk, file.name)
    return archive


def contents_of(source, number):
    return {file.name: read_whole(source.disk, file.name) for file in source.sealed.headers[number].files}


def settled(archive):
    """Finish all background work, and return the files. The runs of the id index have each node's own hashes."""
    run(archive.finish())
    for index in archive.indexes:
        while index.has_work:
            run(index.work())
    while archive.summaries.has_work:
        run(archive.summaries.work(archive.segments))
    names = [f"{folder}/{name}" for folder in ("archive", "index") for name in archive.disk.list(folder)]
    return {name: None if "/ids-" in name else read_whole(archive.disk, name) for name in names}


class Forgetful:
    """Sealed history that can lose all its segments at any moment, and fetches each again when it is needed."""

    def __init__(self):
        self.source, self.fetched = opened(SimDisk()), 0
        self.forget()

    def seal(self, rows):
        run(self.source.seal(rows))
        run(self.archive.seal(rows))

    def forget(self):
        self.archive = partial_of(self.source)
        self.archive.read_missing, self._files = self.read, SealedFiles(self.archive)

    def read(self, file):
        self.fetched += 1
        return read_whole(self.source.disk, file.name)

    def __getattr__(self, name):
        return getattr(self._files, name)


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=pytest.mark.long) for seed in range(6)])
def test_with_missing_segments_a_ledger_answers_as_the_model_does_and_a_rehearsal_finds_all_needs(seed, monkeypatch):
    dice, maker = Random(seed), (CommandMaker if seed % 2 else CardMaker)(has_long_batches=True)
    pair, history, prepare = SideBySide(WindowSizes(8, 30)), Forgetful(), Ledger.prepare
    pair.real = Real(pair.sizes, page_limit=3, sealed=history)

    decoded = []

    def prepare_after_rehearsal(ledger, command):
        """Rehearse each request alone, as a leader does before it knows which ones will share a command."""
        history.forget()
        for request in decoded[-1].requests:
            run_slices(ledger.dry_run_reads(Command(1, [request])))
        for step in prepare(ledger, command):
            assert not isinstance(step, HistoryWait), "the leader would have logged a command that stalls"
            yield step

    if seed >= 2:
        monkeypatch.setattr(Ledger, "prepare", prepare_after_rehearsal)
    decoded.append(maker.first_command())
    pair.apply(decoded[-1])
    for _ in range(60):
        pair.tell(maker)
        history.forget()
        decoded.append(maker.command(dice))
        pair.apply(decoded[-1])
        history.forget()
        pair.ask(dice)
        pair.drop(dice)
    history.forget()
    pair.ask_everything()
    history.forget()
    check_statements(pair, dice)

    assert history.fetched > 50


def test_the_capture_of_an_old_adjusted_hold_needs_no_history_whatever_shares_its_command():
    history = Forgetful()
    ledger = Ledger(history, sizes=WindowSizes(1, 1))

    def apply(*requests):
        return [answer.results for answer in ledger.apply(Command(ledger.time + 1, [*requests]))]

    apply(CreateAccounts([Account("ann", "EUR"), Account("bob", "EUR")]))
    apply(CreateTransfers([Transfer("hold", "ann", "bob", 5, flags=TransferFlag.PENDING)]))
    apply(CreateTransfers([Transfer("raise", "", "", 9, flags=TransferFlag.ADJUST, target_id="hold")]))
    for segment in ledger.segments():
        history.seal(segment.rows())
        ledger.drop_before(segment.number + 1)
    for _ in range(3):
        apply()
    history.forget()
    assert "hold" not in ledger.tables.transfers.rows
    capture = Transfer("the-capture", "", "", None, flags=TransferFlag.POST_PENDING, target_id="hold")

    results = apply(CreateTransfers([capture]), CreateAccounts([Account("cy", "EUR")]))

    assert (results, history.fetched) == ([[0], [0]], 0)


@pytest.mark.parametrize("dropped", [0, 2, 4, 100])
def test_an_import_before_an_expiry_widens_only_the_searches_around_its_own_time(dropped):
    """Only command version 1 allowed such an import."""
    history = Forgetful()
    ledger = Ledger(history, sizes=WindowSizes(4, 8))

    def pay(*transfers, later_ns=10):
        answers = ledger.apply(Command(ledger.time + later_ns, [CreateTransfers([*transfers])]), version=1)
        assert not any(answers[0].results)

    ledger.apply(Command(1000, [CreateAccounts([Account("ann", "EUR"), Account("bob", "EUR")])]), version=1)
    for number in range(20):
        pay(Transfer(f"early-{number}", "ann", "bob", 1))
    pay(Transfer("hold", "ann", "bob", 1, flags=TransferFlag.PENDING, timeout_s=1))
    held_at = ledger.time
    pay(later_ns=2 * 10**9)
    for number in range(1, 13):
        pay(Transfer(f"import-{number}", "ann", "bob", 1, flags=TransferFlag.IMPORTED, timestamp=held_at + 5 * number))
    for number in range(30):
        pay(Transfer(f"late-{number}", "ann", "bob", 1))
    assert ledger.tables.transfers.is_out_of_order
    times = [time for block in ledger.tables.transfers.blocks for time in block.timestamps]
    for segment in ledger.segments()[:dropped]:
        history.seal(segment.rows())
        ledger.drop_before(segment.number + 1)
    history.forget()

    for time in (one + step for one in times for step in (-1, 0, 1)):
        first = next((row for row, found in enumerate(times) if found >= time), len(times))
        end = max((row + 1 for row, found in enumerate(times) if found <= time), default=0)
        assert run_slices(ledger._history.rows_between(time, time)) == (first, end)


def test_a_missing_segment_is_neither_empty_nor_corrupt():
    archive = partial_of(complete())
    archive.read_missing = None

    for read in (SealedFiles(archive).find(IDS[:1]), SealedFiles(archive).balanced_columns(0, 5)):
        with pytest.raises(HistoryMissingError):
            run_slices(read)
    assert run_slices(SealedFiles(archive).may_contain(IDS, segments=len(ROWS))) == IDS
    assert run_slices(SealedFiles(archive).find(["no segment has an id that is as long as this one is"])) == {}


def test_a_search_fetches_the_missing_segments_instead_of_finding_nothing():
    source = complete()
    currencies = ["EUR"] * 100
    rows = run_slices(SealedFiles(source).rows(RowQuery(0, source.sealed.end, 1000), currencies))
    query = RowQuery(0, source.sealed.end, 1000, reference=next(row.reference for row in rows if row.reference))

    found = run_slices(SealedFiles(partial_of(source)).rows(query, currencies))

    assert found == [row for row in rows if row.reference == query.reference]


@pytest.mark.parametrize("seed", range(2))
def test_segments_that_arrive_in_any_order_among_seals_and_restarts_give_the_same_archive(seed):
    source, dice = complete(ROWS[:7]), Random(seed)
    archive, later = partial_of(source), ROWS[7:]

    for number in dice.sample(range(7), 7):
        assert not archive.disk.list("index") or not any(map(chain.is_catalog, archive.disk.list("index")))
        run(archive.fill(number, contents_of(source, number)) if number % 3 else archive.seal(ROWS[number]))
        if later and len(archive.sealed.missing) < 5:
            run(archive.seal(later.pop(0)))
        missing = len(archive.sealed.missing)
        archive = opened(archive.disk)
        assert (archive.is_partial, len(archive.sealed.missing)) == (True, missing)

    assert settled(archive) == settled(complete())
    assert not is_partial(archive.disk)


def fetch_all(disk, source):
    with closing(opened(disk)) as archive:
        if not archive.segments:
            copy_summaries(source, disk)
            run(archive.take_summaries(source.summarised_files))
        assert archive.is_partial or not archive.sealed.missing
        for number in reversed(range(archive.segments)):
            run(archive.fill(number, contents_of(source, number)))
        return settled(archive)


@pytest.mark.medium
@pytest.mark.parametrize("error", [PowerLossError(), DiskFullError("no room")], ids=["power loss", "full disk"])
def test_fetching_goes_on_after_an_interruption_at_any_write(error):
    source = complete(ROWS[:4])
    expected = settled(source)
    for writes in count():
        disk = SimDisk(writes)
        disk.interrupt(writes, error)
        try:
            fetch_all(disk, source)
        except PowerLossError, StorageError:
            if isinstance(error, PowerLossError):
                disk.crash()
        else:
            if isinstance(error, PowerLossError) or writes > 150:
                break
        disk.interrupt(0, None)
        assert fetch_all(disk, source) == expected, writes
    assert writes > 50


def test_a_segment_with_an_index_but_without_its_files_is_still_missing():
    source = complete(ROWS[:4])
    archive = partial_of(source)
    run(archive.fill(2, contents_of(source, 2)))
    archive.disk.remove(source.sealed.headers[2].files[0].name)

    assert fetch_all(archive.disk, source) == settled(source)


def test_a_damaged_or_foreign_copy_is_refused_and_leaves_nothing_behind():
    source, foreign = complete(), complete(segments(6, *[12] * 4))
    archive = partial_of(source)
    right, before = contents_of(source, 3), archive.disk.list("archive")
    flipped = {name: data[:-1] + bytes([data[-1] ^ 1]) for name, data in right.items()}

    for wrong in (flipped, dict(zip(right, contents_of(foreign, 3).values(), strict=True))):
        with pytest.raises(CorruptionError):
            run(archive.fill(3, wrong))

    assert (3 in archive.sealed.missing, archive.disk.list("archive")) == (True, before)


def test_the_files_of_another_release_are_accepted_and_remembered():
    named, other = complete(ROWS[:4]), complete(ROWS[:4], STORE)
    archive = partial_of(named, STORE)

    for number in range(4):
        run(archive.fill(number, contents_of(other, number)))
    archive = opened(archive.disk, STORE)
    run(archive.finish())

    assert archive.summarised_files == other.summarised_files != named.summarised_files


@pytest.mark.parametrize("own_segments", [2, 3], ids=["part of a group", "a whole group"])
def test_a_node_with_files_of_another_release_keeps_and_names_the_lists_of_the_snapshot(own_segments):
    source, archive = complete(ROWS[:4]), complete(ROWS[:own_segments], STORE)
    listed = source.state_files[0]
    copy_summaries(source, archive.disk)

    run(archive.take_summaries(source.summarised_files))

    assert archive.state_files[0] == listed
    assert read_whole(archive.disk, listed.name) == read_whole(source.disk, listed.name)


def test_a_summary_that_hides_an_id_stops_the_node():
    source = complete(ROWS[:1])
    disk, name = SimDisk(), chain.summary_name(source.sealed.manifest(0))
    copy_summaries(source, disk)
    (summary,) = map(decode_summary, decode_summary_file(name, read_whole(disk, name)))
    save_durably(disk, name, encode_summary_file([msgpack.encode(structs.replace(summary, ids=summary.ids[1:]))]))
    archive = opened(disk)
    run(archive.take_summaries(source.summarised_files))

    with pytest.raises(StorageError, match="differs from the summary"):
        run(archive.fill(0, contents_of(source, 0)))


def test_a_start_refuses_any_damage_to_what_describes_the_missing_segments():
    source = complete()
    disk = partial_of(source).disk

    for name in [MARKER, *(file.name for file in source.summarised_files if not is_segment_file(file.name))]:
        for offset in range(0, len(read_whole(disk, name)), 97):
            disk.flip_bit(name, offset, 1)
            with pytest.raises(CorruptionError, match=f"{name}.*raftpay node rebuild"):
                opened(disk)
            disk.flip_bit(name, offset, 1)
    assert len(opened(disk).sealed.missing) == len(ROWS)


def test_a_damaged_summary_of_a_snapshot_is_refused_and_removed():
    source, archive = complete(), opened(SimDisk())
    copy_summaries(source, archive.disk)
    name = next(file.name for file in source.summarised_files if file.name.endswith(".summary"))
    archive.disk.flip_bit(name, 40, 1)

    with pytest.raises(CorruptionError, match=name):
        run(archive.take_summaries(source.summarised_files))
    assert (archive.segments, archive.disk.exists(name)) == (0, False)


def test_a_damaged_replacement_is_refused_and_removed():
    archive = complete(ROWS[:1])
    name = archive.sealed.headers[0].files[0].name
    intact = read_whole(archive.disk, name)
    save_durably(archive.disk, "copy", intact[:-20])

    with pytest.raises(CorruptionError):
        run(archive.replace(name, "copy"))
    assert (read_whole(archive.disk, name), archive.disk.exists("copy")) == (intact, False)


def test_a_replacement_with_other_bytes_that_a_crash_has_interrupted_can_be_finished():
    archive, peer = complete(ROWS[:4]), complete(ROWS[:4], PlainStore(padding_bytes=5))
    disk, name = archive.disk, archive.sealed.headers[2].files[0].name
    copy = read_whole(peer.disk, name)
    assert copy != read_whole(disk, name)
    save_durably(disk, "copy", copy)
    for _ in archive.replace(name, "copy"):
        if read_whole(disk, name) == copy:
            break

    restarted = opened(disk)
    assert restarted.sealed.headers[2].files[0] != peer.sealed.headers[2].files[0]
    save_durably(disk, "copy", copy)
    run(restarted.replace(name, "copy"))

    assert opened(disk).sealed.headers[2].files[0] == peer.sealed.headers[2].files[0]


def test_the_summaries_of_another_history_are_refused():
    source, own = complete(), complete(segments(6, 12, 12))
    copy_summaries(source, own.disk)

    with pytest.raises(CorruptionError, match="segment 1 of the snapshot differs"):
        run(own.take_summaries(source.summarised_files))
    assert (own.segments, is_partial(own.disk)) == (2, False)


def test_segments_of_an_earlier_release_get_their_summaries_in_the_background():
    disk = complete(ROWS[:8]).disk
    for name in disk.list("archive"):
        if name.endswith(".summary"):
            disk.remove(f"archive/{name}")
    archive = opened(disk)
    for segment in ROWS[8:]:
        run(archive.seal(segment))
    assert not has_summaries(archive.summarised_files)

    assert settled(archive) == settled(complete())
    assert has_summaries(archive.summarised_files)


def test_a_few_summaries_cover_any_number_of_segments():
    archive = Archive.open(SimDisk(), CLUSTER, PLAIN)
    for segment in segments(1, *[1] * 23):
        run(archive.seal(segment))

    assert [chain.number_in(file.name) for file in archive.summaries.covering(23)] == [15, 19, 21, 22]


def test_fetching_all_history_first_lists_the_folder_a_fixed_number_of_times(monkeypatch):
    source, archive, listed, list_folder = complete(), opened(SimDisk()), [], SimDisk.list
    monkeypatch.setattr(SimDisk, "list", lambda disk, folder="": listed.append(folder) or list_folder(disk, folder))

    for file in source.files:
        save_durably(archive.disk, file.name, read_whole(source.disk, file.name))
        run(archive.take_in(file.name))

    assert (archive.segments, listed) == (len(ROWS), ["archive"])
