"""Simulated clusters with a synchronous backup, under all faults. synchronous_checks.py has the rules."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest

from raftpay.client import AsyncClient
from raftpay.errors import NotCommitted, OutcomeUnknown
from raftpay.model import Account
from raftpay.recovery.backup.repository import BackupRepository
from raftpay_lab.sim.scenarios.backup_scenario import (
    HEALTHIER_WEIGHT,
    LEASE_S,
    BackupScenario,
    ScenarioEnding,
    SuspendKind,
)
from raftpay_lab.sim.scenarios.failover import RETRY_S
from raftpay_lab.sim.settings import CLUSTER
from raftpay_lab.sim.simulation import SimPlan, Simulation
from raftpay_lab.sim.world.cluster import program_for
from raftpay_lab.sim.world.object_store import EVERYONE, StoreCondition
from tests.lab.sim.armed_sites import two_sites
from tests.lab.sim.runs import run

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


def turn_synchronous_unseen_and_lose_the_primary(sites, account_id: str) -> None:
    """The standby is disarmed and cut off from the target. So it reads neither that change nor the new account."""
    sites.change(standby=0)
    primary = sites.run.cluster
    sites.lose()
    sites.cuts[EVERYONE] = StoreCondition.THROTTLING
    object.__setattr__(primary.world.site, "backup", replace(sites.run.backup.config, synchronous=True))
    primary.switch_on()
    assert sites.until(lambda: sites.run.invariants.synchronous.promised_max)
    sites.ask(lambda client: client.create_accounts([Account(account_id, "EUR")]))
    sites.lose()


def test_a_standby_is_promoted_without_loss_if_only_the_tail_says_that_the_backup_is_synchronous() -> None:
    with two_sites() as sites:
        primary, machine = sites.run.cluster, sites.leader.process.replica.machine
        turn_synchronous_unseen_and_lose_the_primary(sites, "only-in-the-tail")
        # Leave the target as if only the leader had uploaded since the restart, which it does into the tail.
        objects, log = sites.run.backup.objects, BackupRepository(sites.store).log(CLUSTER, sites.origin)
        for block in list(log.chained(machine.epoch.index + 1)):
            objects[block.name.replace(".2/", ".tail/")] = objects.pop(block.name)
        sites.cuts.clear()
        sites.wait(2.0)
        assert not machine.origin_synchronous_term

        # By now the standby would be too far behind for a takeover from an asynchronous backup.
        sites.wait(20.0)
        operator = program_for(primary.world, "127.0.0.3:2", sites.standby.world.names, sites.run._rng)
        sites.run.standby._programs.append(operator)
        operator.begin(lambda: promote(operator.client))

        assert sites.until(sites.is_open, 10.0)
        assert machine.epoch.lineage == 0
        assert sites.leader.process.replica.ledger.lookup_accounts(["only-in-the-tail"]) != [None]


def test_the_operator_accepts_a_loss_if_the_store_has_lost_the_entry_that_made_it_synchronous() -> None:
    with two_sites() as sites:
        backup, standby, machine = sites.run.backup, sites.run.standby, sites.leader.process.replica.machine
        turn_synchronous_unseen_and_lose_the_primary(sites, "lost")
        log, unread = BackupRepository(sites.store).log(CLUSTER, sites.origin), machine.epoch.index + 1
        for block in [*log.chained(unread), *log.tail(unread)]:
            backup._deleted[block.name] = backup.objects.pop(block.name)
        backup.has_lost = True
        sites.cuts.clear()
        standby._scenario = replace(standby._scenario, is_synchronous=True, is_armed=False)
        standby.unattended.needs_operator = standby.keeps_primary_away = True
        standby._programs.insert(0, program_for(sites.run.cluster.world, "127.0.0.3:2", standby.names, sites.run._rng))

        standby._start_takeover()

        assert sites.until(sites.is_open, 60.0)
        assert standby._has_accepted_loss
        assert machine.epoch.lineage != 0
        assert sites.leader.process.replica.ledger.lookup_accounts(["lost"]) == [None]


async def promote(client: AsyncClient) -> None:
    """Ask again until the takeover is done, without accepting a loss."""
    while True:
        with suppress(NotCommitted, OutcomeUnknown):
            return await client.take_over(accepts_loss=False, deadline_s=1.0)
        await asyncio.sleep(RETRY_S)


@pytest.mark.parametrize(
    "ending", [ScenarioEnding.PROMOTION, pytest.param(ScenarioEnding.RESTORE, marks=pytest.mark.long)]
)
def test_a_successor_waits_while_its_listings_of_the_tail_have_an_error_inside(ending: ScenarioEnding) -> None:
    scenario = BackupScenario(
        ending=ending, lease_s=LEASE_S, is_synchronous=True, is_stopped=True, tail_unlisted_s=2 * LEASE_S
    )
    simulation = Simulation(SimPlan(32, requests=60, scenario=scenario))

    run(simulation)

    assert any(route.tail_unlisted_until_s for route in simulation.backup._routes)
    assert simulation.standby.epoch.lineage == 0
