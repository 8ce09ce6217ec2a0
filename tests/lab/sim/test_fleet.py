"""Under a fleet of impatient clients, goodput returns after every burst and fault."""

import pytest

from raftpay_lab.sim.scenarios.fleet_run import FleetRun

pytestmark = pytest.mark.usefixtures("simulator")


@pytest.mark.long
@pytest.mark.parametrize(
    "trouble", [FleetRun.burst, FleetRun.frozen_leader, FleetRun.frozen_cluster, FleetRun.slow_batch]
)
@pytest.mark.parametrize(("seed", "nodes"), [(2, 5), (3, 3)])
def test_goodput_returns(trouble, seed, nodes):
    FleetRun(seed, nodes).run(trouble)


def test_goodput_returns_after_all_nodes_were_frozen():
    FleetRun(1).run(FleetRun.frozen_cluster)
