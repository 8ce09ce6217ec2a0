"""A simulated cluster whose disks are all damaged at once. damage_everywhere.py has the rules."""

import pytest

from raftpay_lab.sim.scenarios.damage_everywhere import KIND, MET, _Scatterer
from raftpay_lab.sim.simulation import SimPlan, check_kinds, simulate
from tests.campaigns.mutations.damage import MUTANTS
from tests.campaigns.mutations.mutant import Mutant
from tests.campaigns.mutations.search import search

pytestmark = pytest.mark.usefixtures("simulator")

REQUESTS = 100


def test_the_nodes_repair_each_other_and_name_a_file_that_all_have_lost() -> None:
    for seed in range(20):
        outcome = simulate(SimPlan(seed, requests=REQUESTS, kinds=(KIND,)))

        assert (outcome.violation, outcome.what) == ("", ""), outcome.plan.command()
        assert outcome.counts.damaged_everywhere
        if outcome.counts.files_from_backup and outcome.counts.start_repairs:
            return
    pytest.fail("no run has lost a file on all nodes")


@pytest.mark.long
@pytest.mark.parametrize(
    "plan",
    [
        SimPlan(1, nodes=5, requests=REQUESTS, kinds=(KIND,)),
        SimPlan(2, requests=REQUESTS, kinds=(KIND,), is_synchronous=True),
        SimPlan(3, requests=REQUESTS, kinds=check_kinds(["kill", "power", "wipe", KIND])),
    ],
    ids=["five nodes", "synchronous backup", "after other faults"],
)
def test_other_clusters_repair_themselves_too(plan: SimPlan) -> None:
    outcome = simulate(plan)

    assert (outcome.violation, outcome.what) == ("", "")
    assert outcome.counts.damaged_everywhere


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_without_a_part_of_the_repair_a_run_soon_fails(mutant: Mutant) -> None:
    found = search(mutant, nodes=3, first=0, seeds=20, requests=REQUESTS)

    assert found.violation == mutant.violation, found


@pytest.mark.long
def test_a_run_in_which_no_node_reads_any_damage_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_Scatterer, "strike", lambda _: None)

    assert simulate(SimPlan(0, requests=REQUESTS, kinds=(KIND,))).violation == MET


@pytest.mark.fast
def test_the_damage_is_not_among_all_faults_and_takes_no_other_damage_beside_it() -> None:
    assert KIND not in check_kinds(["all"])
    with pytest.raises(ValueError, match="damage cannot be combined with rot"):
        check_kinds([KIND, "rot"])
