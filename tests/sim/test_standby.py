"""A second simulated cluster follows the backups of the first, and takes over while payers go on."""

from collections.abc import Callable
from types import SimpleNamespace

import pytest

from raftpay.raft.determinism import clock_replaced
from raftpay.recovery.backups import Backups, Block
from raftpay.recovery.following import Following
from raftpay.sim.life import Life
from raftpay.sim.node import leader_of
from raftpay.sim.run import Plan, Simulation, undisturbed
from raftpay.sim.standby import SWITCHED_S
from tests.sim.remedies.search import search
from tests.sim.remedies.standbys import REMOVALS

SWITCHED = 73
# With a loss.
PROMOTED = 30
# Its standby starts with wrong books.
WRONG = 21
LOOK_S = 0.0002
# Whether each is done, once those before it are: by the simulation, the first cluster's leader and the standby's.
STEPS: dict[str, Callable[[Simulation, Life, Life], object]] = {
    "the heir is named": lambda run, _, __: any(name.endswith("/heir") for name in run.vault.way.objects),
    "the last entry is logged": lambda _, first, __: not first.node.service.group_commit.may_acknowledge(),
    "the books are closed": lambda _, first, __: first.replica.machine.epoch.heir,
    "it is backed up": lambda run, first, _: run.vault.shipped_index == first.raft.applied_index,
    "the standby has logged it": lambda _, __, heir: heir.raft.last_index > heir.raft.applied_index,
    "the standby has applied it": lambda _, __, heir: heir.replica.machine.epoch.origin.heir,
    "the opening is logged": lambda _, __, heir: heir.node.service.group_commit.in_flight_count,
    "the books are open": lambda _, __, heir: heir.replica.machine.epoch.is_open,
}


def run(simulation: Simulation) -> None:
    try:
        with clock_replaced(simulation.schedule.engine_clock), undisturbed():
            simulation.run()
    finally:
        simulation.close()


@pytest.mark.parametrize("seed", [SWITCHED, PROMOTED, WRONG])
def test_payers_go_on_at_the_standby(seed: int) -> None:
    simulation = Simulation(Plan(seed, requests=100, kinds=()) if seed == WRONG else Plan(seed))

    run(simulation)

    standby = simulation.standby
    assert standby.cluster is not None
    assert standby.epoch is not None
    answered = [attempt.time for attempt in standby.cluster.world.history.attempts if attempt.outcome == "answered"]
    assert max(answered) > standby.epoch.time


@pytest.mark.parametrize("knows", [True, False])
def test_an_heir_that_finds_a_gap_is_replaced_by_restored_books(monkeypatch: pytest.MonkeyPatch, knows: bool) -> None:
    """Seed 136007849: it asked for another standby, which cannot take over. After a restart it does not know better."""
    blocks, heirs, problems = Following._blocks, set[int](), set[str]()

    def with_gap(following: Following, backups: Backups) -> list[Block]:
        founding_id = following._replica.raft.founding_id
        problems.add(following._problem)
        if following._claimed_s is not None:
            heirs.add(founding_id)
        if founding_id in heirs:
            following._claimed_s = following._claimed_s if knows else None
            backups = SimpleNamespace(blocks=lambda *_, **__: [SimpleNamespace(first=10**6, last=10**6)])
        return blocks(following, backups)

    monkeypatch.setattr(Following, "_blocks", with_gap)
    simulation = Simulation(Plan(SWITCHED, requests=60, kinds=()))

    run(simulation)

    assert simulation.standby._is_restored
    assert simulation.standby.epoch is not None
    assert any("This standby is the heir" in problem for problem in problems) == knows


@pytest.mark.parametrize("who", ["leaders", "all"])
@pytest.mark.parametrize("step", STEPS)
def test_a_switch_loses_nothing_if_the_power_fails_in_both_clusters_after_any_step(step: str, who: str) -> None:
    simulation = Simulation(Plan(SWITCHED, requests=60, kinds=()))
    standby, left = simulation.standby, [*STEPS]

    def look() -> None:
        clusters = simulation.members, standby.cluster.members if standby.cluster else []
        leaders = [leader_of(members) for members in clusters]
        if all(leaders) and STEPS[left[0]](simulation, *(leader.life for leader in leaders)) and left.pop(0) == step:
            for node in leaders if who == "leaders" else [*clusters[0], *clusters[1]]:
                node.end(why=step, is_power_lost=True)
        else:
            simulation.schedule.after(LOOK_S, look)

    simulation.schedule.after(SWITCHED_S[0], look)
    run(simulation)

    assert step not in left
    assert standby.epoch is not None
    assert (standby.epoch.is_open, standby.epoch.lineage) == (True, 0)


def test_a_standby_that_does_not_compare_its_books_is_noticed() -> None:
    assert search(REMOVALS[0], nodes=3, first=WRONG, seeds=1).violation
