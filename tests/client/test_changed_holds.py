"""What a client sees of holds that were changed, or of which only some are left."""

import pytest

from raftpay import Account, AccountQuery, Transaction, Transfer, TransferFlag, TransferQuery
from raftpay.testing import InMemoryClient


@pytest.fixture
def client():
    with InMemoryClient() as client:
        client.create_accounts([Account(id_, "EUR") for id_ in ("kim", "hotel")])
        yield client


def change_a_hold(client):
    assert client.hold("stay", "kim", "hotel", 300, timeout_s=600, reference="room")
    assert client.create_transfer(Transfer("longer", "", "", 450, flags=TransferFlag.ADJUST, target_id="stay"))
    assert client.create_transfer(Transfer.capture("night", "stay", 200, keep_rest=True))


@pytest.mark.parametrize("limit", [1, 100], ids=["as objects", "as columns"])
def test_only_the_end_of_a_hold_is_announced_as_voided(client, limit):
    cursor = client.changes_page("end").cursor
    change_a_hold(client)
    assert client.void("gone", "stay")

    events = list(client.changes(cursor, follow=False, limit=limit))

    assert [(event.kind, event.transfer.id, event.transfer.pending_status) for event in events] == [
        ("hold.placed", "stay", "pending"),
        ("hold.adjusted", "longer", ""),
        ("hold.continued", "stay 1", "pending"),
        ("hold.posted", "night", ""),
        ("hold.continued", "stay 2", "pending"),
        ("hold.voided", "gone", ""),
    ]


@pytest.mark.parametrize("status", ["pending", "posted", "voided", "expired"])
def test_lists_give_every_row_of_a_hold_its_current_status(client, status):
    change_a_hold(client)
    {
        "pending": lambda: None,
        "posted": lambda: client.capture("end", "stay"),
        "voided": lambda: client.void("end", "stay"),
        "expired": lambda: client.advance(601),
    }[status]()

    lists = client.iter_transfers(TransferQuery(reference="room")), client.iter_account_transfers(AccountQuery("kim"))

    assert [[row.pending_status for row in rows if row.pending_status] for rows in lists] == [[status] * 3] * 2
    assert client.lookup_transfers(["stay"])[0].pending_status == status


@pytest.fixture
def order(client):
    legs = [Transfer.hold("", "kim", "hotel", amount, timeout_s=time) for amount, time in ((100, 60), (8, 600))]
    assert client.create_transaction(Transaction("order", legs))


@pytest.mark.parametrize("ending", ["expired", "already_voided"])
def test_a_transaction_is_posted_whole_or_not_at_all(client, order, ending):
    _ = client.advance(61) if ending == "expired" else client.void("item", "order/0")

    outcome = client.post_transaction("settle", "order")

    assert (outcome.result.wire_name, outcome.leg) == (f"pending_transfer_{ending}", 0)
    assert "captured none of them" in outcome.sentence
    assert client.lookup_accounts(["hotel"])[0].balance == 0
    assert client.create_transaction(Transaction("rest", [Transfer.capture("", "order/1")]))
    # This is also how a retry sees a post that has left out a hold.
    assert client.post_transaction("rest", "order").result.wire_name == "exists"


def test_the_rest_of_such_a_transaction_can_be_voided(client, order):
    client.advance(61)

    assert client.void_transaction("cancel", "order")
    assert client.lookup_accounts(["hotel"])[0].credits_pending == 0


def test_a_hold_that_is_captured_already_does_not_stop_the_others(client, order):
    assert client.capture("first", "order/0")

    assert [leg.amount for leg in client.post_transaction("settle", "order").legs] == [8]
