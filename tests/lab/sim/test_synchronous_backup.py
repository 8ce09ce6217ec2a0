"""Simulated clusters with a synchronous backup, under all faults. synchronous_checks.py has the rules."""

import pytest

from raftpay.lab.sim.backup_scenario import HEALTHIER_WEIGHT, LEASE_S, BackupScenario, ScenarioEnding, SuspendKind
from raftpay.lab.sim.simulation import SimPlan, Simulation
from tests.lab.sim.test_failover import run

pytestmark = pytest.mark.usefixtures("simulator")


@pytest.mark.parametrize(
    ("ending", "suspend"),
    [
        (ScenarioEnding.PROMOTION, None),
        pytest.param(ScenarioEnding.PROMOTION, SuspendKind.VM_PAUSE, marks=pytest.mark.long),
        pytest.param(ScenarioEnding.SWITCH, None, marks=pytest.mark.long),
        pytest.param(ScenarioEnding.RESTORE, None, marks=pytest.mark.long),
    ],
)
def test_a_successor_keeps_the_lineage(ending: ScenarioEnding, suspend: SuspendKind | None) -> None:
    scenario = BackupScenario(
        ending=ending, lease_s=LEASE_S, is_synchronous=True, healthy_weight=HEALTHIER_WEIGHT, suspend=suspend
    )
    simulation = Simulation(SimPlan(32, requests=60, scenario=scenario))

    run(simulation)

    assert simulation.invariants.synchronous.promised_max > 0
    assert simulation.standby.epoch is not None
    assert simulation.standby.epoch.lineage == 0
