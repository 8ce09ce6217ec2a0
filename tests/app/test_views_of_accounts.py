"""An account without a limit shows none in JSON, except to the receivers of a relay."""

import pytest

from raftpay import Account, AccountFlag, to_jsonable
from raftpay.app.views import AccountView, ChangeView, relayed_view
from raftpay.money.units import NO_UNITS
from raftpay_cli.ledger_client import record_json


@pytest.mark.parametrize(
    ("flags", "limit"),
    [(0, None), (AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS, None), (AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, 0)],
)
def test_only_an_account_with_a_limit_shows_one(raftpay_memory, flags, limit):
    assert raftpay_memory.create_account(Account("a", "EUR", flags=flags))
    (opened,) = raftpay_memory.changes_page("start").items
    text = None if limit is None else str(limit)

    assert record_json(opened.account)["overdraft_limit"] == to_jsonable(opened.account)["overdraft_limit"] == limit
    assert AccountView.of(opened.account).overdraft_limit == ChangeView.of(opened).account.overdraft_limit == text
    assert relayed_view(opened, NO_UNITS).account.overdraft_limit == "0"
