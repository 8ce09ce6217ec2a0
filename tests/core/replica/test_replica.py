"""What a running replica does about failures, damage and missing history."""

import asyncio
import dataclasses
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

import raftpay
from raftpay.core.history.archive import Archive
from raftpay.core.history.chain import lookup_of
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.slices import DiskJob, ReadWait
from raftpay.core.replica.failed_entries import PAUSE_S, record_failure, try_read_failure
from raftpay.core.storage.atomic_files import read_parts, run_steps
from raftpay.core.storage.snapshots import SUMMARY_SUFFIX
from raftpay.errors import DamagedFileError, DivergedLedgerError, EntryFailedError, StorageError
from raftpay.model import Account, CreateAccounts, CreateTransfers, Transfer, TransferFlag
from raftpay.recovery.backup.catalog import SnapshotObject
from raftpay.recovery.backup.rebuild import fetch_state
from tests.core.raft.engine_group import PlainHost
from tests.core.replica.peer_files import PeerFiles
from tests.core.replica.sole_voter import SoleVoter
from tests.harness.lone_node import CLUSTER, lose_history
from tests.harness.tables import case, nothing, table

# The `replica` fixture starts with this many transfers.
PAID = 40
REFUND = CreateTransfers([Transfer("refund", "", "", None, flags=TransferFlag.REVERSAL, target_id="t3")])


@pytest.fixture
def replica(node):
    """It has sealed a segment of its transfers, and taken a snapshot."""
    replica = SoleVoter(node).lead()
    replica.pay(PAID)
    replica.take_snapshot()
    return replica


def test_history_is_sealed_and_indexed_and_a_stop_leaves_nothing_running(node, replica):
    assert replica.archive.segments == 1
    assert replica.ledger.segments() == []
    assert not any(index.has_work for index in replica.archive.indexes)

    replica.shut_down()
    node.run_s(1)

    assert not asyncio.all_tasks(node.loop)
    assert not replica.raft.failure.done()


def test_a_stop_waits_for_every_thread_that_uses_the_files(node):
    def start_thread(loop):
        thread = environment.threads(loop)
        running.add(thread)
        thread.stop = lambda: running.remove(thread)
        return thread

    running = set()
    environment = node.environment
    node.environment = dataclasses.replace(environment, threads=start_thread)
    replica = SoleVoter(node).lead()
    assert running

    replica.shut_down()

    assert not running


def test_raft_gets_the_digests_by_which_the_members_compare_their_ledgers(node, replica):
    digests = []
    replica.raft.record_digest = lambda index, digest, _turns: digests.append((index, digest))
    node.run_s(1)

    replica.pay(1)

    assert digests == [replica.machine.samples[-1]]


def own_balances(store):
    return next(
        file.name
        for file in set(store.newest.header.files) - set(store.previous.header.files)
        if file.name.endswith(".balances")
    )


@pytest.mark.parametrize(
    "choose",
    [own_balances, lambda store: store.newest.name, lambda store: store.previous.name],
    ids=["balances that only the newest snapshot names", "the newest snapshot", "the previous snapshot"],
)
def test_damage_that_a_start_gets_around_is_reported_and_repaired(node, replica, choose):
    replica.propose(CreateTransfers([Transfer("to-carol", "alice", "carol", 5)]))
    replica.pay(PAID - 1)
    replica.propose(CreateAccounts([Account("dave", "EUR")]))
    replica.take_snapshot()
    name = choose(replica.snapshots)
    disk = replica.shut_down()
    disk.flip_bit(name, 20)

    restarted = SoleVoter(node, disk)
    (damage,) = restarted.scrubber.damaged
    assert name in damage
    node.result_of(restarted.start(PlainHost()))
    node.run_s(5)

    report = restarted.scrubber.report
    assert report.found == 1
    assert report.repaired == 1
    assert restarted.scrubber.damaged == []
    assert not any(map(disk.is_damaged, disk.files()))
    assert restarted.snapshots.previous is not None
    assert restarted.ledger.transfer_count == 2 * PAID


def test_one_snapshot_replaces_a_damaged_one_even_if_payments_arrive_while_it_is_written(node, replica):
    def slow_disk():
        while is_disk_slow:
            yield

    replica.pay(1)
    replica.take_snapshot()
    name = replica.snapshots.newest.name
    disk = replica.shut_down()
    disk.flip_bit(name, 20)
    restarted = SoleVoter(node, disk)
    snapshots = restarted.raft.snapshots
    node.result_of(restarted.start(PlainHost()))
    is_disk_slow = True
    restarted.background.run(slow_disk(), nothing)
    node.run_s(5, until=lambda: snapshots.is_writing)
    index = restarted.raft.applied_index

    restarted.pay(1)
    node.run_s(1.5)
    assert snapshots.is_writing
    assert restarted.raft.applied_index > index
    is_disk_slow = False
    node.run_s(3)

    assert restarted.scrubber.damaged == []
    assert snapshots.index == index


def test_a_replica_that_has_diverged_does_not_start_again(node, replica):
    replica.raft.fail(DivergedLedgerError("it differs"))

    with pytest.raises(DivergedLedgerError):
        SoleVoter(node, replica.shut_down())


@table(
    "error, release, pauses",
    {
        "a bug": case(error=KeyError, release=raftpay.__version__, pauses=True),
        "a bug of another release": case(error=KeyError, release="0.0.1", pauses=False),
        "too little memory": case(error=MemoryError, release=raftpay.__version__, pauses=False),
    },
)
def test_an_entry_that_failed_is_shown_until_it_is_applied_and_never_skipped(node, monkeypatch, error, release, pauses):
    def fail(*_args, **_options):
        raise error

    replica = SoleVoter(node).lead()
    replica.pay(1)
    with monkeypatch.context() as patch:
        patch.setattr(Ledger, "apply", fail)
        patch.setattr("raftpay.core.replica.failed_entries.__version__", release)
        replica.pay(1)
    failed_index = replica.raft.last_index

    replica = SoleVoter(node, replica.shut_down())
    assert replica.failed_entry.index == failed_index
    replica.lead()
    assert replica.ledger.transfer_count == (1 if pauses else 2)
    node.run_s(PAUSE_S if pauses else 0)
    replica.pay(1)

    assert replica.ledger.transfer_count == 3
    assert replica.failed_entry is None
    assert try_read_failure(replica.disk) is None


def test_an_entry_that_failed_is_not_forgotten_when_an_earlier_one_is_applied(node):
    replica = SoleVoter(node).lead()
    disk = replica.shut_down()
    record_failure(disk, EntryFailedError(99, b"", MemoryError()))
    replica = SoleVoter(node, disk).lead()

    replica.pay(1)

    assert replica.failed_entry.index == 99
    assert try_read_failure(disk).index == 99


def in_job(kind):
    def report(replica, name):
        def steps():
            yield
            raise DamagedFileError(name, "damaged")

        job = kind(steps())
        replica.query_jobs.run(job, lambda: errors.append(job.error.name))
        errors = []
        replica.node.run_s(0.1)
        assert errors == [name]

    return report


@table(
    "report",
    {
        "a peer": lambda replica, name: replica.raft.files.on_damaged[-1](name),
        "the sealer": lambda replica, name: replica.sealer.on_damaged[-1](name),
        "a job": in_job(DiskJob),
        "a wait for pages": in_job(ReadWait),
    },
)
def test_a_file_that_anybody_finds_damaged_is_checked_at_once(node, replica, report):
    for name in (replica.archive.files[-1].name, next(iter(replica.scrubber.table_files))):
        replica.disk.flip_bit(name, 20)
        report(replica, name)
    node.run_s(1)

    assert replica.scrubber.report.found == 2


def test_damage_that_nobody_reads_is_found_and_repaired(node, replica):
    replica = SoleVoter(node, replica.shut_down(), scrubs_every_s=4).lead()
    for name in (replica.snapshots.newest.name, replica.archive.index.runs[0].name):
        replica.disk.flip_bit(name, 20)

    node.run_s(3)

    assert replica.scrubber.damaged == []
    assert replica.scrubber.report.found == 2
    assert replica.scrubber.report.repaired == 2
    assert not replica.disk.is_damaged(replica.snapshots.newest.name)


@table(
    "segments, hands_over",
    {
        "little to scan": case(segments=4, hands_over=False),
        "much to scan": case(segments=5, hands_over=True),
    },
)
def test_a_damaged_index_is_rebuilt_and_a_leader_that_must_scan_much_hands_over(node, replica, segments, hands_over):
    reasons = []
    replica.raft.request_handover = reasons.append
    index = replica.archive.index

    index.distrust(index.runs[0].name)
    index.report_damaged(segments)
    node.run_s(1)

    assert index.damaged == set()
    assert len(reasons) == hands_over


def test_an_entry_waits_for_the_repair_of_the_history_that_it_needs(node, replica):
    name = next(file.name for file in replica.archive.files if "transfers" in file.name)
    replica = SoleVoter(node, replica.shut_down()).lead()
    replica.disk.flip_bit(name, 20)
    replica.disk.fail_sectors(lookup_of(name), 0, 1 << 16)

    replica.propose(REFUND)
    node.run_s(2)
    assert replica.ledger.transfer_count == PAID
    assert len(replica.scrubber.damaged) == 1
    replica.disk.flip_bit(name, 20)  # That flips the bit back.
    node.run_s(2)

    assert replica.ledger.transfer_count == PAID + 1
    assert replica.scrubber.report.found == 2
    assert replica.scrubber.report.repaired == 2 - len(replica.scrubber.damaged)


@pytest.mark.parametrize(("copy", "transfer_count"), [("intact", PAID + 1), ("none", PAID)])
def test_an_entry_is_applied_as_soon_as_its_table_is_repaired_or_else_tried_again_later(
    node, replica, monkeypatch, copy, transfer_count
):
    peers = PeerFiles(replica.disk.files())
    peers.copies = [copy]
    replica.raft.files.connected = peers.connected
    monkeypatch.setattr(type(replica.raft.files), "fetch", peers.fetch)
    name = min(replica.snapshots.tables.in_use)
    replica.disk.flip_bit(name, 20)

    replica.pay(1)
    peers.copies = ["intact"]
    node.run_s(0.3)
    assert replica.scrubber.report.found == 1
    assert replica.ledger.transfer_count == transfer_count

    node.run_s(1)
    assert replica.ledger.transfer_count == PAID + 1


def test_the_end_of_a_repair_does_not_end_a_later_pause(node, replica):
    replica.pause_for_repair(min(replica.snapshots.tables.in_use))
    node.run_s(0.3)

    replica.raft.pause_applying()
    replica.pay(1)
    node.run_s(1)

    assert replica.ledger.transfer_count == PAID


@pytest.mark.parametrize("is_lazy", [False, True])
def test_the_history_of_a_peers_snapshot_is_indexed_or_known_to_be_missing_at_once(node, replica, is_lazy):
    info = replica.snapshots.newest
    snapshot = SnapshotObject(info.index, info.term, info.digest.hex())
    empty = SoleVoter(node).lead()
    fetch_state(empty.disk, CLUSTER, snapshot, lambda name, _: read_parts(replica.disk, name), is_lazy=is_lazy)
    run_steps(empty.machine.take_in_all(info.header.files, is_lazy=is_lazy))

    empty.machine.load(replica.snapshots.chunks(info))()

    assert empty.raft.history.is_partial == is_lazy
    node.run_s(0.3)
    assert not any(index.has_work for index in empty.archive.indexes)


class Source:
    name = "a source"
    note_damaged = nothing

    def __init__(self):
        self.files = {}

    async def fetch(self, file):
        if file.name not in self.files:
            raise StorageError("it is away")
        return self.files[file.name]


def test_an_entry_waits_for_missing_history_which_is_indexed_once_it_is_whole(node, replica):
    disk = replica.shut_down()
    files = disk.files()
    lose_history(disk, replica.snapshots.newest)
    replica = SoleVoter(node, disk)
    replica.fetcher.sources.append(source := Source())
    replica.lead()

    replica.propose(REFUND)
    assert replica.ledger.transfer_count == PAID
    assert replica.raft.history.is_holding_up_log is True
    source.files = files
    node.run_s(10)

    assert replica.ledger.transfer_count == PAID + 1
    assert replica.fetcher.info is None
    assert not any(index.has_work for index in replica.archive.indexes)
    assert replica.raft.snapshot_index < replica.raft.applied_index


def test_a_start_begins_to_fetch_missing_history_and_a_stop_ends_that(node, replica):
    def never_answer(_file):
        downloads.append(node.loop.create_future())
        return downloads[-1]

    downloads = []
    disk = replica.shut_down()
    lose_history(disk, replica.snapshots.newest)
    replica = SoleVoter(node, disk)
    replica.fetcher.sources.append(SimpleNamespace(name="a slow source", fetch=never_answer))

    node.result_of(replica.start(PlainHost()))
    replica.shut_down()

    assert [download.cancelled() for download in downloads] == [True]


@pytest.mark.parametrize("is_as_named", [True, False])
def test_history_that_arrived_in_other_bytes_than_the_snapshot_names_gets_a_new_one(replica, is_as_named):
    reasons = []
    replica.raft.snapshots.request = reasons.append
    replica.archive.has = lambda _file: is_as_named

    replica._compared_snapshot = None  # As for a snapshot that has just been fetched.
    replica.node.run_s(3)

    assert len(reasons) == (0 if is_as_named else 1)


@pytest.mark.parametrize("is_as_named", [True, False])
def test_a_list_of_files_that_differs_from_the_snapshots_gets_a_new_one(node, monkeypatch, is_as_named):
    monkeypatch.setattr(Archive, "list_segments", 1)
    replica = SoleVoter(node).lead()
    replica.pay()
    replica.take_snapshot()
    reasons = []
    replica.raft.snapshots.request = reasons.append
    (listing,) = replica.archive.state_files
    if not is_as_named:
        monkeypatch.setattr(Archive, "state_files", [replace(listing, digest=bytes(32))])

    replica._compared_snapshot = None  # As for a snapshot that has just been fetched.
    replica.node.run_s(3)

    assert len(reasons) == (0 if is_as_named else 1)


def test_derived_files_that_a_full_disk_kept_in_memory_are_written_once_there_is_room(node, replica):
    disk = replica.shut_down()
    lookup = lookup_of(replica.archive.files[-1].name)
    disk.remove(lookup)
    disk.capacity_bytes = 0
    replica = SoleVoter(node, disk).lead()
    assert not disk.exists(lookup)

    disk.capacity_bytes = 1 << 30
    node.run_s(10)

    assert disk.exists(lookup)
    assert not replica.raft.failure.done()


def test_a_failed_write_of_a_derived_file_that_was_kept_in_memory_stops_the_node(node, replica):
    def fail():
        yield
        raise StorageError("io")

    disk = replica.shut_down()
    disk.remove(lookup_of(replica.archive.files[-1].name))
    disk.capacity_bytes = 0
    replica = SoleVoter(node, disk)
    replica.archive.disk.write_back = fail

    node.result_of(replica.start(PlainHost()))
    node.run_s(0.1)

    assert str(replica.raft.failure.result()) == "io"


def test_a_start_writes_the_summaries_that_an_older_release_has_not(node):
    replica = SoleVoter(node, version=5).lead()
    replica.pay()
    replica.take_snapshot()
    disk = replica.shut_down()
    (summary,) = (name for name in disk.files() if name.endswith(SUMMARY_SUFFIX))
    disk.remove(summary)

    SoleVoter(node, disk).lead()

    assert disk.exists(summary)


def test_only_a_long_backlog_is_read_ahead(node, monkeypatch):
    monkeypatch.setattr("raftpay.core.replica.replica.BACKLOG_MIN", 3)
    monkeypatch.setattr("raftpay.core.replica.replica._READ_AT_ONCE_BYTES", 1)
    replica = SoleVoter(node).lead()
    for _ in range(3):
        replica.pay(1)
    last = replica.raft.commit_index

    def read_ahead_from(first):
        return [index for index, _ in replica.backlog_from(first)]

    payments = [last - 2, last - 1, last]
    assert read_ahead_from(1) == payments
    assert read_ahead_from(last - 3) == payments
    assert read_ahead_from(last - 2) == []
