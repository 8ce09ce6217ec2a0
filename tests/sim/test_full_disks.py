"""Whole nodes in simulated time, on disks that are all full."""

import pytest

from raftpay.sim import full_disks
from raftpay.sim.run import Plan, simulate
from raftpay.sim.story import LEASE_S, Story
from raftpay.storage import files


@pytest.fixture(autouse=True)
def in_every_run(monkeypatch) -> None:
    monkeypatch.setattr(full_disks, "SHARE", 1.0)


@pytest.mark.parametrize(("nodes", "story"), [(3, Story(lease_s=LEASE_S)), (5, None)])
def test_the_ledger_stays_readable_and_payments_resume(nodes, story) -> None:
    outcome = simulate(Plan(1, nodes=nodes, requests=20, kinds=("full",), only=(), story=story))

    assert (outcome.violation, outcome.what) == ("", "")
    assert outcome.counts.restarts == nodes


def test_a_reserve_that_is_given_up_all_at_once_is_found(monkeypatch) -> None:
    monkeypatch.setattr(files, "release", lambda disk, _size: disk.remove("reserve"))

    outcomes = (simulate(Plan(seed, requests=20, kinds=("full",), only=())) for seed in range(1, 9))

    assert any(outcome.violation == "full disks leave the ledger readable" for outcome in outcomes)
