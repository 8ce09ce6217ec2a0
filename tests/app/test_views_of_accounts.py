"""An account without a limit shows none, wherever it is read."""

import json

import pytest

from raftpay import Account, AccountFlag, AccountsQuery, to_jsonable
from raftpay.app.views import AccountView, ChangeView
from raftpay.testing import webhook_request
from raftpay.webhooks import verify
from raftpay_cli.ledger_client import record_json

SECRET = "whsec_" + "A" * 43 + "="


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
    records = [opened.account, *raftpay_memory.lookup_accounts(["a"]), *raftpay_memory.iter_accounts(AccountsQuery())]
    assert [record.overdraft_limit for record in records] == [limit] * 3
    body, headers = webhook_request(opened, SECRET)
    assert json.loads(body)["data"]["account"]["overdraft_limit"] == text
    assert verify(body, headers, SECRET)[0].account.overdraft_limit == limit
