"""A freeze with a direction or a reason, as an application sees it through the ledger in memory."""

import pytest

from raftpay import Account, AccountFlag, Rejected, Transfer
from raftpay.testing import InMemoryClient


@pytest.fixture
def client():
    with InMemoryClient() as client:
        wallet = Account("wallet", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
        loan = Account("loan", "EUR", flags=AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)
        client.create_accounts([wallet, loan, Account("bank", "EUR")]).raise_for_refusal()
        assert client.create_transfer(Transfer("lent", "loan", "wallet", 50))
        yield client


def test_the_reason_is_in_the_account_the_event_and_the_audit_log(client):
    assert client.operate("freeze", "wallet", only="debits", reason="Prüfung 7")

    events = {event.kind: event for event in client.changes("start", follow=False)}
    frozen, acted = events["account.frozen"], events["admin.acted"]
    for record in frozen, client.lookup_accounts(["wallet"])[0]:
        assert (record.freeze_only, record.freeze_reason) == ("debits", "Prüfung 7")
    assert (acted.by, acted.act) == ("(local)", "freeze wallet only debits: Prüfung 7")


def test_a_freeze_changes_no_earlier_event(client):
    before = list(client.changes("start", follow=False))

    assert client.operate("freeze", "wallet", only="debits", reason="review")

    assert list(client.changes("start", follow=False))[: len(before)] == before


@pytest.mark.parametrize(("only", "available"), [("", [0, 0, 0]), ("debits", [0, 50, 0]), ("credits", [50, 0, None])])
def test_nothing_is_available_in_the_direction_that_is_frozen(client, only, available):
    ids = ["wallet", "loan", "bank"]
    for id_ in ids:
        assert client.operate("freeze", id_, only=only)

    assert [account.available for account in client.lookup_accounts(ids)] == available


@pytest.mark.parametrize(
    ("action", "details", "message"),
    [
        ("freeze", {"only": "debit"}, 'only: found .debit., expected "debits" or "credits"'),
        ("freeze", {"reason": None}, "reason: found None, expected text"),
        ("freeze", {"reason": "x" * 141}, "reason: found 141 characters, expected at most 140"),
        ("freeze", {"reason": "one\ntwo"}, "without control characters"),
        ("unfreeze", {"only": "debits"}, "only: found it with another action"),
        ("set_overdraft_limit", {"reason": "why"}, "reason: found it with another action"),
    ],
)
def test_a_wrong_direction_or_reason_is_rejected(client, action, details, message):
    with pytest.raises(Rejected, match=message):
        client.operate(action, "wallet", **details)
