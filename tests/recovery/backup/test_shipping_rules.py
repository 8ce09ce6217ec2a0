"""When a node adds to the backup, what it counts as backed up, and what it repairs there.

test_log_shipper.py and test_snapshot_shipper.py have whole clusters.
"""

from contextlib import closing
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from raftpay.core.history.missing import mark_partial
from raftpay.core.replica.replay import apply_entry
from raftpay.core.replica.stored import StoredReplica
from raftpay.core.storage.atomic_files import run_steps
from raftpay.errors import CorruptionError, NotLeaderError
from raftpay.recovery.backup.catalog import BackupHistory
from raftpay.recovery.backup.rebuild import fetch_state
from raftpay.recovery.backup.repository import KEY, BackupRepository
from raftpay.recovery.backup.stores.bucket import END_MARKER
from raftpay.recovery.backup.takeover_records import TrustRecord
from raftpay_lab.sim.world.disk import SimDisk
from tests.harness.lone_node import CLUSTER, OLD, OWN, PARTS, RIVAL, START_INDEX, command, unavailable
from tests.harness.tables import case, nothing, table
from tests.recovery.backup.shipping import (
    CHECK_INTERVAL_S,
    LASTING_S,
    PUT_BLOCK,
    PUT_STATE,
    STUCK_S,
    count_requests,
    shipped_end,
    slow_down_target,
    start,
    stored,
)

DAY_S = 86_400
# The shipper merges this many small blocks into one.
MERGED_BLOCKS = 60
# So many payments fill a segment of history, which a snapshot seals.
SEALING_PAYMENTS = 40


def all_spans(node):
    return [(block.first, block.last) for block in node.backups.log(CLUSTER, OWN).since(0)]


def assert_restorable(node, shipper):
    assert shipper.shipped_index == node.raft.applied_index
    assert shipper.info.problem == ""
    backups = BackupRepository(node.backups.store)
    recipe = backups.history(CLUSTER, OWN, is_whole=False).recipe(node.raft.applied_index)
    disk = SimDisk()
    if recipe.snapshot is not None:
        fetch_state(disk, CLUSTER, recipe.snapshot, partial(backups.file, recipe))
    with closing(StoredReplica.open(disk, node.options, PARTS)) as replica:
        for entry in backups.entries(recipe):
            apply_entry(entry, replica.machine)
        assert replica.ledger.state_digest() == node.ledger.state_digest()


# ---- who ships


@table(
    "epoch, raft, ships",
    {
        "an open ledger": case({}, {}, ships=True),
        "a ledger that was closed for a successor": case({"is_open": False, "successor": RIVAL}, {}, ships=True),
        "a spare": case({}, {"is_voter": False, "is_spare": True}, ships=True),
        "a ledger that was never opened": case({"is_open": False}, {}, ships=False),
        "a test copy": case({"is_copy": True}, {}, ships=False),
        "a learner": case({}, {"is_voter": False}, ships=False),
        "a node without data": case({}, {"applied_index": 1}, ships=False),
    },
)
def test_only_a_member_of_a_ledger_that_took_payments_writes_to_the_target(node, epoch, raft, ships):
    node.change_epoch(**epoch)
    vars(node.raft).update(raft)
    shipper = start(node)

    node.run_s(CHECK_INTERVAL_S)

    assert bool(node.objects) == ships
    assert shipper.info.is_shipping == ships


@table(
    "options, wait_s",
    {
        "the leader": ({"leads": True}, STUCK_S),
        "the second follower": ({"name": "n4"}, 2 * STUCK_S),
        "the second follower, after two thirds of a short lease": ({"name": "n4", "lease_s": 3}, 2),
    },
)
def test_the_other_nodes_step_in_one_after_the_other_until_they_see_somebody_else_ship(node, options, wait_s):
    shipper = start(node, **options)

    node.run_s(wait_s - 0.1)
    assert shipped_end(node) == 0
    node.run_s(0.8)
    assert shipped_end(node) == START_INDEX
    node.ship(3, node.pay())
    node.run_s(1)
    assert not shipper.info.is_shipping
    node.pay()
    node.run_s(wait_s - 0.1)
    assert shipped_end(node) == 3
    node.run_s(1.2)
    assert all_spans(node) == [(1, 2), (3, 3), (4, 4)]


@table(
    "change",
    {
        "a caller waits": lambda node, shipper: node.loop.create_task(shipper.wait_covered(node.raft.last_index)),
        "a synchronous backup needs a snapshot": lambda _, shipper: shipper.request_snapshot(),
        "the target is too slow to wait": lambda node, _: slow_down_target(node),
    },
)
def test_a_leader_ships_at_once_if_payments_depend_on_it(node, change):
    node.ship(1, START_INDEX)
    shipper = start(node, leads=True, lease_s=30)
    node.run_s(0.1)
    last = node.pay()

    change(node, shipper)
    node.run_s(0.2)

    assert shipped_end(node) == last


@table(
    "peers, is_first",
    {
        "behind another follower": case(peers={}, is_first=False),
        "behind a follower that is down": case(peers={"is_connected": False}, is_first=True),
        "behind a follower that has no vote": case(peers={"is_voter": False}, is_first=True),
        "a leader without followers": case(leads=True, peers={"is_connected": False}, is_first=False),
    },
    leads=False,
)
def test_the_first_voter_that_follows_and_is_up_ships_at_once(node, leads, peers, is_first):
    for peer in node.raft.peers():
        vars(peer).update(peers)
    start(node, leads=leads, name="n1" if leads else "n4")

    node.run_s(0.3)

    assert bool(shipped_end(node)) == is_first


def test_a_node_that_has_stood_in_for_a_while_saves_states_too(node):
    """It takes over the states three seconds after the log."""
    shipper = start(node, leads=True)

    node.run_s(STUCK_S + 2)
    assert shipped_end(node) == START_INDEX
    assert shipper.shipped_index == 0
    node.run_s(3)
    assert_restorable(node, shipper)

    node.ship(3, node.pay())
    node.run_s(1)
    assert shipper.shipped_index == 0


def test_a_node_that_cannot_save_states_leaves_the_log_to_another(node):
    node.before[PUT_STATE] = unavailable
    start(node)
    node.run_s(5)  # It gives up its turn after three seconds of failures.

    node.pay()
    node.run_s(2)

    assert shipped_end(node) == START_INDEX


@table(
    "config, change, is_hurried",
    {
        "nobody waits": case(config={}, change=nothing, is_hurried=False),
        "a successor waits": case(config={}, change=lambda node: node.change_epoch(successor=RIVAL), is_hurried=True),
        "only a leader has a lease to lose": case(config={"lease_s": 30}, change=slow_down_target, is_hurried=False),
    },
)
def test_a_follower_ships_before_its_interval_is_over_only_for_a_successor(node, config, change, is_hurried):
    start(node, **config)
    node.run_s(0.1)
    last = node.pay()

    change(node)
    node.run_s(0.2)

    assert (shipped_end(node) == last) == is_hurried


@table(
    "has_snapshot, count, states",
    {
        "a short log": case(has_snapshot=False, count=1, states=1),
        "a long log": case(has_snapshot=False, count=3, states=2),
        "a long log that the snapshot outweighs": case(has_snapshot=True, count=3, states=1),
    },
)
def test_a_state_is_saved_once_the_log_outweighs_a_limit_and_the_snapshot(
    node, monkeypatch, has_snapshot, count, states
):
    """The limit of 400 bytes lies between one payment and three."""
    monkeypatch.setattr("raftpay.recovery.backup.snapshot_shipper._STATE_LOG_BYTES", 400)
    node.pay(4)
    if has_snapshot:
        node.take_snapshot()
    start(node)
    node.run_s(1)

    node.pay(count)
    node.run_s(2)

    assert len(stored(node, "states/")) == states


def test_a_healthy_backup_is_read_back_only_a_little_at_a_time(node, monkeypatch):
    monkeypatch.setattr("raftpay.recovery.backup.snapshot_shipper._READ_BACK_BYTES", 100)
    start(node, interval_s=1)
    for _ in range(3):
        node.pay()
        node.run_s(1)
    reads = []
    node.before["get log-"] = lambda: reads.append(round(node.schedule.now_s, -1))

    node.run_s(2 * CHECK_INTERVAL_S + 2)

    assert reads == [CHECK_INTERVAL_S, 2 * CHECK_INTERVAL_S]


def status_without_the_key(node, tmp_path):
    shipper = start(node, key=tmp_path / "backup.key")
    node.run_s(LASTING_S + 1)
    return shipper.info


def test_a_missing_key_is_reported_before_a_restored_ledger_opens(node, tmp_path):
    node.change_epoch(is_open=False)

    info = status_without_the_key(node, tmp_path)

    assert "backup.key" in info.failure
    assert info.behind_s < 1


def test_a_test_copy_needs_no_key(node, tmp_path):
    node.change_epoch(is_open=False, is_copy=True)

    info = status_without_the_key(node, tmp_path)

    assert info.failure == ""
    assert info.behind_s < 1


def test_small_blocks_are_merged_and_each_object_is_read_back_in_its_turn(node):
    shipper = start(node, interval_s=0.05)
    for _ in range(MERGED_BLOCKS + 2):
        node.pay()
        node.run_s(0.07)
    assert (1, START_INDEX + MERGED_BLOCKS) in all_spans(node)

    rot(node, stored(node, "log-")[-1])
    node.run_s(18)  # That includes two checks, each of which reads back 32 objects.

    assert_restorable(node, shipper)


def test_the_status_of_a_healthy_backup_has_no_complaint(node):
    shipper = start(node)

    node.run_s(LASTING_S + 2.3)

    assert shipper.info.behind_s < 1
    assert shipper.info.problem == ""
    assert shipper.info.failure == ""


@table("failing", {"a block": PUT_BLOCK, "a state": PUT_STATE})
def test_the_status_says_for_how_long_the_backup_has_lacked_something(node, failing):
    node.before[failing] = unavailable
    shipper = start(node)

    node.run_s(LASTING_S + 2.3)

    assert shipper.info.behind_s > LASTING_S + 1
    assert shipper.info.problem
    assert shipper.info.failure


def test_a_node_reports_when_the_backup_was_verified(node):
    shipper = start(node)
    shipper.verifications.start()
    node.backups.note_verified(BackupHistory(CLUSTER, OWN, [], []), 2)
    verified_ns = node.clock_ns()

    node.run_s(1)

    assert shipper.verifications.last_ns == verified_ns


def test_a_state_has_what_a_successor_needs_and_no_entry_is_shipped_before_it_is_applied(node):
    node.raft.options.tls = SimpleNamespace(cas_fingerprint="1" * 64)
    node.pay(2)
    node.pay(is_applied=False)
    node.machine.samples.extend([(1, 11), (4, 44), (5, 55)])  # Each is an index and a digest of the ledger.
    shipper = start(node, lease_s=30)

    node.run_s(4)

    history = node.backups.history(CLUSTER)
    (state,) = history.states
    (block,) = history.blocks
    assert state.index == 4
    assert state.link == block.after
    assert state.digest == node.ledger.state_digest()
    assert state.lease_s == 30
    assert state.peers["n3"] == "new3:1"
    _, samples = node.backups.read(block)
    assert samples == [(1, 11), (4, 44)]
    assert TrustRecord(node.backups.store, CLUSTER, OWN).differs_from("2" * 64)
    assert f"states/{END_MARKER}" in node.objects
    assert_restorable(node, shipper)


# ---- another log in the target


def meet_foreign_entry(node, index, *, leads, is_after_election, error=None):
    """The node has applied entry 4 and logged entry 5. Check that its shipper adds nothing, and return the shipper."""
    shipper = start(node, leads=leads, lease_s=30)
    if is_after_election:
        node.run_s(0.8)
        node.raft.term += 1
    node.pay(2)
    node.pay(is_applied=False)
    node.raft.error = error
    node.ship(3, 3)
    node.put_log(OWN, index, index, payload=command(1))
    blocks = stored(node, "log-")

    node.run_s(STUCK_S + 1)

    assert stored(node, "log-") == blocks
    return shipper


@pytest.mark.parametrize("is_after_election", [False, True])
@table(
    "index, leads",
    {
        "an entry that a follower may yet get": case(6, leads=False),
        "an entry that a leader has yet to apply": case(5, leads=True),
        "an entry that a deposed leader lacks": case(6, leads=True, error=NotLeaderError("n2")),
    },
    error=None,
)
def test_nothing_is_added_to_a_log_that_may_be_another_clusters(node, is_after_election, index, leads, error):
    shipper = meet_foreign_entry(node, index, leads=leads, is_after_election=is_after_election, error=error)

    assert shipper.fork == ""
    assert shipper.problem == ""
    assert shipper.is_confirmed == is_after_election  # What was confirmed before the election still counts.


@pytest.mark.parametrize("is_after_election", [False, True])
@table(
    "index, leads",
    {
        "another entry than a follower has": case(4, leads=False),
        "an entry that a leader lacks": case(6, leads=True),
    },
)
def test_an_entry_that_must_be_another_clusters_is_reported_until_it_is_gone(node, is_after_election, index, leads):
    shipper = meet_foreign_entry(node, index, leads=leads, is_after_election=is_after_election)

    assert f"log entry {index}" in shipper.fork
    assert f"log entry {index}" in shipper.problem
    assert shipper.is_confirmed is False

    del node.objects[stored(node, "log-")[-1]]
    node.run_s(1)
    assert shipper.is_confirmed is True
    assert shipper.fork == ""


def test_a_fork_inside_the_log_is_reported_until_a_snapshot_leads_past_it(node):
    requests = []
    node.raft.snapshots = SimpleNamespace(index=0, request=requests.append)
    shipper = start(node)
    for _ in range(2):
        node.pay()
        node.run_s(1)
    node.put_log(OWN, 3, 3, payload=command(1))

    node.run_s(CHECK_INTERVAL_S)
    assert "another cluster writes its log" in shipper.info.problem
    assert requests
    assert shipper.shipped_index == 0

    node.take_snapshot()
    node.run_s(2)
    assert_restorable(node, shipper)


# ---- before a stop


@table(
    "timeout_s, waited_s",
    {"a short timeout": (1, 1), "a long timeout": (60, LASTING_S)},
)
def test_a_stop_gives_up_on_a_failing_target_at_its_timeout_or_once_the_failure_has_lasted(node, timeout_s, waited_s):
    node.before[PUT_BLOCK] = unavailable
    shipper = start(node)

    stopping = node.loop.create_task(shipper.try_ship_all(timeout_s))

    node.run_s(waited_s - 0.1)
    assert not stopping.done()
    node.run_s(0.5)
    assert stopping.done()
    assert stopping.result() is False


@table(
    "shipped, is_complete",
    {
        "less than this node has applied": case(3, is_complete=False),
        "as much": case(4, is_complete=True),
        "more": case(5, is_complete=True),
    },
)
def test_a_stop_need_not_ship_what_another_node_has_shipped(node, shipped, is_complete):
    node.pay(2)
    node.pay(is_applied=False)
    node.ship(1, shipped)
    node.before["put"] = unavailable
    shipper = start(node)

    assert node.result_of(shipper.try_ship_all(1)) is is_complete


# ---- what counts as backed up


@pytest.mark.parametrize("lease_s", [None, 30])
@table(
    "blocks, is_covered",
    {
        "whole": case(blocks=[(1, 3), (4, 5)], is_covered=True),
        "a gap": case(blocks=[(1, 3), (5, 5)], is_covered=False),
        "too short": case(blocks=[(1, 4)], is_covered=False),
    },
)
def test_only_a_log_without_gaps_ends_a_wait_or_renews_a_lease(node, lease_s, blocks, is_covered):
    node.pay(3)
    node.put_state(OWN, index=3)
    for block in blocks:
        node.ship(*block)
    node.before["put"] = unavailable
    shipper = start(node, leads=True, lease_s=lease_s)
    node.run_s(0.2)

    waiting = node.loop.create_task(shipper.wait_covered(5))
    node.run_s(1)

    assert waiting.done() == is_covered
    if lease_s:
        assert (shipper.backed_up_at is not None) == is_covered


@pytest.mark.parametrize("gap", [1, 2])
def test_a_block_beyond_entries_that_were_never_shipped_counts_only_with_a_snapshot(node, gap):
    last = node.pay(20)
    node.take_snapshot(compacts=True)
    node.put_log(OWN, 1, node.journal.first_index - 1 - gap)
    node.before[PUT_STATE] = unavailable
    shipper = start(node, leads=True, lease_s=30)

    node.run_s(1)
    assert shipped_end(node) == last
    assert shipper.backed_up_at is None
    node.before.clear()
    node.run_s(2)
    assert shipper.backed_up_at is not None


@table(
    "is_own, age_s",
    {
        "its own log": case(is_own=True, age_s=0),
        "another log": case(is_own=False, age_s=2),
    },
)
def test_a_block_of_another_log_renews_no_lease(node, is_own, age_s):
    shipper = start(node, leads=True, lease_s=30)
    node.run_s(0.2)
    node.before["put"] = unavailable
    node.pay(2)
    node.ship(3, 3)
    if is_own:
        node.ship(4, 4)
    else:
        node.put_log(OWN, 4, 4, payload=command(1))

    node.run_s(2)

    assert int(node.target.clocks.age_s(shipper.backed_up_at)) == age_s


def test_what_a_follower_has_shipped_proves_nothing_about_what_was_acknowledged(node):
    node.raft.gate.passed_index = START_INDEX
    shipper = start(node, lease_s=30)

    node.run_s(1.5)

    assert shipper.shipped_index == START_INDEX
    assert shipper.backed_up_at is None


@pytest.mark.parametrize("folder", ["log-", "snapshots-", "tables-", "history/"])
def test_a_state_is_saved_only_after_all_that_it_needs(node, folder):
    node.pay(SEALING_PAYMENTS)
    node.take_snapshot()
    node.pay()
    node.backups.mark_ends(CLUSTER, OWN)
    node.before[f"put {folder}"] = unavailable
    shipper = start(node)

    node.run_s(2)
    assert stored(node, "states") == []
    assert shipper.shipped_index == 0
    assert "SlowDown" in shipper.info.problem

    node.before.clear()
    node.run_s(3)
    assert_restorable(node, shipper)


@pytest.mark.parametrize("is_shipped", [False, True], ids=["never shipped", "shipped and lost"])
def test_a_snapshot_makes_up_for_entries_that_the_journal_has_dropped(node, is_shipped):
    shipper = start(node)
    node.run_s(1)
    node.pay(30)
    if is_shipped:
        node.run_s(1)
        del node.objects[stored(node, "log-")[-1]]
    node.take_snapshot(compacts=True)
    assert node.journal.first_index > 3

    node.run_s(CHECK_INTERVAL_S + 1 if is_shipped else 2)

    assert_restorable(node, shipper)


def test_no_state_is_saved_for_a_snapshot_whose_log_was_dropped_during_its_upload(node):
    def compact():
        node.before.clear()
        node.pay(20)
        node.take_snapshot(compacts=True)

    node.pay()
    node.take_snapshot()
    node.before["put snapshots-pay-1-b/0"] = compact
    shipper = start(node)

    node.run_s(3)

    assert [state.start for state in node.backups.newest_states(CLUSTER, OWN)] == [node.raft.last_index]
    assert_restorable(node, shipper)


# ---- repairs


def test_a_lost_block_is_shipped_again_for_standbys_although_a_snapshot_covers_it(node):
    shipper = start(node)
    node.run_s(1)
    last = node.pay()
    node.run_s(1)
    del node.objects[stored(node, "log-")[-1]]
    node.take_snapshot()

    shipper.request_snapshot()
    node.run_s(1)

    assert shipped_end(node) == last


@pytest.mark.parametrize("lost", [(4,), (5, 6), (4, 6)], ids=str)
def test_exactly_the_lost_entries_are_shipped_again_however_many_blocks_that_takes(node, monkeypatch, lost):
    monkeypatch.setattr("raftpay.recovery.backup.snapshot_shipper.READ_BYTES_MAX", 1)
    node.ship(1, node.pay())
    node.take_snapshot()
    for index in range(4, node.pay(4) + 1):
        if index not in lost:
            node.ship(index, index)
    shipper = start(node)

    node.run_s(1)

    assert [block.last for block in node.backups.log(CLUSTER, OWN).since(0)] == [3, 4, 5, 6, 7]
    assert_restorable(node, shipper)


@pytest.fixture
def shipper(node):
    """It has backed up a snapshot with history and table files, and two blocks of one entry each."""
    node.pay(SEALING_PAYMENTS)
    node.take_snapshot()
    started = start(node)
    for _ in range(2):
        node.run_s(0.6)
        node.pay()
    node.run_s(0.6)
    return started


def rot(node, name):
    node.objects[name] = node.objects[name][:-1] + bytes([node.objects[name][-1] ^ 1])


@pytest.mark.parametrize("harm", [rot, lambda node, name: node.objects.pop(name)], ids=["damaged", "lost"])
@pytest.mark.parametrize(
    ("folder", "place"),
    [("log-", -1), ("log-", -2), ("states", 0), ("snapshots-", 0), ("history", 0), ("tables-", 0), ("tables-", -1)],
)
def test_whatever_a_restore_needs_is_shipped_again(node, shipper, harm, folder, place):
    harm(node, stored(node, folder)[place])

    node.run_s(CHECK_INTERVAL_S + 1)

    assert_restorable(node, shipper)


@pytest.fixture
def small_pieces(monkeypatch):
    monkeypatch.setattr("raftpay.recovery.backup.objects.PIECE_BYTES", 1000)


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize("harm", [rot, lambda node, name: node.objects.pop(name)], ids=["damaged", "lost"])
def test_a_piece_that_a_failed_upload_has_left_does_not_hide_the_loss_of_another(node, shipper, harm):
    name, piece, *_ = stored(node, f"history/{node.archive.files[0].digest.hex()}")
    node.objects[f"{name}.{'0' * 64}"] = node.objects[piece]
    harm(node, piece)

    node.run_s(6 * CHECK_INTERVAL_S)

    assert_restorable(node, shipper)


@pytest.mark.usefixtures("small_pieces")
def test_no_piece_of_an_intact_backup_is_removed(node, shipper):
    requests = count_requests(node, "delete", "get history/")

    node.run_s(6 * CHECK_INTERVAL_S)

    assert requests["get history/"] >= len(stored(node, "history/"))
    assert requests["delete"] == 0


@pytest.mark.usefixtures("small_pieces")
def test_a_file_stays_if_its_piece_exists_but_is_missing_from_a_listing(node, shipper):
    name, piece, *_ = stored(node, f"history/{node.archive.files[0].digest.hex()}")
    node.backups.objects.check_piece(name, listed=[])

    del node.objects[piece]
    with pytest.raises(CorruptionError, match=f"{piece} is missing"):
        node.backups.objects.check_piece(name, listed=[])


@pytest.mark.usefixtures("small_pieces")
def test_a_node_misses_a_piece_that_it_has_shipped_without_reading_anything_back(node, shipper, monkeypatch):
    monkeypatch.setattr("raftpay.recovery.backup.snapshot_shipper._READ_BACK_OBJECTS", 0)
    name, piece, *_ = stored(node, f"history/{node.archive.files[0].digest.hex()}")
    node.objects[f"{name}.{'0' * 64}"] = node.objects.pop(piece)

    node.run_s(CHECK_INTERVAL_S + 1)

    assert_restorable(node, shipper)


@pytest.mark.parametrize("offset_s", [-3600, 3600])
def test_a_backup_has_the_clusters_time_whatever_the_clock_of_its_shipper_says(node, offset_s):
    node.environment = replace(node.environment, clock_ns=lambda: node.clock_ns() + offset_s * 10**9)
    start(node)
    node.pay()
    node.run_s(2)

    history = node.backups.history(CLUSTER, OWN)
    for time_ns in (history.states[-1].taken_ns, history.blocks[-1].time_ns):
        assert abs(time_ns - node.ledger.time) < 3 * 10**9


def lack_history(node):
    run_steps(mark_partial(node.disk, node.archive.files))
    for file in node.archive.files:
        node.disk.remove(file.name)


@table(
    "change, advice",
    {
        "the node has not fetched it yet": (lack_history, "This node has no copy yet"),
        "the node may not delete": (lambda node: node.before.update(delete=unavailable), "out of the target"),
    },
)
def test_a_damaged_object_that_cannot_be_replaced_stays_and_is_reported(node, shipper, change, advice):
    name = f"history/{node.archive.files[0].digest.hex()}"
    rot(node, name)
    change(node)

    node.run_s(CHECK_INTERVAL_S + 1)

    assert advice in shipper.info.damage
    assert shipper.shipped_index == 0
    assert name in node.objects
    rot(node, name)  # That flips the bit back.
    node.run_s(2)
    assert shipper.info.damage == ""
    assert_restorable(node, shipper)


@table(
    "change, problem",
    {
        "damaged": (lambda node: node.disk.flip_bit(node.archive.files[0].name, 20), "was not backed up"),
        "missing": (lambda node: node.disk.remove(node.archive.files[0].name), "cannot be backed up without it"),
        "not fetched yet": (lack_history, "has not fetched yet"),
    },
)
def test_no_state_names_a_file_that_the_node_cannot_give(node, change, problem):
    checked = set()

    async def check_now(name):
        checked.add(name)

    node.scrubber = SimpleNamespace(check_now=check_now)
    node.pay(SEALING_PAYMENTS)
    node.take_snapshot()
    change(node)
    shipper = start(node)

    node.run_s(2)

    assert problem in shipper.info.problem
    assert stored(node, "states") == []
    assert checked == (set() if change is lack_history else {node.archive.files[0].name})


@pytest.mark.parametrize("name", ["n1", "n4"], ids=["the shipper", "another node"])
def test_a_target_with_another_key_gets_nothing(node, name):
    node.objects[KEY] = b"age1" + b"q" * 58  # It has the form of a public key.
    shipper = start(node, name=name)

    node.run_s(LASTING_S + 0.5)

    assert "are encrypted for age1" in shipper.info.failure
    assert stored(node, ("log-", "states")) == []


# ---- expiry


@table(
    "keep_days, change, is_kept",
    {
        "too old": case(keep_days=7, change=nothing, is_kept=False),
        "young enough": case(keep_days=11, change=nothing, is_kept=True),
        "no limit": case(keep_days=None, change=nothing, is_kept=True),
        "its loss is open": case(keep_days=7, change=lambda node: node.change_epoch(tracks_loss=True), is_kept=True),
        "this backup is not proven": case(
            keep_days=7, change=lambda node: node.before.update({PUT_STATE: unavailable}), is_kept=True
        ),
    },
)
def test_a_predecessors_backup_is_removed_only_when_it_is_old_and_no_longer_needed(node, keep_days, change, is_kept):
    old = node.put_state(OLD, age_s=10 * DAY_S)
    node.record(OLD).claim(OWN)
    node.put_state(OWN, index=2)
    node.restore(lineage=OWN)
    node.change_epoch(is_open=True)
    change(node)
    start(node, keep_days=keep_days)

    # The ledger has no time before its first write, so until then nothing can count as old.
    node.run_s(4)
    node.pay()
    node.run_s(3)

    assert (old.name in node.objects) == is_kept


def test_expiry_does_not_list_the_whole_target_in_every_round(node, monkeypatch):
    calls = []
    monkeypatch.setattr("raftpay.recovery.backup.snapshot_shipper.expire", lambda *_, **options: calls.append(options))
    start(node, keep_days=7)
    node.pay()

    node.run_s(2 * CHECK_INTERVAL_S)

    assert len(calls) == 1
