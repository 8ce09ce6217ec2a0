"""Some sequences of a payroll clerk. `make test-payment-stories` plays fresh ones."""

import pytest

from raftpay.payment_files.overlap import OverlapSearch
from tests.payment_files.payroll.clerk import Way
from tests.payment_files.payroll.sequences import PROMISED_WAYS, tally, tally_of_frozen_release

pytestmark = pytest.mark.medium

FEW = range(1, 13)
MANY = range(1001, 1101)


@pytest.mark.parametrize("seeds", [pytest.param(FEW, id="few"), pytest.param(MANY, id="many", marks=pytest.mark.long)])
@pytest.mark.parametrize("way", PROMISED_WAYS)
def test_a_clerk_who_says_what_identifies_her_payments_pays_nobody_twice(way, seeds):
    found = tally(seeds, way)

    assert found.seeds_against_promise(way) == []
    assert found.payment_count > 0.95 * found.debt_count
    assert found.question_count > 0


@pytest.mark.long
def test_a_clerk_who_trusts_every_question_about_her_one_file_loses_no_wage():
    found = tally(MANY, Way.ONE_FILE, is_trusting=True)

    assert (found.paid_twice, found.left_unpaid) == ([], [])


@pytest.mark.long
def test_a_clerk_who_gives_no_name_pays_twice_no_more_often_than_when_the_guessing_was_frozen(earlier_releases):
    assert len(tally(MANY, Way.UNNAMED).paid_twice) <= len(tally_of_frozen_release(MANY).paid_twice)


def test_the_oracle_notices_if_old_files_of_a_name_are_not_compared(monkeypatch):
    monkeypatch.setattr(OverlapSearch, "add_namesakes", lambda *_: None)

    assert tally(FEW, Way.NAMED).paid_twice_unchanged
