"""A freeze with a direction or a reason, as an application sees it through the ledger in memory."""

from uuid import UUID

import pytest

from raftpay import Account, AccountFlag, OutcomeUnknown, Rejected, Transfer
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
        ("freeze", {"id": ""}, "id: found '', expected 1 to 64"),
        ("freeze", {"id": "a b"}, "id: found 'a b', expected 1 to 64"),
        ("unfreeze", {"reason": "why"}, "reason: found it with another action"),
        ("set_overdraft_limit", {"only": "debits"}, "only: found it with another action"),
        ("set_overdraft_limit", {"id": "l1"}, "id: found it with another action"),
        ("set_overdraft_limit", {"reason": "why"}, "reason: found it with another action"),
    ],
)
def test_a_wrong_direction_or_reason_is_rejected(client, action, details, message):
    with pytest.raises(Rejected, match=message):
        client.operate(action, "wallet", **details)


def test_a_second_freeze_lets_no_money_out(client):
    assert client.operate("freeze", "wallet", reason="court order")
    assert client.operate("freeze", "wallet", only="credits", reason="top-ups")

    assert not client.create_transfer(Transfer("payout", "wallet", "bank", 50))
    assert client.lookup_accounts(["wallet"])[0].freeze_reason == "court order; top-ups"


def test_the_retry_of_an_unfreeze_lifts_no_later_freeze_and_has_the_time_of_the_original(client):
    first = client.operate("unfreeze", "wallet", id=UUID(int=7))
    assert client.operate("freeze", "wallet")

    retry = client.operate("unfreeze", "wallet", id=UUID(int=7))

    assert (bool(retry), retry.result.wire_name, retry.timestamp) == (True, "exists", first.timestamp)
    assert client.lookup_accounts(["wallet"])[0].status == "frozen"
    pairs = [("wallet", UUID(int=7)), ("loan", UUID(int=7)), ("wallet", "other"), ("nobody", "")]
    assert client.lookup_freezes(pairs) == [first.timestamp, None, None, None]


def test_an_unknown_outcome_names_the_id_that_the_client_has_made(client):
    client.ledger.lose_next_reply()

    with pytest.raises(OutcomeUnknown, match="Its id is") as raised:
        client.operate("freeze", "wallet")

    assert client.operate("freeze", "wallet", id=str(raised.value).split()[-1]).result.wire_name == "exists"
