"""The longest silence that a client hears when the leader is killed under load."""

import random
import time
from dataclasses import dataclass

from raftpay.admin.check import check_ledgers
from raftpay.local.cluster import LocalCluster
from raftpay_lab.charts.timeline import TimeSpan, gap_around
from raftpay_lab.drills.cluster_loss import nodes_of
from raftpay_lab.drills.load import Payers

LOAD_BEFORE_S = 1.0
LOAD_AFTER_S = 2.0


@dataclass(frozen=True, slots=True)
class Gap:
    """killed: the leader that was killed. gap_ms: the longest time between two acknowledgements around the kill."""

    killed: str
    gap_ms: float


def measure_gaps(cluster: LocalCluster, *, kills: int) -> list[Gap]:
    """Kill the leader so many times under load, starting it again after each, and return the gaps."""
    return [_measure_one(cluster) for _ in range(kills)]


def _measure_one(cluster: LocalCluster) -> Gap:
    certificate = cluster.config.certificate
    cluster.wait_ready()
    # The ledgers are equal: the node that was killed last has caught up, and any may take over.
    check_ledgers(nodes_of(cluster), deadline_s=60, certificate=certificate)
    leader = cluster.wait_leader()
    with Payers(cluster.addresses, batch=1, certificate=certificate) as payers:
        # The kill must not fall into step with heartbeats.
        time.sleep(LOAD_BEFORE_S + random.random() * 0.1)
        killed_at = time.monotonic()
        cluster.kill(leader)
        time.sleep(LOAD_AFTER_S)
        payers.finish()
    cluster.start_node(leader)
    gap = gap_around(payers.acks, TimeSpan(killed_at - LOAD_BEFORE_S / 2, time.monotonic()))
    assert gap is not None
    return Gap(leader, round(gap.length_s * 1000, 1))
