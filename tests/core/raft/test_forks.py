"""n1 and n2 acknowledge a payment while n3 is down, and then the whole disk of n2 is rolled back."""

import copy

import pytest
from msgspec.structs import replace

from raftpay.core.raft.configurations import MEMBERS_MAX
from raftpay.core.raft.io.transport import HELLO_BYTES_MAX
from raftpay.core.raft.messages import AppendReply, LogOutline, TermStart, encode
from raftpay.core.raft.outline import TERMS_MAX, try_find_fork
from raftpay.server.writes.requests import build_command
from tests.core.raft.engine_group import FREQUENT, Lab

NEW_YEAR_NS = 1_798_761_600 * 10**9


@pytest.fixture
def lab(clock):
    return Lab(clock, snapshots=FREQUENT)


def start(lab, *names):
    for name in names:
        lab.start(name)
    lab.connect_all()


def pay(lab, prefix, count):
    for number in range(count):
        assert lab.propose(b"%s %d" % (prefix, number))
        lab.run_s(0.02)
    lab.run_s(0.1)


def roll_back(lab, *, elections=0, payments=1):
    """Leave all nodes down, and return the right disk of n2. Nobody has seen n2 hang up."""
    lab.elect("n1")
    pay(lab, b"shared", 1)
    older = copy.deepcopy(lab.disks["n2"])
    lab.kill("n3")
    for _ in range(elections):
        lab.members["n1"].engine.state.step_down()
        lab.elect("n1")
    pay(lab, b"lost", payments)
    lab.kill("n1")
    lab.kill("n2")
    right = lab.disks["n2"]
    lab.disks["n2"] = older
    return right


def fork(lab, payments=1):
    start(lab, "n2", "n3")
    lab.elect("n3")
    pay(lab, b"later", payments)
    start(lab, "n1")


def forks(lab):
    return {name: sorted(member.engine.forks.peers) for name, member in lab.members.items()}


@pytest.mark.parametrize("elections", [0, 1, 2], ids=["older term", "same term", "newer term"])
@pytest.mark.parametrize("lost_count", [1, 120], ids=["one lost", "lost ones compacted"])
@pytest.mark.parametrize("later_count", [1, 150], ids=["one later", "later ones compacted"])
def test_each_side_keeps_its_log_and_the_majority_keeps_its_leader(lab, elections, lost_count, later_count):
    roll_back(lab, elections=elections, payments=lost_count)
    lab.history.clear()
    lab.leaders.clear()
    fork(lab, later_count)
    kept = lab.members["n1"].engine.log.outline()
    assert (lab.members["n1"].journal.first_index > 5) == (lost_count > 1)
    assert (lab.members["n3"].journal.first_index > 5) == (later_count > 1)

    lab.run_s(2.0)
    pay(lab, b"more", 1)

    assert forks(lab) == {"n1": ["n2", "n3"], "n2": ["n1"], "n3": ["n1"]}
    assert lab.members["n1"].engine.log.outline() == kept
    assert lab.acknowledged[-1] == b"more 0"


def leave_the_fork_behind(lab, monkeypatch):
    """Let the side of n3 go on until neither its outline nor its journal reaches back to the fork."""
    monkeypatch.setattr("raftpay.core.raft.outline.TERMS_MAX", 2)
    for _ in range(2):
        lab.members["n3"].engine.state.step_down()
        lab.elect("n3")
    pay(lab, b"more", 150)


def test_a_fork_is_remembered_after_a_restart_and_beyond_the_outline(lab, monkeypatch):
    roll_back(lab)
    fork(lab)
    lab.kill("n1", power_loss=True)
    leave_the_fork_behind(lab, monkeypatch)

    start(lab, "n1")
    lab.run_s(2.0)

    assert lab.members["n1"].engine.forks.evidence == "From entry 4 on, n1 has another log than n2, n3"
    assert lab.members["n1"].journal.entry(4).payload == b"\0lost 0"


def test_a_fork_ends_for_a_node_that_gives_up_its_data(lab):
    roll_back(lab)
    fork(lab)

    lab.wipe("n1")
    lab.run_s(2.0)

    assert forks(lab) == {"n1": [], "n2": [], "n3": []}
    assert lab.members["n1"].applied == lab.members["n3"].applied


def test_a_fork_ends_between_nodes_whose_logs_agree_again(lab):
    right = roll_back(lab)
    fork(lab)
    lab.leaders.clear()
    lab.kill("n2")
    lab.disks["n2"] = right

    start(lab, "n2")
    lab.run_s(3.0)

    assert forks(lab) == {"n1": ["n3"], "n2": ["n3"], "n3": ["n1", "n2"]}
    assert lab.members["n2"].journal.entry(4).payload == b"\0lost 0"


def test_nobody_is_elected_without_what_a_peer_has_shown_to_be_committed(lab):
    roll_back(lab)
    start(lab, "n1", "n3")
    lab.kill("n1")

    start(lab, "n2")
    lab.run_s(3.0)
    assert lab.leader() is None

    start(lab, "n1")
    lab.run_s(3.0)
    lab.check_outcome()


def test_a_fork_that_no_hello_has_shown_is_seen_before_the_leaders_snapshot(lab):
    roll_back(lab)
    start(lab, "n2", "n3")
    early_hello = lab.members["n3"].engine.hello("n1")
    lab.elect("n3")
    pay(lab, b"later", 150)
    lab.members["n3"].engine.hello = lambda _: early_hello

    lab.start("n1")
    lab.connect("n3", "n1")
    assert forks(lab)["n1"] == []
    del lab.members["n3"].engine.hello
    lab.run_s(0.2)

    assert forks(lab)["n1"] == ["n3"]


def fork_beside_an_empty_node(clock, later_count):
    """Return five running nodes. n1 is one side, n4 is empty, and the other side has a leader."""
    lab = Lab(clock, size=5, snapshots=FREQUENT)
    lab.kill("n5")
    roll_back(lab)
    lab.kill("n4")
    start(lab, "n5")
    fork(lab, later_count)
    lab.wipe_stopped("n4")
    assert forks(lab)["n4"] == []
    return lab


@pytest.mark.parametrize("later_count", [1, 150], ids=["from the log", "from a snapshot"])
@pytest.mark.parametrize("is_stopped", [False, True], ids=["other side runs", "other side has stopped"])
def test_a_node_that_catches_up_with_one_side_sees_its_fork_from_the_other(clock, later_count, is_stopped):
    lab = fork_beside_an_empty_node(clock, later_count)
    if is_stopped:
        lab.kill("n1")

    lab.run_s(2.0)

    assert lab.members["n4"].applied == lab.members["n3"].applied
    assert forks(lab)["n4"] == ["n1"]


def test_a_forked_node_keeps_its_log_from_a_leader_that_is_too_far_ahead_to_compare(clock, monkeypatch):
    lab = fork_beside_an_empty_node(clock, later_count=150)
    lab.kill("n4")
    leave_the_fork_behind(lab, monkeypatch)
    start(lab, "n4")
    lab.run_s(3.0)
    kept = lab.members["n1"].engine.log.outline()

    lab.members["n3"].engine.hand_over("n4")
    lab.run_s(3.0)

    assert lab.leader() == "n4"
    assert lab.members["n1"].engine.log.outline().starts == kept.starts


def test_a_node_that_knows_of_a_fork_still_takes_a_snapshot_from_its_own_side(clock):
    lab = fork_beside_an_empty_node(clock, later_count=1)
    lab.run_s(2.0)
    last_index = lab.members["n4"].journal.last_index
    lab.kill("n4")
    pay(lab, b"more", 60)
    assert lab.members["n3"].journal.first_index > last_index + 1

    start(lab, "n4")
    lab.run_s(1.0)

    assert forks(lab)["n4"] == ["n1"]
    assert lab.members["n4"].applied == lab.members["n3"].applied


def test_a_node_that_is_too_far_behind_to_compare_catches_up_once_the_fork_is_over(clock, monkeypatch):
    lab = fork_beside_an_empty_node(clock, later_count=1)
    lab.run_s(2.0)
    lab.kill("n5")
    leave_the_fork_behind(lab, monkeypatch)
    start(lab, "n5")
    lab.run_s(1.0)

    lab.wipe("n1")
    lab.run_s(5.0)

    assert not any(member.engine.forks.evidence for member in lab.members.values())
    assert lab.members["n5"].applied == lab.members["n3"].applied


def test_a_report_names_the_whole_other_side(clock):
    lab = Lab(clock, size=5)
    lab.kill("n1")
    lab.kill("n4")
    engine = lab.members["n3"].engine

    engine.on_hello(replace(lab.members["n2"].engine.hello("n3"), forked_members={"n1": 4, "n4": 4}))

    assert engine.forks.evidence == "From entry 4 on, n2 has another log than n1, n4"


def of_another_ledger(hello):
    return replace(hello, founding_id=77)


def with_uncommitted_end(hello):
    starts = (*hello.outline.starts, TermStart(term=9, first_index=4))
    return replace(hello, outline=replace(hello.outline, committed_index=3, starts=starts))


@pytest.mark.parametrize("change", [of_another_ledger, with_uncommitted_end])
def test_a_node_that_catches_up_takes_no_other_difference_for_a_fork(clock, change):
    lab = fork_beside_an_empty_node(clock, later_count=1)
    hello = change(lab.members["n1"].engine.hello("n4"))
    lab.kill("n1")
    lab.members["n4"].engine.membership.record_hello(hello)

    lab.run_s(2.0)

    assert lab.members["n4"].applied == lab.members["n3"].applied
    assert forks(lab)["n4"] == []


def test_a_node_that_had_not_learned_of_the_last_commit_is_named_with_the_side_that_it_joins(lab):
    lab.elect("n1")
    older = copy.deepcopy(lab.disks["n2"])
    lab.kill("n3")
    lab.propose(b"real")
    lab.settle()
    assert lab.acknowledged == [b"real"]
    assert lab.members["n2"].engine.commit_index < lab.members["n1"].engine.commit_index
    lab.kill("n1")
    lab.kill("n2")
    right = lab.disks["n2"]
    lab.disks["n2"] = older
    start(lab, "n2", "n3")
    lab.elect("n3")
    pay(lab, b"stray", 1)
    lab.kill("n3")
    lab.kill("n2")
    lab.disks["n2"] = right

    start(lab, "n1", "n2", "n3")
    lab.run_s(3.0)

    assert forks(lab) == {"n1": ["n2", "n3"], "n2": ["n1"], "n3": ["n1"]}


def fork_that_only_n2_has_seen(lab):
    """Leave n2 and n3 running on one side. n1, the other side, has met only n2, and is down."""
    roll_back(lab)
    start(lab, "n2", "n3")
    lab.elect("n3")
    pay(lab, b"later", 1)
    lab.kill("n3")
    start(lab, "n1")
    lab.kill("n1")
    start(lab, "n3")
    return lab.elect("n3")


def test_a_leader_learns_of_a_fork_from_its_own_side(lab):
    leader = fork_that_only_n2_has_seen(lab)
    lab.kill("n2")

    assert leader.forks.evidence == "From entry 4 on, n2 has another log than n1"


def test_a_reported_fork_ends_when_the_forked_node_is_rebuilt(lab):
    leader = fork_that_only_n2_has_seen(lab)
    late_report = lab.members["n2"].engine.hello("n3")

    lab.wipe_stopped("n1")
    assert leader.forks.evidence == ""

    leader.on_hello(late_report)
    assert leader.forks.evidence == ""


def test_a_reported_fork_ends_when_the_reporter_is_rebuilt(lab):
    leader = fork_that_only_n2_has_seen(lab)

    lab.wipe("n2")

    assert leader.forks.evidence == ""


@pytest.mark.parametrize(
    "changes",
    [{"founding_id": 77}, {"sender": "removed"}, {"forked_members": {"removed": 4}}, {"forked_members": {"n3": 4}}],
    ids=["from another ledger", "from no member", "about no member", "about this node, which compares for itself"],
)
def test_other_reports_of_a_fork_stop_nothing(lab, changes):
    leader = lab.elect("n3")
    lab.kill("n1")
    report = replace(lab.members["n2"].engine.hello("n3"), forked_members={"n1": 4})

    leader.on_hello(replace(report, **changes))

    assert leader.forks.evidence == ""


def test_the_uncommitted_end_of_a_deposed_leader_is_no_fork():
    shared = TermStart(1, 2, 3, 77)
    deposed = LogOutline(term=3, committed_index=5, last_index=9, starts=(shared, TermStart(3, 6, 7, 88)))
    leader = LogOutline(term=4, committed_index=12, last_index=12, starts=(shared, TermStart(2, 6), TermStart(4, 7)))

    assert try_find_fork(deposed, leader) is None
    assert try_find_fork(replace(deposed, committed_index=6), leader) == 6
    assert try_find_fork(replace(deposed, starts=(shared, TermStart(5, 6))), leader) == 6


def test_the_longest_outline_fits_into_a_hello(lab):
    start = TermStart(2**32 - 1, 2**63, 2**63, 2**32 - 1)
    outline = LogOutline(2**32 - 1, 2**63, 2**63, (start,) * TERMS_MAX, 2**63)
    names = [f"{number:032}" for number in range(MEMBERS_MAX)]
    hello = replace(
        lab.members["n1"].engine.hello("n2"),
        cluster_id="x" * 255,
        address="x" * 255,
        sender=names[0],
        receiver=names[1],
        outline=outline,
        forked_members=dict.fromkeys(names, 2**63),
    )

    assert len(encode(hello)) < HELLO_BYTES_MAX - 16


@pytest.mark.parametrize("elections", [0, 1], ids=["older term", "same term"])
def test_a_fork_before_the_beginning_of_an_outline_is_seen_by_both_sides(lab, elections):
    roll_back(lab, elections=elections, payments=120)
    lab.history.clear()
    lab.leaders.clear()
    start(lab, "n2", "n3")
    lab.elect("n3")
    pay(lab, b"later", 1)
    log = lab.start("n1").engine.log
    # An old snapshot says nothing of the terms before it.
    log.term_starts.begin_at(log.journal.first_index - 1, log.journal.last_term)
    assert log.journal.first_index - 1 > lab.members["n3"].journal.last_index

    lab.connect_all()
    lab.run_s(2.0)

    assert "n3" in forks(lab)["n1"]
    assert forks(lab)["n3"] == ["n1"]
    assert lab.members["n3"].applied[-1][1] == b"later 0"


def pay_at(lab, second):
    assert lab.propose(build_command(NEW_YEAR_NS + second * 10**9, []))
    lab.run_s(0.3)


@pytest.mark.parametrize("is_restarted", [False, True], ids=["new side runs", "new side was restarted"])
@pytest.mark.parametrize("has_forked", [True, False], ids=["forked", "merely behind"])
def test_times_show_a_fork_before_an_outline_of_a_later_term(lab, has_forked, is_restarted):
    lab.elect("n1")
    pay_at(lab, 1)
    right = roll_back(lab, elections=2, payments=120)
    older = lab.disks["n2"]
    lab.disks["n2"] = right
    start(lab, "n1", "n2")
    lab.elect("n1")
    pay_at(lab, 2)
    lab.kill("n1")
    lab.kill("n2")
    if has_forked:
        lab.disks["n2"] = older
        lab.history.clear()
        lab.leaders.clear()
        start(lab, "n2", "n3")
        lab.elect("n3")
        pay_at(lab, 3)
    else:
        start(lab, "n2", "n3")
    if is_restarted:
        lab.kill("n2")
        lab.kill("n3")
        start(lab, "n2", "n3")
    log = lab.start("n1").engine.log
    log.term_starts.begin_at(log.journal.last_index, log.journal.last_term)
    assert log.journal.last_term > lab.members["n3"].engine.term

    lab.connect_all()
    lab.run_s(3.0)

    assert forks(lab)["n1"] == (["n2", "n3"] if has_forked else [])
    assert lab.members["n3"].engine.log.timed_outline().committed_ns == NEW_YEAR_NS + (3 if has_forked else 2) * 10**9


def test_a_leader_reports_a_follower_that_acknowledges_more_than_there_is(lab):
    leader = lab.elect("n1")
    commit_index = leader.commit_index

    leader.receive("n2", AppendReply(term=leader.term, matched=True, match_index=leader.last_index + 50, prev_index=1))

    assert forks(lab)["n1"] == ["n2"]
    assert leader.commit_index == leader.match_index("n2") == commit_index


def test_a_log_that_merely_ends_before_an_outline_is_no_fork():
    long = LogOutline(term=5, committed_index=90, last_index=90, starts=(TermStart(2, 80), TermStart(5, 85)))
    behind = LogOutline(term=2, committed_index=9, last_index=9, starts=(TermStart(1, 2), TermStart(2, 6)))
    deposed = LogOutline(term=3, committed_index=5, last_index=9, starts=(TermStart(1, 2), TermStart(3, 6)))

    assert try_find_fork(behind, long) is None
    assert try_find_fork(deposed, long) is None
    assert try_find_fork(long, replace(deposed, committed_index=6)) == 6


def test_a_node_says_why_it_does_not_campaign(lab):
    roll_back(lab)
    start(lab, "n1", "n3")
    elections = lab.members["n3"].engine.elections
    assert elections.obstacle == "it cannot lead, because it lacks entries that are committed on n1"

    lab.run_s(3.0)

    assert elections.obstacle == ""
