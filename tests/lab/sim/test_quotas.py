"""A cluster with a quota on open holds keeps all its promises under faults."""

from dataclasses import replace

import pytest

from raftpay_lab.sim import settings
from raftpay_lab.sim.checks.client_history import ClientHistory
from raftpay_lab.sim.simulation import SimPlan, simulate

pytestmark = pytest.mark.usefixtures("simulator")


def test_refusals_for_the_quota_break_no_promise(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settings, "LIMITS", replace(settings.LIMITS, open_holds_max=8))
    by_error, codes = ClientHistory.by_error, []

    def watched(history, transfers, error):
        codes.append(getattr(error, "code", ""))
        by_error(history, transfers, error)

    monkeypatch.setattr(ClientHistory, "by_error", watched)

    # Few runs reach the quota, and which ones do changes with the code.
    for seed in range(20_000, 20_040):
        outcome = simulate(SimPlan(seed))
        assert (outcome.violation, outcome.what) == ("", "")
        if "quota" in codes:
            break

    assert "quota" in codes
