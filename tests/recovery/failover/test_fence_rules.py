"""The fence's rules with its real timers, on a simulated clock. test_fence.py has whole nodes and shorter timers.

The fence and its workers are real. The node, the shippers and the target's answers are what a test says they are.
"""

import random
from types import SimpleNamespace

import pytest

from raftpay.core.replica.epochs import Epoch
from raftpay.errors import CorruptionError, StorageError
from raftpay.recovery.backup.environment import BackupEnvironment
from raftpay.recovery.backup.target import BackupTarget
from raftpay.recovery.failover.fence import fence_for
from raftpay.support.lease_clock import LeaseClock
from raftpay_lab.sim.world.runtime import NodeLoop, SimScheduler, SimSteps, ThreadHost

AWAY = StorageError("the target is away")
DAMAGED = CorruptionError("the record is damaged")
LEASE_S = 8
each_mode = pytest.mark.parametrize("lease_s", [0, LEASE_S])


class FencedNode:
    def __init__(self):
        self.schedule = SimScheduler()
        self.loop = NodeLoop(self.schedule, rate=1.0, offset_s=0.0)
        self.raft = SimpleNamespace(role="leader", term=1, is_voter=True, applied_index=5, founding_id=1)
        self.raft.gate = SimpleNamespace(is_holding=False)
        self.raft.health = SimpleNamespace(peers={})
        self.machine = SimpleNamespace(epoch=Epoch())
        self.shipper = SimpleNamespace(is_confirmed=True, fork="", problem="", backed_up_at=float("inf"))
        self.tail = SimpleNamespace(listed_at=None)
        # The successor that the target names, or its error.
        self.answer = 0
        self.step_s = 0.001
        self.suspended_s = 0
        # The lease that each poll has recorded, or None if it only read the successor.
        self.polls = []
        self.closed_for = set()
        # The threads that have not been told to end.
        self.threads = set()

    def start(self, lease_s):
        self.schedule.enter(self.loop)
        host = ThreadHost(self.schedule, random.Random(0), self.loop, pytest.fail)
        environment = BackupEnvironment(
            threads=lambda _loop: self.start_thread(host),
            lease_clock=lambda: LeaseClock(self.boot_ns, self.boot_ns),
        )
        self.target = BackupTarget(self, "test", SimpleNamespace(lease_s=lease_s), environment)
        self.target.succession = lambda: SimpleNamespace(watch=self.poll, successor=self.poll)
        fence = fence_for(self.target, self.shipper, self.tail)
        self.loop.deliver(fence.start, self.closed_for.add)
        return fence

    def start_thread(self, host):
        thread = SimSteps(host, lambda: self.step_s)
        thread.leave = lambda: self.threads.discard(thread)
        self.threads.add(thread)
        return thread

    def boot_ns(self):
        return int((self.loop.time() + self.suspended_s) * 1e9)

    def poll(self, lease_s=None):
        self.polls.append(lease_s)
        if isinstance(self.answer, Exception):
            raise self.answer.with_traceback(None)
        return self.answer

    def run_to(self, time_s):
        self.schedule.run_until(time_s, lambda: False)

    def result_of(self, coroutine):
        self.run_to(self.schedule.now_s + 0.01)
        task = self.loop.create_task(coroutine)
        self.loop.deliver(lambda: None)
        self.run_to(self.schedule.now_s + 0.1)
        return task.result()


@pytest.fixture
def node():
    node = FencedNode()
    yield node
    node.loop.die()
    node.schedule.enter(None)


@each_mode
@pytest.mark.parametrize(
    ("answers", "refusal", "is_over"),
    [
        ([0], "", False),
        ([AWAY], "is away", False),
        ([AWAY, 0], "", False),
        ([0, AWAY], "", False),
        ([7], "has taken over", True),
        ([0, 7, 0], "has taken over", True),
        ([0, DAMAGED], "is damaged", True),
        ([0, DAMAGED, AWAY], "is away", True),
        ([DAMAGED, 0], "", False),
    ],
)
def test_what_the_answers_of_the_target_allow(node, lease_s, answers, refusal, is_over):
    fence = node.start(lease_s)
    assert (fence.may_acknowledge(), fence.has_seen_target, fence.refusal) == (False, False, "")

    for second, answer in enumerate(answers):
        node.answer = answer
        node.run_to(second + 0.5)

    assert fence.may_acknowledge() == (not fence.refusal) == (not refusal)
    assert refusal in fence.refusal
    assert fence.is_fenced == bool(refusal if lease_s else is_over)
    assert fence.waits_for_target == (not fence.has_seen_target) == (answers == [AWAY])
    assert node.closed_for == {7} & set(answers)
    assert not fence.is_broken


@each_mode
@pytest.mark.parametrize(
    ("shipper", "early", "late"),
    [({}, "", "too slow"), ({"problem": "no space"}, "no space", "no space"), ({"fork": "forked"}, "forked", "forked")],
)
def test_a_leader_waits_for_its_log_to_match_and_says_why_within_three_seconds(node, lease_s, shipper, early, late):
    vars(node.shipper).update(shipper, is_confirmed=False)
    fence = node.start(lease_s)

    for time_s, term, refusal in [(2.9, 1, early), (3.1, 1, late), (3.1, 2, early), (6, 2, early), (6.3, 2, late)]:
        node.raft.term = term
        node.run_to(time_s)
        assert (fence.may_acknowledge(), fence.has_seen_target) == (False, False)
        assert refusal in fence.refusal if refusal else not fence.refusal
        assert fence.waits_for_target == (refusal not in ("", "forked"))


@pytest.mark.parametrize(
    ("lease_s", "state", "answer", "polls"),
    [
        (8, "leader", 0, [8] * 4),
        (2, "leader", 0, [2] * 7),
        (0, "leader", 0, [0, None, None, None]),
        (0, "leader", AWAY, [0] * 4),
        (8, "leader", 7, [8]),
        (8, "follower", 0, [8]),
        (0, "follower", 0, [0, None]),
        (8, "follower", AWAY, [8] * 4),
        (8, "follower", DAMAGED, [8] * 4),
        (8, "follower that holds an entry", 0, [8] * 4),
        (8, "leader with an unfenced peer", 0, [8, 0] * 4),
    ],
)
def test_who_polls_in_three_and_a_half_seconds(node, lease_s, state, answer, polls):
    node.raft.role = state.split()[0]
    node.raft.gate.is_holding = "holds" in state
    node.raft.health.peers["n2"] = SimpleNamespace(has_seen_target=None if "unfenced" in state else True)
    node.answer = answer
    node.start(lease_s)

    node.run_to(3.45)

    assert node.polls == polls


@each_mode
@pytest.mark.parametrize("epoch", [Epoch(is_copy=True), Epoch(is_open=False), Epoch(is_open=False, successor=7)])
def test_a_test_copy_or_a_closed_ledger_leaves_the_target_alone(node, lease_s, epoch):
    node.machine.epoch = epoch
    node.raft.health.peers["n2"] = SimpleNamespace(has_seen_target=None)
    fence = node.start(lease_s)

    node.run_to(2)

    assert node.polls == []
    assert fence.has_seen_target
    assert fence.may_acknowledge() == epoch.is_copy
    assert (fence.lease is None) == (epoch.is_copy or not lease_s)


@pytest.mark.parametrize(
    ("time_s", "listed_at", "backed_up_at", "left_s"),
    [(7, None, 7, 1), (8, None, 8, 0), (9, 4, 9, 3), (9, 9, 2, 1), (9, 9, 1, 0), (1, 1, None, 0)],
)
def test_a_lease_runs_from_the_start_of_a_listing_and_from_the_last_backup(
    node, time_s, listed_at, backed_up_at, left_s
):
    node.step_s = 0.25
    fence = node.start(LEASE_S)
    node.run_to(0.75)

    node.answer = AWAY
    node.tail.listed_at = listed_at
    node.shipper.backed_up_at = backed_up_at
    node.run_to(time_s)

    assert fence.lease.left_s == left_s
    assert fence.may_acknowledge() == (left_s > 0)


@each_mode
@pytest.mark.parametrize(("step_s", "unleased", "leased"), [(0.001, "yyy", "yyy"), (600, "nny", "nnn")])
def test_after_a_suspend_a_leader_polls_before_it_acknowledges(node, lease_s, step_s, unleased, leased):
    """Without a lease, it waits only two seconds for the answer."""
    fence = node.start(lease_s)
    node.run_to(0.1)
    node.suspended_s = (lease_s or 5) - 0.2
    assert fence.may_acknowledge()

    node.step_s = step_s
    node.suspended_s += 0.2

    assert not fence.may_acknowledge()
    for time_s, expected in zip((0.2, 2.1, 2.2), leased if lease_s else unleased, strict=True):
        node.run_to(time_s)
        assert fence.may_acknowledge() == (expected == "y")


@each_mode
def test_after_a_pause_of_its_process_a_leader_polls_before_it_acknowledges(node, lease_s):
    fence = node.start(lease_s)
    node.run_to(0.1)

    node.loop.pause()
    node.run_to(10)
    assert not fence.may_acknowledge()

    node.loop.resume()
    node.run_to(10.1)
    assert fence.may_acknowledge()


@each_mode
def test_a_new_term_records_its_lease_at_once_and_a_stopped_fence_polls_no_more(node, lease_s):
    fence = node.start(lease_s)
    node.run_to(0.1)

    node.raft.term = 2
    node.run_to(0.2)
    node.result_of(fence.stop())
    node.run_to(3)

    assert node.polls == [lease_s] * 2
    assert node.target.round_trip_s > 0


@each_mode
def test_a_stopped_fence_leaves_no_thread_behind(node, lease_s):
    fence = node.start(lease_s)
    assert node.threads

    node.result_of(fence.stop())

    assert node.threads == set()


@pytest.mark.parametrize(("states", "successor", "error"), [(1, 0, None), (0, 0, "no snapshot"), (1, 7, "taken over")])
def test_an_entry_counts_as_backed_up_only_if_any_successor_will_have_it(node, states, successor, error):
    covered = []

    async def wait_covered(index):
        covered.append(index)
        node.answer = successor

    node.shipper.wait_covered = wait_covered
    fence = node.start(LEASE_S)
    node.target.open = lambda: SimpleNamespace(newest_states=lambda *_: ["a snapshot"] * states)

    if error is None:
        node.result_of(fence.wait_until_backed_up(5))
    else:
        with pytest.raises(StorageError, match=error):
            node.result_of(fence.wait_until_backed_up(5))
    assert covered == [5]
