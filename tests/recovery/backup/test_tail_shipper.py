"""With a synchronous backup, an entry is applied only once every possible successor will find it."""

import asyncio
import gc
import weakref
from types import SimpleNamespace

import pytest

from raftpay.config import BackupConfig
from raftpay.core.replica.backup_mode import end_event
from raftpay.errors import DamagedFileError, StorageError
from raftpay.recovery.backup.repository import KEY
from raftpay.recovery.backup.tail_shipper import TailShipper
from tests.harness.lone_node import CLUSTER, OWN, RIVAL, SYNCHRONOUS_TERM, URL, command, unavailable
from tests.harness.tables import case, nothing, table
from tests.recovery.backup.shipping import count_requests, stored

UPLOAD = "put log-pay-1-b.tail/0"
# The log indexes with which the `tail` fixture starts.
BACKED_UP = 3
LAST_WAITING = 5


@pytest.fixture
def tail(node):
    """Entry 3 is applied and backed up, and entries 4 and 5 wait."""
    node.backup_config = BackupConfig(URL, lease_s=2, synchronous=True)
    node.begin_synchronous_backup()
    node.ship(1, node.pay())
    node.put_state(OWN, index=BACKED_UP)
    node.pay(2, is_applied=False)
    node.raft.gate.note_applied_elsewhere = node.raft.release
    node.wants_snapshot = False
    shipper = TailShipper(node.target, SimpleNamespace(request_snapshot=lambda: setattr(node, "wants_snapshot", True)))
    node.result_of(shipper.mark_target(term=SYNCHRONOUS_TERM))
    yield shipper
    assert node.raft.failures == []


def ship(node, tail, seconds=0.3):
    """Let the shipper work, and return the index up to which the log is applied then."""
    tail.ship()
    node.run_s(seconds)
    return node.raft.applied_index


def lose(node, start):
    for name in [name for name in node.objects if name.startswith(start)]:
        del node.objects[name]


def next_term(node):
    node.raft.term += 1


def compact(node):
    node.journal.compact_to(node.pay(30, is_applied=False))


def put_foreign_entry(index, **options):
    """Return a change that backs up an entry which differs from this node's, under this cluster's id."""
    return lambda node: node.put_log(OWN, index, index, payload=command(1), **options)


def assert_no_problem(node, tail):
    assert tail.problem == ""
    assert not tail.has_found_fork
    assert not tail.has_failed_to_store
    assert not node.wants_snapshot


@table(
    "change",
    {
        "all is well": nothing,
        "an earlier leader has stored some": lambda node: node.ship(4, 4, is_tail=True),
        "an earlier leader has stored all": lambda node: node.ship(4, 5, is_tail=True),
        "an earlier leader has left a gap": lambda node: node.ship(5, 5, is_tail=True),
        "the backup has no lease": lambda node: setattr(node.target, "config", BackupConfig(URL)),
    },
)
def test_a_new_leader_releases_entries_once_its_own_backup_has_them(node, tail, change):
    change(node)

    assert ship(node, tail) == LAST_WAITING

    assert_no_problem(node, tail)
    assert node.backups.history(CLUSTER).end == LAST_WAITING


@table(
    "change",
    {
        "a follower": lambda node: node.raft.step_down(),
        "nothing of this term is committed": next_term,
        "a successor": lambda node: node.record(OWN).claim(RIVAL),
    },
)
def test_a_node_without_authority_releases_nothing_and_reports_no_problem(node, tail, change):
    change(node)

    assert ship(node, tail) == BACKED_UP

    assert_no_problem(node, tail)


@table(
    "change, problem",
    {
        "another target": (lambda node: lose(node, "end-"), "lacks its marker"),
        "no state": (lambda node: lose(node, "states/"), "no snapshot"),
        "the journal has dropped what the target lacks": (compact, "no snapshot"),
        "another entry in the log": (put_foreign_entry(4), "this cluster lacks"),
        "another entry in the tail": (put_foreign_entry(4, is_tail=True), "this cluster lacks"),
        "a later entry": (put_foreign_entry(6), "this cluster lacks"),
        "a later state": (lambda node: node.put_state(OWN, index=6), "this cluster lacks"),
        "the upload fails": (lambda node: node.before.update({UPLOAD: unavailable}), "writing"),
        "the listing fails": (lambda node: node.before.update({"pages end-": unavailable}), "listing"),
    },
)
def test_a_new_leader_that_cannot_rely_on_the_backup_releases_nothing_and_says_why(node, tail, change, problem):
    change(node)

    assert ship(node, tail) == BACKED_UP

    assert problem in tail.problem
    assert tail.has_found_fork == (problem == "this cluster lacks")
    assert tail.has_failed_to_store == (problem == "writing")
    assert node.wants_snapshot == (problem == "no snapshot")


@pytest.mark.parametrize("request_", ["pages states", UPLOAD, "pages end-"])
@table(
    "event",
    {
        "a successor": lambda node: node.record(OWN).claim(RIVAL),
        "a new term": next_term,
        "no longer the leader": lambda node: node.raft.step_down(),
        "the mode ends": lambda node: node.apply(end_event("admin")),
    },
)
def test_a_change_of_authority_before_the_last_answer_prevents_the_release(node, tail, request_, event):
    node.before[request_] = lambda: event(node)

    assert ship(node, tail) == BACKED_UP


@table(
    "is_tail, has_state, applied",
    {
        "a block in the tail": case(is_tail=True, has_state=True, applied=BACKED_UP),
        "a block in the log": case(is_tail=False, has_state=True, applied=LAST_WAITING),
        "a block in a log without a state": case(is_tail=False, has_state=False, applied=LAST_WAITING),
    },
)
def test_after_a_takeover_only_what_another_node_has_applied_is_released(node, tail, is_tail, has_state, applied):
    node.ship(4, 5, is_tail=is_tail)
    node.record(OWN).claim(RIVAL)
    if not has_state:
        lose(node, "states/")

    assert ship(node, tail) == applied


@pytest.mark.parametrize("fails", [False, True])
def test_a_block_that_overtakes_another_waits_for_it(node, tail, fails):
    def slow():
        node.before.clear()
        node.delay_request(1)
        if fails:
            unavailable()

    node.before[UPLOAD] = slow
    ship(node, tail)
    node.pay(is_applied=False)

    assert ship(node, tail) == BACKED_UP
    assert [block.last for block in node.backups.log(CLUSTER, OWN).tail(6)] == [6]
    node.run_s(1)
    assert node.raft.applied_index == (BACKED_UP if fails else 6)
    assert ship(node, tail) == 6
    assert node.backups.history(CLUSTER).end == 6
    assert tail.problem == ""
    assert tail.has_failed_to_store is False


@table(
    "recorded_s, renews",
    {
        "it shows this lease": case(recorded_s=2, renews=True),
        "it shows a shorter lease": case(recorded_s=1, renews=False),
    },
)
def test_a_listing_renews_the_lease_from_its_start_and_only_if_it_shows_that_lease(node, tail, recorded_s, renews):
    node.record(OWN).watch(recorded_s)
    node.before["pages end-"] = lambda: node.delay_request(1)
    began_at = node.target.clocks.lease_now()

    assert ship(node, tail, 1.5) == LAST_WAITING

    assert tail.listed_at == (pytest.approx(began_at, abs=0.1) if renews else None)


def test_a_leader_goes_on_through_many_terms_with_more_entries_than_workers(node, tail):
    node.before[UPLOAD] = lambda: node.delay_request(0.1)
    for _ in range(2):
        next_term(node)
        for _ in range(6):  # There are four workers.
            node.pay(is_applied=False)
            tail.ship()  # `ship` calls this again at once, so that two workers compete for the entry.
            ship(node, tail, 0.01)

        assert ship(node, tail) == node.raft.commit_index


def test_a_target_without_a_backup_is_not_marked(node, tail):
    node.objects.clear()

    with pytest.raises(StorageError, match="no snapshot"):
        node.result_of(tail.mark_target(term=3))

    assert node.objects == {}


@table("gap", {"it reaches back": 0, "it lacks one entry": 1})
def test_the_journal_must_reach_back_to_the_end_of_the_backup(node, tail, gap):
    last = node.pay(20, is_applied=False)
    node.ship(4, node.journal.files[-1].first_index - 1 - gap, is_tail=True)
    released = last - 1
    node.raft.release(released)
    node.journal.compact_to(released)

    assert ship(node, tail) == (released if gap else last)
    assert node.wants_snapshot == bool(gap)


@pytest.mark.parametrize(
    ("error", "checked"), [(DamagedFileError("journal", "damaged"), ["journal"]), (KeyError(), [])]
)
def test_damage_is_left_to_the_scrubber_and_a_bug_stops_the_leader(node, tail, error, checked):
    def fail(*_args, **_options):
        raise error

    async def check_now(name):
        names.append(name)

    names = []
    node.scrubber = SimpleNamespace(check_now=check_now)
    node.journal.entries = fail

    assert ship(node, tail) == BACKED_UP
    assert names == checked
    assert len(node.raft.failures) == (0 if checked else 1)
    node.raft.failures.clear()


def test_a_stopped_shipper_releases_nothing(node, tail):
    ship(node, tail)
    node.result_of(tail.stop())

    node.pay(is_applied=False)

    assert ship(node, tail) == LAST_WAITING


def test_a_stopped_shipper_does_not_repeat_a_hanging_upload(node, tail):
    node.before[UPLOAD] = lambda: node.delay_request(99)
    ship(node, tail)
    node.result_of(tail.stop())
    requests = count_requests(node, "")
    node.run_s(10)
    assert not requests


def test_a_target_with_another_key_is_not_marked(node):
    node.put_state(OWN)
    node.objects[KEY] = b"age1" + b"q" * 58
    with pytest.raises(StorageError, match="encrypted for age1"):
        node.result_of(TailShipper(node.target, None).mark_target(term=SYNCHRONOUS_TERM))
    assert stored(node, "end-") == []


def test_a_leader_that_is_deposed_while_it_lists_takes_the_next_leaders_entries_for_no_fork(node, tail):
    put_foreign_entry(6)(node)
    node.before["pages states"] = node.raft.step_down
    assert ship(node, tail) == BACKED_UP
    assert tail.problem == ""


def test_a_leader_that_is_deposed_while_it_uploads_begins_nothing_more(node, tail):
    node.before[UPLOAD] = lambda: node.delay_request(0.4)
    ship(node, tail)
    node.raft.step_down()
    node.pay(is_applied=False)
    requests = count_requests(node, UPLOAD, "pages states")
    assert ship(node, tail) == BACKED_UP
    assert not requests


@table(
    "has_block, applied",
    {
        "there is a block": case(has_block=True, applied=4),
        "there is no block": case(has_block=False, applied=BACKED_UP),
    },
)
def test_after_a_takeover_a_block_before_the_newest_state_shows_what_was_applied(node, tail, has_block, applied):
    lose(node, "log-pay-1-b.2/0")
    if has_block:
        node.ship(4, 4)
    node.put_state(OWN, index=5)
    node.record(OWN).claim(RIVAL)
    assert ship(node, tail) == applied


def test_entries_that_the_journal_drops_before_their_upload_need_a_snapshot(node, tail):
    ship(node, tail)
    compact(node)
    assert ship(node, tail) == LAST_WAITING
    assert node.wants_snapshot


def test_each_release_renews_the_lease(node, tail):
    node.record(OWN).watch(lease_s=2)
    ship(node, tail, 1)
    node.pay(is_applied=False)
    ship(node, tail)
    assert node.target.clocks.age_s(tail.listed_at) < 1


def test_a_failure_is_followed_by_a_pause_and_forgotten_only_with_the_next_release(node, tail):
    node.ship(4, 5)
    node.raft.release(5)
    block = put_foreign_entry(6)(node)
    ship(node, tail, 0.05)
    del node.objects[block.name]
    requests = count_requests(node, "pages log-pay-1-b.2")
    ship(node, tail)
    assert not requests

    ship(node, tail)
    assert requests.total() == 2  # One survey lists the log before and after the tail.
    assert tail.has_found_fork

    node.pay(is_applied=False)
    assert ship(node, tail) == 6
    assert not tail.has_found_fork


def test_a_finished_upload_does_not_stay_in_memory(node, tail, monkeypatch):
    monkeypatch.setattr("raftpay_lab.sim.world.runtime.TASKS_KEPT", 0)
    others = asyncio.all_tasks(node.loop)
    tail.ship()
    (upload,) = map(weakref.ref, asyncio.all_tasks(node.loop) - others)

    node.run_s(0.3)
    node.result_of(asyncio.sleep(0))  # A new task makes the simulated loop forget its finished ones.
    gc.collect()

    assert node.raft.applied_index == LAST_WAITING
    assert upload() is None
