"""Long work on a node's event loop causes no election, and a leader that is gone is still replaced."""

import pytest
from msgspec.structs import replace

from raftpay.raft.elections import BUSY_TIMEOUT_FACTOR
from raftpay.raft.messages import LeaderCrossCheck, PreVote
from tests.raft.engine_group import Lab

STEP_S = 0.02


def block(lab: Lab, seconds: float, *blocked: str, progresses: bool = False) -> None:
    """These nodes neither tick nor read for so long. The others go on."""
    others = [name for name in lab.members if name not in blocked]
    for _ in range(int(seconds / STEP_S)):
        lab.clock.now_s += STEP_S
        for name in blocked if progresses else ():
            lab.members[name].engine.keep_alive()
        for name in others:
            for sender in lab.members:
                while lab.deliver(sender, name):
                    continue
            lab.tick(name)


def mark_as_busy(lab: Lab, *followers: str) -> None:
    """They get the heartbeat that n1 would send before long work if it ran release 0.4.0."""
    heartbeat = lab.members["n1"].engine.replication.heartbeat(LeaderCrossCheck())
    for name in followers:
        lab.members[name].engine.receive("n1", replace(heartbeat, is_busy=True))


def test_a_leader_that_hangs_in_long_work_is_replaced_in_the_ordinary_time(lab: Lab) -> None:
    leader = lab.elect("n1")
    timeout_s = leader.options.election_timeout_max_s

    block(lab, 3 * timeout_s, "n1", progresses=True)
    assert lab.members["n2"].engine.leader == lab.members["n3"].engine.leader == "n1"

    block(lab, timeout_s + 2 * STEP_S, "n1")
    assert "n1" not in (lab.members["n2"].engine.leader, lab.members["n3"].engine.leader)


@pytest.mark.parametrize(("timeouts", "stays"), [(BUSY_TIMEOUT_FACTOR - 0.5, True), (BUSY_TIMEOUT_FACTOR + 3, False)])
def test_an_old_leader_that_has_said_it_is_busy_may_be_silent_for_a_while(
    lab: Lab, timeouts: float, stays: bool
) -> None:
    leader = lab.elect("n1")

    mark_as_busy(lab, "n2", "n3")
    lab.propose(b"entries come after the heartbeat that has overtaken them")
    block(lab, timeouts * leader.options.election_timeout_max_s, "n1")

    assert (lab.members["n2"].engine.leader == "n1") == (lab.members["n2"].engine.term == leader.term) == stays


def test_nobody_helps_a_node_that_has_missed_that_an_old_leader_is_busy(lab: Lab) -> None:
    leader = lab.elect("n1")
    mark_as_busy(lab, "n2")
    lab.clock.now_s += 2 * leader.options.election_timeout_max_s

    request = PreVote(leader.term + 1, leader.last_index, leader.term)

    assert not lab.members["n2"].engine.elections.answer_pre_vote(request).granted


@pytest.mark.parametrize("asked", ["n1", "n2"])
@pytest.mark.parametrize("was_blocked", [False, True])
def test_a_node_that_has_not_read_its_messages_helps_no_candidate(lab: Lab, asked: str, was_blocked: bool) -> None:
    leader, elections = lab.elect("n1"), lab.members[asked].engine.elections
    if was_blocked:
        elections.read_until_s = lab.clock.now_s
    lab.clock.now_s += 2 * leader.options.election_timeout_max_s

    request = PreVote(leader.term + 1, leader.last_index, leader.term)

    assert elections.answer_pre_vote(request).granted != was_blocked


def test_an_old_leader_that_is_no_longer_busy_is_replaced_as_soon_as_ever(lab: Lab) -> None:
    leader = lab.elect("n1")
    timeout_s = leader.options.election_timeout_max_s
    mark_as_busy(lab, "n2", "n3")
    lab.run_s(2 * leader.options.heartbeat_s)

    block(lab, 3 * timeout_s, "n1")

    assert lab.members["n2"].engine.term > leader.term


def test_an_old_busy_leader_whose_process_ends_is_replaced_at_once(lab: Lab) -> None:
    leader = lab.elect("n1")
    mark_as_busy(lab, "n2", "n3")

    lab.kill("n1")
    lab.run_s(leader.options.election_timeout_min_s / 2)

    assert lab.members["n2"].engine.term > leader.term


@pytest.mark.parametrize("progresses", [True, False])
def test_followers_that_apply_a_long_entry_keep_their_leader_in_office(lab: Lab, progresses: bool) -> None:
    leader = lab.elect("n1")

    block(lab, 5 * leader.options.election_timeout_max_s, "n2", "n3", progresses=progresses)

    assert leader.is_ready == progresses
