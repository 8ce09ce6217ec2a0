"""Whole nodes in simulated time, on disks that are all full."""

import pytest

from raftpay.raft.full_disks import FullDisks
from raftpay.sim import full_disks
from raftpay.sim.run import Plan, simulate
from raftpay.sim.story import LEASE_S, Story


@pytest.fixture(autouse=True)
def in_every_run(monkeypatch) -> None:
    monkeypatch.setattr(full_disks, "SHARE", 1.0)


@pytest.mark.parametrize(("nodes", "story"), [(3, Story(lease_s=LEASE_S)), (5, None)])
def test_the_ledger_stays_readable_and_payments_resume(nodes, story) -> None:
    outcome = simulate(Plan(1, nodes=nodes, requests=20, kinds=("full",), only=(), story=story))

    assert (outcome.violation, outcome.what) == ("", "")
    assert outcome.counts.restarts == nodes


def test_a_leader_that_lets_payments_use_up_the_reserves_is_found(monkeypatch) -> None:
    monkeypatch.setattr(FullDisks, "blocking", [])

    outcomes = (simulate(Plan(seed, requests=20, kinds=("full",), only=())) for seed in range(1, 9))

    assert any(outcome.violation in ("full disks leave the ledger readable", "liveness") for outcome in outcomes)
