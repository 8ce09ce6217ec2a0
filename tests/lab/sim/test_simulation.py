"""Runs of the simulator: fixed seeds, a few fresh ones, and the same run in processes that hash differently."""

import gc
import json
import logging
import os
import random
import subprocess
import sys
from contextlib import closing
from dataclasses import replace

import pytest

from raftpay.errors import NotLeaderError
from raftpay.server.writes.group_commit import Gathering
from raftpay_lab.sim.checks.scrub_checks import NEVER
from raftpay_lab.sim.faults.fault_plan import AT_THE_END_S, SWARM_KINDS_MAX, Fault, draw_fault_plan
from raftpay_lab.sim.faults.injector import KINDS
from raftpay_lab.sim.simulation import FAULTS_MAX_S, FAULTS_MIN_S, SimPlan, Simulation, simulate
from raftpay_lab.sim.world.node import leader_of
from tests.lab.sim.runs import FIRST_SEED, explain

pytestmark = pytest.mark.usefixtures("simulator")

FRESH = [random.randrange(10**9) for _ in range(3)]


@pytest.mark.parametrize("seed", [pytest.param(FIRST_SEED + n, marks=[pytest.mark.fast] * (n < 3)) for n in range(12)])
def test_three_nodes_keep_their_promises_under_all_faults(seed: int) -> None:
    assert explain(SimPlan(seed, spares=True)) == ""


@pytest.mark.long
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + 6))
def test_five_nodes_keep_their_promises_under_all_faults(seed: int) -> None:
    assert explain(SimPlan(seed, nodes=5)) == ""


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_nodes_keep_their_promises_under_one_kind_of_fault(kind: str) -> None:
    assert explain(SimPlan(FIRST_SEED, kinds=(kind,))) == ""


@pytest.mark.parametrize("place", range(len(FRESH)))
def test_fresh_seeds_keep_their_promises(place: int) -> None:
    plan = SimPlan(FRESH[place], nodes=5 if place == 0 else 3, spares=True)
    print(plan.command())  # noqa: T201  pytest shows it with a failure

    assert explain(plan) == ""


def test_ordinary_seeds_make_a_leader_gather_writes(monkeypatch) -> None:
    waits = []
    begin = Gathering._begin
    monkeypatch.setattr(Gathering, "_begin", lambda *arguments: waits.append(begin(*arguments)))

    # The search begins where it ends soonest.
    for seed in range(FIRST_SEED + 17, FIRST_SEED + 77):
        assert explain(SimPlan(seed, spares=True)) == ""
        if waits:
            break

    assert waits


def test_nothing_is_refused_or_lost_without_faults() -> None:
    outcome = simulate(SimPlan(FIRST_SEED, requests=500, kinds=()))

    assert (outcome.violation, outcome.answered, outcome.counts.elections, outcome.counts.starts) == ("", 502, 1, 3)


@pytest.mark.parametrize("requests", [10, 300])
def test_faults_strike_for_a_minimum_time_however_little_is_asked(requests: int) -> None:
    outcome = simulate(SimPlan(FIRST_SEED, requests=requests))

    assert outcome.answered == requests + 2
    assert FAULTS_MIN_S <= outcome.simulated_s - outcome.recovery_s < FAULTS_MAX_S


def test_the_thousands_of_errors_of_a_cluster_without_a_leader_are_freed_at_once() -> None:
    def errors() -> set[Exception]:
        # `isinstance` would evaluate lazy objects, such as the settings of Django.
        kinds = NotLeaderError, ConnectionRefusedError
        return {thing for thing in gc.get_objects() if issubclass(type(thing), kinds)}

    of_other_tests = errors()
    gc.disable()
    try:
        simulate(SimPlan(15))
        left = errors() - of_other_tests
    finally:
        gc.enable()

    # The run may end while a client is about to learn of one.
    assert len(left) <= 1


@pytest.mark.long
def test_what_a_scrub_finds_is_put_right_and_the_disk_is_whole_again() -> None:
    outcomes = [simulate(SimPlan(seed, kinds=("unreadable",))) for seed in range(8)]

    assert {outcome.violation for outcome in outcomes} == {""}
    assert sum(outcome.counts.scrub_repaired for outcome in outcomes) > 0
    assert sum(outcome.counts.healed for outcome in outcomes) > 0


def test_whether_disks_are_scrubbed_changes_nothing_else_that_is_drawn(monkeypatch: pytest.MonkeyPatch) -> None:
    runs = []
    for share in (0.0, 1.0):
        monkeypatch.setattr("raftpay_lab.sim.checks.scrub_checks.SCRUBBED", share)
        runs.append([Simulation(SimPlan(seed)) for seed in range(4)])

    for without, scrubbed in zip(*runs, strict=True):
        assert [member.is_scrubbed for member in (without.members[0], scrubbed.members[0])] == [False, True]
        settings = [run.members[0].world.settings for run in (without, scrubbed)]
        assert [replace(drawn, replica=replace(drawn.replica, scrub=NEVER)) for drawn in settings] == [settings[0]] * 2
        assert without.planned == scrubbed.planned
        assert without._rng.getstate() == scrubbed._rng.getstate()


def test_most_runs_have_lulls_in_which_no_fault_lasts() -> None:
    runs = [draw_fault_plan(random.Random(seed), tuple(KINDS), first_s=0.2, last_s=14.0) for seed in range(100)]

    def has_lull(planned: list[Fault]) -> bool:
        faults = [fault for fault in planned if fault.at_s < AT_THE_END_S and fault.kind != "sick"]
        ends = [max(fault.at_s + fault.lasts_s for fault in faults[:place]) for place in range(1, len(faults))]
        return any(fault.at_s - end > 0.4 for fault, end in zip(faults[1:], ends, strict=True))

    assert 80 < sum(map(has_lull, runs)) < 100


def test_in_many_runs_a_few_kinds_strike_often() -> None:
    runs = [draw_fault_plan(random.Random(seed), tuple(KINDS), first_s=0.2, last_s=14.0) for seed in range(100)]

    swarms = [run for run in runs if len(run) > 10 and len({fault.kind for fault in run} - {"sick"}) <= SWARM_KINDS_MAX]

    assert 25 < len(swarms) < 55


def test_a_run_leaves_the_collector_and_the_log_lines_as_they_were() -> None:
    simulate(SimPlan(FIRST_SEED, requests=10))

    assert gc.isenabled()
    assert logging.root.manager.disable < logging.CRITICAL


@pytest.mark.long
def test_a_seed_gives_the_same_trace_whatever_the_hash_seed() -> None:
    command = [sys.executable, "-m", "raftpay_cli", "sim", "--seed", "7", "--nodes", "5", "--requests", "300", "--json"]

    children = [
        subprocess.Popen(command, env={**os.environ, "PYTHONHASHSEED": hash_seed}, stdout=subprocess.PIPE)
        for hash_seed in ("1", "2")
    ]
    digests = [json.loads(child.communicate()[0])["trace_digest"] for child in children]

    assert digests[0] == digests[1]
    assert digests[0] == simulate(SimPlan(7, nodes=5, requests=300, spares=True, has_lasting_faults=True)).trace_digest


def test_a_run_with_a_standby_draws_no_key_from_the_system(monkeypatch) -> None:
    """A standby's files are built in a real folder, and the key of their index decides which lookups read the disk."""
    monkeypatch.delattr("secrets.randbits")
    lines = []

    outcome = simulate(SimPlan(313, spares=True), lines.append)

    assert not outcome.violation, outcome.what
    assert any("took over" in line for line in lines)


@pytest.mark.long
def test_what_was_acknowledged_counts_while_something_before_it_is_repaired() -> None:
    """The checks ask what is synced now, and must not conclude that no majority had the entry."""
    kinds = ("kill", "partition", "exile", "rot", "unreadable", "misdirect", "transfer", "membership")

    outcome = simulate(SimPlan(3300100, nodes=5, kinds=kinds, only=(0, 2)))

    assert outcome.violation == ""
    assert outcome.counts.scrub_found > 0


@pytest.mark.parametrize("is_damaged", [False, True])
def test_only_a_sound_node_is_added(*, is_damaged: bool) -> None:
    """Adding a diverged node again could leave two of four voters diverged."""
    simulation = Simulation(SimPlan(FIRST_SEED, kinds=("membership",), only=()), links={})
    with closing(simulation):
        simulation.begin()
        simulation._pass_time(2.0, lambda: False)
        simulation.members[-1].is_damaged = is_damaged

        simulation.faults._membership_changer.change(random.Random(1))
        simulation._pass_time(3.0, lambda: False)

        assert simulation.faults._membership_changer.added == (not is_damaged)


def test_a_removed_node_is_kept_while_the_leader_is_asked_to_add_it() -> None:
    """Otherwise the node could be switched off for good while the leader stalls, and then become a member."""
    simulation = Simulation(SimPlan(FIRST_SEED, kinds=("membership",), only=()), links={})
    membership_changer, spare = simulation.faults._membership_changer, simulation.members[-1]
    with closing(simulation):
        simulation.begin()
        simulation._pass_time(2.0, lambda: False)
        leader = leader_of(simulation.members)
        assert leader is not None
        membership_changer.change(random.Random(1))
        assert spare.name not in leader.process.raft.members

        membership_changer._retire(spare.name)
        simulation._pass_time(4.0, lambda: False)

        assert membership_changer.added == 1
        assert spare.process.raft.is_voter


def test_a_disk_is_kept_while_a_change_of_members_that_needs_it_is_on_its_way() -> None:
    """The leader's disk is lost, and its last message then takes the vote from one of the two followers."""
    simulation = Simulation(SimPlan(FIRST_SEED, kinds=()), links={})
    membership_changer, volumes = simulation.faults._membership_changer, simulation.faults._volumes
    try:
        simulation.begin()
        simulation._pass_time(2.0, lambda: False)
        leader = leader_of(simulation.members)
        assert leader is not None
        assert leader.process is not None
        raft, (paused, replaced) = (
            leader.process.raft,
            [other for other in simulation.members if other is not leader],
        )
        assert membership_changer.may_lose(leader.name)

        assert paused.process is not None
        paused.process.loop.pause()
        volume = volumes._take_out(replaced)
        replaced.start()
        simulation._pass_time(3.0, lambda: not raft.members[replaced.name].is_voter)
        volumes._put_in(replaced, volume)

        assert [members[replaced.name].is_voter for members in raft.configurations] == [True, False]
        assert not membership_changer.may_lose(leader.name)
    finally:
        simulation.close()


def test_no_second_disk_is_lost_while_the_leader_has_yet_to_hear_of_a_missing_volume() -> None:
    """When the leader hears of it, the first node loses its vote, and only one of two voters would remain."""
    simulation = Simulation(SimPlan(FIRST_SEED, kinds=()), links={})
    membership_changer, volumes = simulation.faults._membership_changer, simulation.faults._volumes
    with closing(simulation):
        simulation.begin()
        simulation._pass_time(2.0, lambda: False)
        leader = leader_of(simulation.members)
        unmounted, other = [member for member in simulation.members if member is not leader and not member.is_absent]
        leader.process.loop.pause()
        mount = volumes.volume(unmounted, random.Random(0))
        unmounted.start()
        simulation._pass_time(2.1, lambda: False)
        mount()

        assert not membership_changer.may_lose(other.name)

        leader.process.loop.resume()
        unmounted.start()
        simulation._pass_time(6.0, lambda: False)
        assert membership_changer.may_lose(other.name)


@pytest.mark.parametrize("seed", [1, 2])
def test_a_copy_of_a_full_disk_has_room_when_it_is_put_back(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """If the copy stayed full, its node would never have room for a snapshot."""

    def full_then_copied(*_: object, first_s: float, **_others: object) -> list[Fault]:
        full = Fault(0, first_s + 1.0, "full", "leader", 1.0, seed)
        return [full, Fault(1, first_s + 1.1, "copy", "leader", 0.0, seed)]

    monkeypatch.setattr("raftpay_lab.sim.simulation.draw_fault_plan", full_then_copied)

    outcome = simulate(SimPlan(FIRST_SEED, requests=500))

    assert outcome.violation == ""
    assert outcome.coverage == {("full", "leader"): 1, ("copy", "leader"): 1}


def test_the_ledgers_are_compared_when_all_have_applied_what_was_committed_while_disks_were_repaired(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Here a payment comes in between, as a sweep of expiries may; some nodes have yet to apply it."""
    begun: list[int] = []

    def unrepaired(run: Simulation) -> list[str]:
        if not begun:
            begun.append(run.invariants.commit_max)
            run.workload.one_more()
        return [] if run.invariants.commit_max > begun[0] else ["a file"]

    monkeypatch.setattr(Simulation, "_unrepaired", unrepaired)

    outcome = simulate(SimPlan(FIRST_SEED, requests=50, kinds=()))

    assert outcome.violation == ""
    assert outcome.answered == 53


@pytest.mark.parametrize(
    "plan",
    [
        pytest.param(SimPlan(692947140314, nodes=5, only=(0, 3)), id="the leader is in doubt"),
        pytest.param(SimPlan(7027, requests=300, kinds=("alter",), may_use_cards=False), id="nobody pays"),
    ],
)
def test_a_diverged_ledger_has_time_while_nobody_is_answered(plan: SimPlan) -> None:
    """The checks took a node that was asked nothing, or might not answer, for one with a diverged ledger."""
    outcome = simulate(plan)

    assert outcome.violation == ""
    assert outcome.counts.wrong_books > 0


def test_different_seeds_give_different_runs() -> None:
    digests = {simulate(SimPlan(seed, requests=50)).trace_digest for seed in range(3)}

    assert len(digests) == 3


@pytest.mark.medium
def test_a_node_that_seals_a_file_while_it_fetches_a_copy_finds_no_damage() -> None:
    outcome = simulate(SimPlan(527098540361, is_synchronous=True, has_lasting_faults=True))

    assert outcome.violation == ""
