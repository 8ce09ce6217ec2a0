"""The campaign of crashes.py: briefly, and once without each guard."""

import pytest

from tests.outbox.crashes import GUARDS, campaign

pytestmark = pytest.mark.long


@pytest.mark.medium
def test_orders_and_the_ledger_agree_after_applications_the_database_and_leaders_are_killed(outside_programs, tmp_path):
    seen, faults = campaign(10, tmp_path)

    assert faults == {}
    assert seen["done"] > 0


@pytest.mark.parametrize("guard", GUARDS)
def test_the_campaign_notices_a_missing_guard(outside_programs, tmp_path, guard):
    def faults_in(round_):
        (folder := tmp_path / str(round_)).mkdir()
        return campaign(30, folder, guard)[1]

    # Some guards matter only in a race, which a short campaign can miss.
    assert any(map(faults_in, range(10)))
