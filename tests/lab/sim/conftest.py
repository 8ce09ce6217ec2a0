from contextlib import closing

import pytest

from raftpay_lab.sim.simulation import SimPlan, Simulation


@pytest.fixture
def idle(simulator):
    """Three simulated nodes that have elected a leader, without clients or faults."""
    run = Simulation(SimPlan(1, kinds=()), links={})
    with closing(run):
        run.cluster.start()
        run.cluster.bootstrap()
        run._wait(2.0)
        yield run
