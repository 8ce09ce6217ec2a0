"""When the node that ships vouches for the backup, and what its checks of the target conclude."""

from types import SimpleNamespace

from raftpay.backup.repository import KEY
from raftpay.history.missing import mark_partial
from raftpay.storage.atomic_files import run_steps
from tests.backup.saving import fill_segment, object_of
from tests.backup.shipping import PUT_BLOCK, PUT_STATE, count_requests, shipped_spans, start, stored
from tests.lone_node import OWN, command, unavailable
from tests.tables import case, says, table


def started(node, **options):
    """Return a shipper that has saved its first state, and will check it ten seconds later."""
    shipper = start(node, **options)
    node.run_s(0.7)
    assert shipper.shipped_index == node.raft.applied_index
    return shipper


@table(
    "has_state, problem",
    {
        "the first state": case(has_state=False, problem="a snapshot is on its way"),
        "a later state": case(has_state=True, problem=""),
    },
)
def test_a_slow_state_is_a_problem_only_if_the_target_has_no_other(node, has_state, problem):
    if has_state:
        node.put_state(OWN, index=2)
    node.before[PUT_STATE] = lambda: node.delay_request(9)
    shipper = start(node)
    node.run_s(4)
    assert says(shipper.info.problem, problem)
    assert (shipper.info.behind_s < 1) == has_state


def test_a_state_waits_for_its_very_last_entry(node):
    shipper = started(node)
    node.before[PUT_BLOCK] = unavailable
    node.pay()
    shipper.request_snapshot()
    node.run_s(1)
    assert len(stored(node, "states")) == 1
    assert shipper.shipped_index == 0
    node.before.clear()
    node.run_s(1.5)
    assert len(stored(node, "states")) == 2
    assert shipper.shipped_index == 3


def test_entries_that_are_dropped_unshipped_while_a_state_is_saved_get_another_at_once(node):
    node.before[PUT_STATE] = lambda: node.delay_request(1)
    shipper = start(node)
    node.run_s(0.7)
    node.before.clear()
    node.pay(20)
    node.take_snapshot(compacts=True)
    node.run_s(2.5)
    assert len(stored(node, "states")) == 2
    assert shipper.shipped_index == 22


def test_a_repair_ends_where_the_gap_does(node):
    node.ship(4, node.pay(2))
    started(node)
    assert shipped_spans(node) == [(1, 3), (4, 4)]


def test_a_test_copy_ships_no_snapshot_even_on_request(node):
    node.change_epoch(is_copy=True)
    start(node).request_snapshot()
    node.run_s(1)
    assert node.objects == {}


def test_a_target_that_was_emptied_gets_its_key_and_the_trusted_cas_again(node):
    node.raft.options.tls = SimpleNamespace(cas_fingerprint="1" * 64)
    shipper = started(node)
    requests = count_requests(node, "pages trust-")
    node.run_s(8)
    assert requests.total() == 1

    node.objects.clear()
    shipper.request_snapshot()
    node.run_s(4)
    assert node.objects[KEY] == b"no key"
    assert len(stored(node, "trust-")) == 1


def test_a_node_whose_turn_comes_again_checks_the_target_at_once(node):
    started(node)
    node.raft.leader = "n1"
    node.run_s(1.2)
    del node.objects[stored(node, "log-")[0]]
    node.raft.leader = "n2"
    node.run_s(1.2)
    assert shipped_spans(node) == [(1, 2)]


def test_nothing_counts_as_backed_up_until_a_damaged_block_is_replaced(node):
    shipper = started(node)
    node.objects[stored(node, "log-")[0]] = b"damaged"
    node.before[PUT_BLOCK] = lambda: node.delay_request(2)
    node.run_s(11)
    assert shipper.shipped_index == 0
    node.run_s(2)
    assert shipper.shipped_index == 2


def test_a_node_that_is_fetching_history_replaces_a_damaged_file_that_it_has_already(node):
    node.pay()
    fill_segment(node, "u")
    node.take_snapshot()
    run_steps(mark_partial(node.disk, node.archive.files))
    started(node)
    name = object_of(node.archive.files[0])
    intact = node.objects[name]
    node.objects[name] = b"damaged"
    node.run_s(11)
    assert node.objects[name] == intact


def test_the_log_that_has_expired_is_not_shipped_again(node):
    node.pay()
    node.take_snapshot()
    node.ship(4, node.pay())
    started(node)
    assert shipped_spans(node) == [(4, 4)]


def test_of_a_lost_block_that_a_snapshot_covers_standbys_get_all_that_the_journal_has(node):
    shipper = started(node)
    node.pay(20)
    node.run_s(0.6)
    del node.objects[stored(node, "log-")[-1]]
    node.take_snapshot(compacts=True)
    shipper.request_snapshot()
    node.run_s(1)
    assert shipped_spans(node) == [(1, 2), (node.journal.first_index, 22)]
    assert shipper.shipped_index == 22


@table(
    "index, block, problem, wants_snapshot",
    {
        "it ends with the snapshot": case(3, {"payload": command(1)}, "", wants_snapshot=False),
        "it continues another snapshot": case(4, {"before": "f" * 16}, "at entry 3", wants_snapshot=True),
        "it has a later entry": case(5, {"payload": command(1)}, "at entry 5", wants_snapshot=True),
        "no snapshot could lead past it yet": case(6, {"payload": command(1)}, "at entry 6", wants_snapshot=False),
    },
)
def test_a_block_of_another_cluster_spoils_the_backup_from_the_snapshot_on(node, index, block, problem, wants_snapshot):
    reasons = []
    node.raft.snapshots = SimpleNamespace(index=3, request=reasons.append)
    shipper = started(node)
    node.pay()
    node.take_snapshot()
    for count in (0, 2, 1):
        node.pay(count)
        node.run_s(0.6)
    node.put_log(OWN, index, index, **block)
    shipper.request_snapshot()
    node.run_s(0.6)
    assert says(shipper.info.problem, problem)
    assert bool(reasons) == wants_snapshot
