"""Which entries stay out after a loss. The ledger is in memory here, and test_recoveries.py has the real losses."""

import pytest

from raftpay import Account, NotCommitted, Transfer
from raftpay.outbox import Freeze
from raftpay.outbox.missing import MissingEntries
from raftpay.testing import AsyncInMemoryClient, InMemoryClient


@pytest.fixture
def lose_payments(app, request):
    """Return a function that gives the outbox a ledger with only the accounts, as after a restore to a chosen point."""

    def lose():
        restored = InMemoryClient()
        request.addfinalizer(restored.close)
        restored.create_accounts([Account("bank", "EUR"), Account("shop", "EUR")]).raise_for_refusal()
        client = (AsyncInMemoryClient if app.adapter == "async" else InMemoryClient)(restored.ledger)
        request.addfinalizer(lambda: app(client.close()))
        app.outbox.use(client, controller=client)
        app.sql("UPDATE raftpay_state SET lineage = 'abc', compared_lineage = 'abc'")
        return restored

    return lose


def gift(id_):
    return Transfer(id_, "bank", "shop", 1)


def missing(app):
    return [entry.request_id for entry in app(app.outbox.missing())]


def test_a_mistake_that_is_set_aside_during_the_pause_is_not_repeated(app, lose_payments):
    app.broken.add("wrong")
    wrong = app.wait(app.add(gift("wrong")))
    app.wait(app.add(gift("good")))
    restored = lose_payments()
    assert missing(app) == ["wrong", "good"]

    app(app.outbox.set_aside(wrong.number))

    assert app(app.outbox.resolve_loss(give_up=["wrong"])) == ""
    assert [record is not None for record in restored.lookup_transfers(["wrong", "good"])] == [False, True]


def test_a_process_that_is_late_gives_up_nothing_once_the_outbox_has_gone_on(app, lose_payments, monkeypatch):
    """The entry would count as cancelled, and so might be paid in another way."""
    app.wait(app.add(gift("good")))
    restored = lose_payments()
    app.add(gift("new"))
    choose = MissingEntries._choose

    async def overtaken(*arguments):
        chosen = await choose(*arguments)
        # Another process ends the pause, pays the entry, and dies before it has recorded that.
        app.sql("UPDATE raftpay_state SET pause = '', lineage = '0'")
        restored.create_transfer(gift("new")).raise_for_refusal()
        return chosen

    monkeypatch.setattr(MissingEntries, "_choose", overtaken)
    with pytest.raises(NotCommitted, match="pause has ended"):
        app(app.outbox.resolve_loss(give_up=["new"]))

    assert app.work() == ["good done", "new done"]


def test_a_new_freeze_of_an_account_that_reconcile_was_given_as_a_mistake_goes_on(app, lose_payments, monkeypatch):
    async def recorded_names(*_):
        return {"shop"}

    monkeypatch.setattr(MissingEntries, "_recorded_names", recorded_names)
    app.wait(app.add(gift("stolen")))
    restored = lose_payments()
    app.add(Freeze("shop"))

    assert app(app.outbox.resolve_loss(give_up=["stolen"])) == ""

    assert sorted(app.work()) == ["shop done", "stolen done", "stolen lost"]
    assert restored.lookup_accounts(["shop"])[0].status == "frozen"


def test_a_freeze_can_be_given_up_by_name(app, lose_payments):
    app.wait(app.add(Freeze("shop")))
    restored = lose_payments()

    assert app(app.outbox.resolve_loss(give_up=["shop"])) == ""

    assert app.work() == ["shop done", "shop lost"]
    assert restored.lookup_accounts(["shop"])[0].status != "frozen"
