"""A healthy majority pays, whatever lasting fault or pair of faults the other nodes have (fault_matrix.py).

RAFTPAY_MATRIX_SEED gives all cases other seeds, and RAFTPAY_MATRIX_GAP_S puts a gap between the two faults of each.
"""

import gc
import os
import random
from itertools import combinations

import pytest

from raftpay.raft.leadership.stalled_leader import StalledLeaderWatch
from raftpay_lab.sim.scenarios.backup_scenario import LEASE_S, BackupScenario
from raftpay_lab.sim.world.object_store import EVERYONE, StoreCondition
from tests.lab.sim.fault_matrix import all_cases, paying_cluster, trouble_in

pytestmark = pytest.mark.usefixtures("simulator")

RUN_SEED = os.environ.get("RAFTPAY_MATRIX_SEED", "0")
GAP_S = float(os.environ.get("RAFTPAY_MATRIX_GAP_S", "0"))
PART_COUNT = 16
SAMPLE_SIZE = 20
SYNCHRONOUS = BackupScenario(lease_s=LEASE_S, is_synchronous=True)
# In each of these cases, no handover can succeed.
STALLS = {
    "the disk hangs, and one link is cut": "L~A:cut+L:hung",
    "the disk is full, and one link is cut": "L~A:cut+L:full",
    "the links carry heartbeats, but no entries": "L~A:thin+L~B:thin",
}
CAUSES = STALLS | {
    "the round trips creep up to five seconds": "L~A:lag5+L~B:lag5",
    "the client port is blocked on a slower network": "slower+L:port",
    "the successor of a slow leader is slow too": "handover+L:starved",
}
VARIANTS = {
    "a gap": {"gap_s": 7.0},
    "a gap in reverse order": {"gap_s": -7.0},
    "a backup": {"scenario": BackupScenario(lease_s=LEASE_S)},
    "a synchronous backup": {"scenario": SYNCHRONOUS},
    "bulk traffic": {"has_bulk": True},
}


def troubles_in(cases, **options):
    troubles = {}
    for case in cases:
        seed = random.Random(f"{RUN_SEED} {case}").getrandbits(32)
        if trouble := trouble_in(case, seed=seed, **{"gap_s": GAP_S} | options):
            troubles[case] = trouble
        gc.collect()
    return troubles


@pytest.mark.parametrize("case", CAUSES.values(), ids=CAUSES)
def test_a_healthy_majority_pays_whatever_is_wrong_with_its_leader(case):
    assert troubles_in([case]) == {}


@pytest.mark.long
@pytest.mark.parametrize("case", STALLS.values(), ids=STALLS)
def test_a_stalled_leader_that_nobody_deserts_is_found(case, monkeypatch):
    monkeypatch.setattr(StalledLeaderWatch, "end_second", lambda _watch: None)

    assert "a payment waited" in trouble_in(case)


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "case_count"), [(3, 398), (5, 834)])
@pytest.mark.parametrize("part", range(PART_COUNT))
def test_a_healthy_majority_pays_beside_each_fault_and_each_pair(nodes, case_count, part):
    cases = all_cases(nodes)

    assert len(cases) == case_count
    assert troubles_in(cases[part::PART_COUNT], nodes=nodes) == {}


@pytest.mark.long
@pytest.mark.parametrize("variant", VARIANTS)
def test_a_healthy_majority_pays_in_a_sample_with_more(variant):
    at_leader = [case for case in all_cases(3) if "L" in case]
    sample = random.Random(f"{RUN_SEED} {variant}").sample(at_leader, SAMPLE_SIZE)

    assert troubles_in([*CAUSES.values(), *sample], **VARIANTS[variant]) == {}


# ---- stalls that no other leader would cure


def slow_all_disks(cluster):
    for member in cluster.members:
        cluster.conditions.slow_disk(member, sync_s=4.0)


def slow_two_disks(cluster):
    for role in "LA":
        cluster.conditions.slow_disk(cluster.roles[role], sync_s=4.0)


def kill_one_and_slow_one_disk(cluster):
    cluster.conditions.switch_off(cluster.roles["A"])
    cluster.conditions.slow_disk(cluster.roles["B"], sync_s=4.0)


def slow_all_links(cluster):
    for one, other in combinations(cluster.members, 2):
        cluster.conditions.lag(one.name, other.name, round_trip_s=3.5)


@pytest.mark.parametrize(
    "slow_down",
    [
        slow_all_disks,
        pytest.param(slow_two_disks, marks=pytest.mark.long),
        pytest.param(kill_one_and_slow_one_disk, marks=pytest.mark.long),
        pytest.param(slow_all_links, marks=pytest.mark.long),
    ],
)
def test_a_late_leader_stays_and_pays_if_no_majority_would_be_quicker(slow_down):
    with paying_cluster() as cluster:
        began_s = cluster.now_s
        slow_down(cluster)
        cluster.wait(30)

        assert cluster.slowest_payment_s(began_s) > 3
        assert cluster.election_count(began_s) == 0
        assert any(ended_s > began_s + 10 for _, ended_s in cluster.paid)


@pytest.mark.long
def test_a_leader_that_waits_for_its_synchronous_backup_stays():
    with paying_cluster(scenario=SYNCHRONOUS) as cluster:
        began_s = cluster.now_s
        cluster.simulation.cluster.world.site.route.cuts[EVERYONE] = StoreCondition.AWAY
        cluster.wait(30)

        assert cluster.slowest_payment_s(began_s) > 25
        assert cluster.election_count(began_s) == 0
