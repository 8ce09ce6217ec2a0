"""Which committed entries an engine applies and lets a read see: with a synchronous backup, and with a backlog."""

import pytest

from raftpay.core.raft.engine import SMALL_BACKLOG_BYTES
from raftpay.core.raft.messages import Applied, Heartbeat, HeartbeatReply
from tests.core.raft.engine_group import FREQUENT, Lab
from tests.core.raft.group_steps import take, write


def hold_three(lab):
    """Return the leader, once all nodes know that entries 3 to 5 are committed. They wait for the backup."""
    leader = lab.elect("n1")
    lab.run_s(0.1)
    lab.host.is_synchronous = True
    write(lab, 3)
    return leader


def applied(lab):
    return [member.engine.applied_index for member in lab.members.values()]


@pytest.mark.parametrize(
    ("released", "applied_elsewhere", "index"),
    [([], [], 2), ([3], [], 3), ([4, 3], [], 4), ([5], [], 5), ([], [4, 3], 4), ([3], [4], 4), ([], [9], 5)],
)
def test_an_entry_passes_once_it_is_released_or_applied_elsewhere(lab, released, applied_elsewhere, index):
    leader = hold_three(lab)

    for each in released:
        leader.release(each)
    for each in applied_elsewhere:
        leader.receive("n2", Applied(each))

    assert leader.gate.visible_index == index
    assert leader.should_apply_now == (index > 2)
    lab.run_s(0.1)
    assert applied(lab) == [index] * 3
    lab.host.release_requests = 0
    leader.tick()
    assert leader.gate.is_holding == bool(lab.host.release_requests) == (index < 5)


def test_each_entry_has_its_own_wait(lab):
    leader = hold_three(lab)

    for index, held_s in [(3, 0.25), (4, 0.25), (5, 0)]:
        leader.release(index)
        assert leader.gate.held_s == 0
        leader.advance()
        lab.clock.now_s += 0.25
        leader.tick()
        assert leader.gate.held_s == pytest.approx(held_s)


def test_a_release_ends_with_the_term(lab):
    leader = hold_three(lab)
    leader.release(5)

    leader.receive("n2", HeartbeatReply(2, 0, 0))
    leader.tick()

    assert leader.applied_index == 2


def test_a_leader_learns_from_a_waiting_follower_what_that_has_applied(lab):
    hold_three(lab)

    lab.members["n2"].engine.receive("n3", Applied(4))
    lab.run_s(0.2)

    assert applied(lab) == [4, 4, 4]


@pytest.mark.parametrize("is_synchronous", [True, False])
def test_a_leader_says_unasked_what_it_has_applied_but_only_with_a_synchronous_backup(lab, is_synchronous):
    leader = lab.elect("n1")
    lab.run_s(0.1)
    lab.host.is_synchronous = is_synchronous
    lab.propose(b"payment")
    lab.settle()
    leader.release(3)
    leader.advance()
    assert leader.applied_index == 3

    lab.clock.now_s += 1.5 * leader.timeouts.heartbeat_s
    leader.tick()

    assert set(take(lab, "n1", "n2", Applied)) == ({Applied(3)} if is_synchronous else set())


def test_followers_apply_a_released_entry_on_which_the_leader_is_stuck(lab):
    leader = hold_three(lab)

    leader.applier.is_paused = True
    leader.release(3)
    lab.run_s(0.1)

    assert applied(lab) == [2, 3, 3]
    assert not leader.should_apply_now
    leader.applier.resume()
    leader.advance()
    assert applied(lab) == [3, 3, 3]


def test_the_end_of_a_synchronous_backup_frees_all_entries_and_brings_one_snapshot(clock):
    lab = Lab(clock, snapshots=FREQUENT)
    leader = hold_three(lab)
    leader.release(3)
    lab.run_s(0.1)
    assert leader.snapshots.index == 0

    lab.host.is_synchronous = False
    assert (leader.gate.visible_index, leader.gate.is_holding) == (5, False)
    lab.run_s(0.1)
    write(lab, 1)

    assert applied(lab) == [6, 6, 6]
    assert (leader.snapshots.index, leader.gate.released_index) == (5, 0)


@pytest.mark.parametrize(("size_bytes", "is_small"), [(1, True), (SMALL_BACKLOG_BYTES, False)])
def test_a_small_backlog_is_applied_at_once_by_a_leader_and_at_the_next_tick_by_a_follower(lab, size_bytes, is_small):
    leader = lab.elect("n1")
    follower = lab.members["n2"].engine
    lab.propose(bytes(size_bytes))
    lab.sync("n1")

    lab.settle_pair("n1", "n2")
    follower.receive("n1", Heartbeat(1, 3, 0, 0))

    assert leader.applied_index == (3 if is_small else 2)
    assert leader.should_apply_now == follower.should_apply_now == (not is_small)
    follower.advance()
    assert follower.applied_index == (2 if is_small else 3)


def test_a_follower_applies_without_a_tick_for_a_read(lab):
    lab.elect("n1")
    follower = lab.members["n2"].engine
    lab.propose(b"acknowledged")
    lab.settle()
    seen = []

    follower.request_read(lambda error: seen.append(error or follower.applied_index))
    lab.deliver("n2", "n1")
    for message in take(lab, "n1", "n2"):
        follower.receive("n1", message)
    follower.advance()

    assert seen == [3]


def test_a_follower_goes_on_without_a_tick_once_it_has_begun_to_prepare_an_entry(lab):
    lab.elect("n1")
    follower = lab.members["n2"].engine
    follower.applier.prepare = lambda _index, _payload: False
    write(lab, 1)
    assert follower.applied_index == 2

    follower.applier.prepare = lambda _index, _payload: True
    follower.advance()

    assert follower.applied_index == 3
