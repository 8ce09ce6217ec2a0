"""Long work on a node's event loop causes no election, and a leader that is gone is still replaced."""

import pytest

from raftpay.raft.elections import BUSY_TIMEOUT_FACTOR
from raftpay.raft.messages import PreVote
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


def test_a_leader_stays_through_long_work_but_not_through_a_partition(lab: Lab) -> None:
    leader = lab.elect("n1")
    term = leader.term

    block(lab, 3 * leader.options.election_timeout_max_s, "n1", progresses=True)
    lab.tick("n1")
    lab.settle()
    assert (lab.leader(), leader.term) == ("n1", term)

    lab.isolate("n1")
    block(lab, 9 * leader.options.election_timeout_max_s, "n1", progresses=True)
    lab.tick("n1")
    assert not leader.is_ready


@pytest.mark.parametrize(("timeouts", "stays"), [(BUSY_TIMEOUT_FACTOR - 0.5, True), (BUSY_TIMEOUT_FACTOR + 3, False)])
def test_a_leader_that_has_said_it_is_busy_may_be_silent_for_a_while(lab: Lab, timeouts: float, stays: bool) -> None:
    leader = lab.elect("n1")
    term = leader.term

    leader.keep_alive(expects_work=True)
    lab.propose(b"entries come after the heartbeat that has overtaken them")
    block(lab, timeouts * leader.options.election_timeout_max_s, "n1")
    is_followed = lab.members["n2"].engine.leader == "n1"
    lab.tick("n1")
    lab.settle()

    assert is_followed == (lab.members["n2"].engine.term == term) == leader.is_ready == stays


@pytest.mark.parametrize("asked", ["n1", "n2"])
def test_nobody_helps_a_node_that_has_missed_that_the_leader_is_busy(lab: Lab, asked: str) -> None:
    leader = lab.elect("n1")
    leader.keep_alive(expects_work=True)
    lab.deliver("n1", "n2")
    lab.clock.now_s += 2 * leader.options.election_timeout_max_s

    request = PreVote(leader.term + 1, leader.last_index, leader.term)

    assert not lab.members[asked].engine.elections.answer_pre_vote(request).granted


def test_a_leader_that_is_no_longer_busy_is_replaced_as_soon_as_ever(lab: Lab) -> None:
    leader = lab.elect("n1")
    timeout_s = leader.options.election_timeout_max_s
    leader.keep_alive(expects_work=True)
    lab.run_s((BUSY_TIMEOUT_FACTOR + 0.5) * timeout_s)

    block(lab, 3 * timeout_s, "n1")

    assert lab.members["n2"].engine.term > leader.term


def test_a_busy_leader_whose_process_ends_is_replaced_at_once(lab: Lab) -> None:
    leader = lab.elect("n1")
    leader.keep_alive(expects_work=True)
    lab.settle()

    lab.kill("n1")
    lab.run_s(leader.options.election_timeout_min_s / 2)

    assert lab.members["n2"].engine.term > leader.term


@pytest.mark.parametrize("progresses", [True, False])
def test_followers_that_apply_a_long_entry_keep_their_leader_in_office(lab: Lab, progresses: bool) -> None:
    leader = lab.elect("n1")

    block(lab, 5 * leader.options.election_timeout_max_s, "n2", "n3", progresses=progresses)

    assert leader.is_ready == progresses
