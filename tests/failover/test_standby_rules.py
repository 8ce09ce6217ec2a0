"""What a standby copies from the backup, and when it may take over. test_standby.py has whole clusters."""

import pytest

from raftpay.backup.stores.bucket import END_MARKER
from raftpay.config import StandbyConfig
from raftpay.errors import LeadershipLostError, NotCommitted, OutcomeUnknown, Rejected
from raftpay.failover.standby import StandbyFollower
from raftpay.ledger.types import COMMAND_VERSION
from raftpay.raft.log import NO_OP, REGULAR
from raftpay.replica.backup_mode import begin_event
from raftpay.replica.epochs import Epoch
from tests.lone_node import CLUSTER, OLD, OWN, RIVAL, URL, command, node, not_found, unavailable
from tests.tables import expecting, nothing, says, table

__all__ = ["node"]

WAITING = OutcomeUnknown("was told to close its ledger")
CLOSED_FOR_US = Epoch(is_open=False, successor=OWN)


@pytest.fixture
def standby(node):
    node.restore(lineage=0)
    node.put_state(OLD)
    node.put_log(OLD, 1, 10)
    follower = StandbyFollower(node, CLUSTER, StandbyConfig(URL), node.environment)
    follower.start()
    node.run_s(0.5)
    return follower


@pytest.fixture
def take_over(node, standby):
    return lambda accepts_loss=False: node.result_of(standby.take_over(accepts_loss=accepts_loss))


def damage(node, first=11, last=12):
    node.objects[node.put_log(OLD, first, last).name] = b"damaged"


def fork(node):
    node.put_log(OLD, 11, 11, payload=command(1))
    node.put_log(OLD, 12, 12, before="1" * 16)


def diverge(node):
    node.machine.samples.append((11, 111))
    node.put_log(OLD, 11, 11, samples=[(11, 222)])
    node.put_log(OLD, 12, 12)


def lose_target(node):
    node.before[""] = unavailable


def fail_proposals(node, error):
    node.raft.error = error
    node.put_log(OLD, 11, 11)


def put_format_1(node, index):
    block = node.put_log(OLD, index, index)
    name = f"log-pay-1-a/{index:020d}-{index:020d}-{block.time_ns:020d}-{block.name[-64:]}"
    node.objects[name] = node.objects.pop(block.name)


@table(
    "blocks, index, problem",
    {
        "adjacent": ([(11, 12), (13, 13)], 13, ""),
        "overlapping": ([(9, 12), (11, 14)], 14, ""),
        "a gap": ([(11, 12), (14, 15)], 12, "entry 13 is not in the backup"),
        "more than a page": ([(index, index) for index in range(11, 20)], 19, ""),
        "a gap that a block beyond the page fills": ([(12, 12), (13, 13), (14, 14), (15, 15), (11, 16)], 16, ""),
    },
)
def test_one_round_copies_each_entry_once_up_to_the_first_gap(node, standby, monkeypatch, blocks, index, problem):
    monkeypatch.setattr("raftpay.failover.standby.PAGE_NAMES", 4)
    logged = node.raft.last_index
    for first, last in blocks:
        node.put_log(OLD, first, last)

    node.run_s(1)

    assert standby.info.index == index
    assert node.raft.last_index - logged == index - 10
    assert says(standby.problem, problem)


@table(
    "trouble, index, refusal",
    {
        "a gap": (lambda node: node.put_log(OLD, 12, 12), 10, NotCommitted("restore this standby anew")),
        "a damaged block": (damage, 10, NotCommitted("is damaged")),
        "a newer command": (
            lambda node: node.put_log(OLD, 11, 11, payload=REGULAR + bytes([COMMAND_VERSION + 1])),
            10,
            NotCommitted("upgrade all nodes"),
        ),
        "a long entry": (lambda node: node.put_log(OLD, 11, 11, payload=NO_OP * 65_528), 10, NotCommitted("too long")),
        "an empty source": (lambda node: node.objects.clear(), 10, NotCommitted("has no backup")),
        "a ledger that began empty": (
            lambda node: node.change_epoch(origin=None, is_open=True),
            10,
            NotCommitted("began empty"),
        ),
        "a follower": (lambda node: node.raft.step_down(), 10, NotCommitted("only just begun")),
        "a deposed leader": (
            lambda node: fail_proposals(node, LeadershipLostError("deposed")),
            10,
            NotCommitted("only just begun"),
        ),
        "two logs": (fork, 11, Rejected("two different logs at entry 11")),
        "another ledger": (diverge, 11, Rejected("after log entry 11 this ledger differs")),
        "a bug": (lambda node: fail_proposals(node, KeyError()), 10, Rejected("internal error")),
        "no target": (lose_target, 10, OutcomeUnknown("may have been told")),
    },
)
def test_a_standby_that_cannot_follow_does_not_close_the_primary(node, take_over, trouble, index, refusal):
    trouble(node)
    node.run_s(2)

    with expecting(refusal):
        take_over(accepts_loss=True)

    assert node.machine.epoch.index == index
    assert node.record(OLD).successor() == 0


def test_a_whole_copy_replaces_a_damaged_block(node, standby):
    damage(node)
    node.run_s(1)
    node.put_log(OLD, 11, 12)
    node.run_s(1)

    assert (standby.info.index, standby.problem) == (12, "")


def test_a_new_leader_knows_the_age_of_its_ledger_before_a_block_arrives(node, standby):
    successor = StandbyFollower(node, CLUSTER, StandbyConfig(URL), node.environment)
    successor.start()
    node.run_s(0.5)

    assert successor.info.time == standby.info.time > 0


def test_entries_that_another_leader_has_copied_meanwhile_are_no_fork(node, standby):
    node.put_log(OLD, 11, 11, payload=command(1))
    node.run_s(1)
    node.change_epoch(index=12)
    node.put_log(OLD, 13, 13, before=node.put_log(OLD, 12, 12, payload=command(2)).after)
    node.run_s(1)

    assert (standby.info.index, standby.problem) == (13, "")


@table(
    "age_s, accepts_loss, change, outcome",
    {
        "up to date": (14, False, nothing, WAITING),
        "behind": (16, False, nothing, NotCommitted("behind")),
        "behind, with a loss accepted": (16, True, nothing, WAITING),
        "behind a synchronous backup": (16, False, lambda node: node.begin_synchronous_backup(), WAITING),
        "behind, but an earlier leader has begun": (16, False, lambda node: node.record(OLD).claim(OWN), WAITING),
        "behind, and only the tail says that the backup is synchronous": (
            16,
            False,
            lambda node: node.put_log(
                OLD, 12, 12, payload=command(1, begin_event("admin", epoch_number=1, term=2)), age_s=16, is_tail=True
            ),
            WAITING,
        ),
    },
)
def test_a_switch_begins_only_if_the_pause_will_be_short(node, take_over, age_s, accepts_loss, change, outcome):
    node.put_log(OLD, 11, 11, age_s=age_s - 2)
    change(node)
    node.run_s(2)

    with expecting(outcome):
        take_over(accepts_loss)

    assert node.record(OLD).successor() == (OWN if outcome is WAITING else 0)
    if accepts_loss:
        assert f"log-pay-1-a.tail/{END_MARKER}" in node.objects


@table(
    "marked_url, accepts_loss, wait_s, outcome",
    {
        "a switch waits for the closing entry": (None, False, 6, WAITING),
        "a promotion waits for the lease, and three seconds": (None, True, 5.1, False),
        "a synchronous backup waits for the lease": (URL, False, 2.1, True),
        "a copy of it proves nothing": ("s3://original", False, 6, OutcomeUnknown("needs --accept-loss")),
        "a copy of it may have lost payments": ("s3://original", True, 5.1, False),
    },
)
def test_how_long_a_standby_waits_for_a_silent_primary(node, take_over, marked_url, accepts_loss, wait_s, outcome):
    node.record(OLD).watch(2)
    if marked_url:
        node.begin_synchronous_backup()
        node.record(OLD).mark_synchronous(2, marked_url)

    for seconds in (wait_s - 0.03, 0.2):
        with expecting(WAITING):
            take_over(accepts_loss)
        node.run_s(seconds)

    with expecting(outcome):
        assert take_over(accepts_loss) is outcome


@pytest.mark.parametrize("is_synchronous", [False, True])
def test_the_log_must_be_read_to_its_end_after_the_lease_has_ended(node, take_over, is_synchronous):
    node.record(OLD).watch(2)
    node.record(OLD).mark_synchronous(2, URL)
    if is_synchronous:
        node.begin_synchronous_backup()
    with expecting(WAITING):
        take_over(accepts_loss=True)
    node.run_s(1)
    node.before["pages log-"] = unavailable
    put_format_1(node, 11)
    node.put_log(OLD, 12, 12, is_tail=True)
    node.run_s(6)

    with expecting(WAITING):
        take_over(accepts_loss=True)
    node.before.clear()
    node.run_s(1.1)

    assert take_over(accepts_loss=True) is is_synchronous
    assert node.machine.epoch.index == 12


@table(
    "origin, successors, change, outcome",
    {
        "the closing entry has arrived": (CLOSED_FOR_US, {OLD: OWN}, nothing, True),
        "and then the target is lost": (CLOSED_FOR_US, {OLD: OWN}, lose_target, True),
        "and then this cluster is replaced": (CLOSED_FOR_US, {OLD: OWN, OWN: RIVAL}, nothing, Rejected("id c")),
        "a rival came first": (Epoch(), {OLD: RIVAL}, nothing, Rejected("id c")),
        "the primary has closed for a rival": (Epoch(successor=RIVAL), {}, lose_target, OutcomeUnknown("may have")),
        "only a listing shows the rival": (
            Epoch(),
            {OLD: OWN, OWN: RIVAL},
            lambda node: node.before.update({"get end-pay-1-b/heir": not_found}),
            OutcomeUnknown("contradictory"),
        ),
    },
)
def test_only_the_last_successor_opens(node, take_over, origin, successors, change, outcome):
    node.change_epoch(origin=origin)
    for earlier, later in successors.items():
        node.record(earlier).claim(later)
    change(node)

    with expecting(outcome):
        assert take_over() is outcome


@pytest.mark.parametrize("epoch", [{"is_copy": True}, {"is_open": True}, {"successor": RIVAL}], ids=str)
def test_a_ledger_that_is_no_standby_neither_follows_nor_claims(node, standby, take_over, epoch):
    node.change_epoch(**epoch)
    node.before[""] = pytest.fail
    node.run_s(6)

    assert take_over(accepts_loss=True) is False
    assert standby.info is None


@table(
    "change, silence_s",
    {
        "nothing": (nothing, 5),
        "an entry": (lambda node: node.put_log(OLD, 11, 11), 0),
        "no target": (lose_target, 0),
        "another leader": (lambda node: node.raft.step_down(), 0),
    },
)
def test_silence_counts_only_while_the_leader_reads_the_backup_and_finds_nothing(node, standby, change, silence_s):
    node.run_s(4)
    change(node)
    node.run_s(1)

    assert round(standby.silence.length_s) == silence_s


@pytest.mark.parametrize(("age_s", "problem"), [(58, ""), (60, "nothing has been backed up for 61 s")])
def test_the_status_warns_of_a_backup_that_has_stood_still_for_a_minute(node, standby, age_s, problem):
    node.put_log(OLD, 11, 11, age_s=age_s)
    node.run_s(1)

    assert says(standby.info.problem, problem)
