"""Under a fleet of impatient clients, goodput returns after every burst and fault."""

import asyncio
from random import Random

import pytest

from raftpay.server.writes.deadlines import CallerDeadlines
from raftpay_lab.sim.scenarios.fleet import Fleet
from raftpay_lab.sim.scenarios.fleet_run import FleetTrouble
from raftpay_lab.sim.simulation import SimPlan, simulate

pytestmark = pytest.mark.usefixtures("simulator")


@pytest.mark.long
@pytest.mark.parametrize("trouble", list(FleetTrouble))
@pytest.mark.parametrize(("seed", "nodes"), [(2, 5), (3, 3)])
def test_goodput_returns(trouble, seed, nodes):
    outcome = simulate(SimPlan(seed, nodes, has_fleet=True, trouble=trouble))

    assert not outcome.violation, outcome.what
    assert bool(outcome.coverage) == (trouble is FleetTrouble.RANDOM_FAULTS)


def test_goodput_returns_after_all_nodes_were_frozen():
    outcome = simulate(SimPlan(1, has_fleet=True, trouble=FleetTrouble.FROZEN_CLUSTER))

    assert not outcome.violation, outcome.what
    assert outcome.answered > 500


@pytest.mark.long
def test_a_leader_that_logs_writes_too_late_for_their_callers_is_noticed(monkeypatch):
    monkeypatch.setattr(CallerDeadlines, "is_too_late", lambda *_: False)

    outcome = simulate(SimPlan(3, has_fleet=True, trouble=FleetTrouble.BURST))

    assert outcome.violation == "goodput"
    assert "--fleet" in outcome.plan.command()


async def test_an_offer_in_which_no_payment_arrives_has_no_goodput(monkeypatch):
    fleet = Fleet([], Random(0))
    with monkeypatch.context() as patch:
        # A simulated clock stands still until somebody waits.
        patch.setattr(asyncio.get_running_loop(), "time", lambda: 1.0)

        assert await fleet.offer(rate=1e-9, seconds=1) == 0
