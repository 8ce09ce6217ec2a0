"""Each event of the ledger is handled once. test_recoveries.py has the rewinds after real losses."""

import pytest

from raftpay import Change, Transfer
from raftpay.outbox import OutboxError, events
from raftpay.outbox.subscriptions import KINDS


def test_each_event_is_handled_once_by_all_workers_together(start_app, ledger):
    apps = [start_app(), start_app()]
    for app in apps:
        app.subscribe("transfer.made", "hold.expired")
    ledger.hold("room", "ann", "shop", 10, timeout_s=60)
    assert apps[0].work() == ["transfer.made top-up"]

    ledger.advance(61)

    assert [app.work() for app in reversed(apps)] == [["transfer.made top-up", "hold.expired room"]] * 2


def test_a_new_application_can_begin_at_the_end_without_missing_its_own_first_payment(start_app):
    app = start_app(events_from="end")
    app.subscribe("transfer.made")

    app.wait(app.add(Transfer("first", "ann", "shop", 1)))

    assert app.work() == ["first done", "transfer.made first"]


def test_a_first_handler_that_is_added_later_can_begin_at_the_end_too(start_app, ledger):
    start_app().work()
    app = start_app(events_from="end")
    app.subscribe("transfer.made")
    app.work()

    ledger.create_transfer(Transfer("new", "ann", "shop", 1))

    assert app.work() == ["transfer.made new"]


def test_an_expiry_waits_for_the_outcome_of_its_hold(app, ledger):
    app.subscribe("hold.expired")
    app.broken.add("room")
    app.wait(app.add(Transfer.hold("room", "ann", "shop", 10, timeout_s=60)))
    ledger.hold("other", "ann", "shop", 10, timeout_s=60)
    ledger.advance(61)
    assert app.work() == ["hold.expired other"]

    app.broken.clear()

    # The hold has ended, so its retry is no success.
    assert app.work()[1:] == ["room review", "hold.expired room"]


def test_events_keep_their_order_within_a_key_of_the_application(app, ledger):
    app.subscribe("transfer.made", key=lambda event: event.transfer.credit_account)
    app.broken.add("a")
    ledger.create_transfers([Transfer(id_, "bank", to, 1) for id_, to in [("a", "shop"), ("b", "shop"), ("c", "ann")]])

    assert app.work() == ["transfer.made top-up", "transfer.made c"]
    assert [entry.kind for entry in app.health().failing] == ["event"]
    app.broken.clear()
    assert app.work()[2:] == ["transfer.made a", "transfer.made b"]


def test_a_failing_key_function_stops_no_event(app):
    app.subscribe("transfer.made", key=lambda event: event.transfer.metadata["order"])

    assert app.work() == ["transfer.made top-up"]


def test_a_handler_gets_the_event_as_the_client_returns_it(app, ledger):
    got = []

    def keep(tx, event):
        got.append(event)

    app.outbox.on_event(*KINDS, undo=app.native(keep), key=lambda _: "all")(app.native(keep))
    ledger.create_transfer(Transfer("a", "ann", "shop", 1, reference="é\\u0000", metadata={"k": "v"}))
    app.work()

    assert got == list(ledger.changes(follow=False, internal=False, rewinds=True))


def test_an_old_worker_leaves_the_events_to_one_that_has_the_new_handler(start_app, ledger):
    """The new code has only added an entry, and none of its workers has started."""
    old, new = start_app(), start_app()
    old.subscribe("transfer.made")
    new.subscribe("transfer.made")
    new.subscribe("hold.placed", name="reserve")
    old.work()

    new.add(Transfer.hold("room", "ann", "shop", 10, timeout_s=60), then=None)
    old.work()
    ledger.create_transfer(Transfer("later", "ann", "shop", 1))

    assert old.work() == ["transfer.made top-up"]
    assert new.work()[1:] == ["hold.placed room", "transfer.made later"]


@pytest.mark.parametrize("kinds", [(), ("transfer.made",)], ids=["removed", "narrowed"])
def test_events_wait_in_plain_sight_until_a_lost_handler_is_unsubscribed(start_app, ledger, monkeypatch, kinds):
    monkeypatch.setattr(events, "_STALL_S", 0)
    old, new = start_app(), start_app()
    old.subscribe("transfer.made", "hold.placed", name="watch")
    old.work()
    new.subscribe("transfer.reversed", name="stay")
    if kinds:
        new.subscribe(*kinds, name="watch")
    assert (new.work(), new.health().is_ok) == (["transfer.made top-up"], True)

    ledger.create_transfer(Transfer.refund("refund", "top-up", 1))

    assert (new.work()[1:], new.health().is_ok) == ([], False)
    assert "lacks watch for hold.placed" in new.health().stalled
    with pytest.raises(OutboxError, match="found 'wacth', but this program lacks watch"):
        new(new.outbox.unsubscribe("wacth"))
    assert new(new.outbox.unsubscribe("watch")) == sorted({"transfer.made", "hold.placed"} - {*kinds})
    assert (new.work()[1:], new.health().is_ok) == (["transfer.reversed refund"], True)


@pytest.mark.parametrize("setup", [("blocking", "sqlite")])
def test_an_event_that_the_database_refuses_stops_no_payment_and_shows_in_the_health(app):
    app.subscribe("transfer.made")
    app.add(Transfer("a", "ann", "shop", 1))
    app.sql("CREATE TRIGGER fussy BEFORE INSERT ON raftpay_outbox BEGIN SELECT RAISE(ABORT, 'no events'); END")

    with pytest.raises(Exception, match="no events"):
        app.outbox.work()

    assert (app.handled(), "no events" in app.health().stalled) == (["a done"], True)
    app.sql("DROP TRIGGER fussy")
    assert (app.work()[1:], app.health().is_ok) == (["transfer.made top-up", "transfer.made a"], True)


def test_an_event_is_stored_as_ascii_which_a_database_of_any_encoding_takes(app, ledger):
    app.subscribe("transfer.made")
    ledger.create_transfer(Transfer("a", "ann", "shop", 1, reference="5 € 😀"))
    app.work()

    assert [body.isascii() for body in app.sql("SELECT body FROM raftpay_outbox")] == [True, True]


def test_a_cursor_of_another_ledger_stops_the_worker(app):
    app.subscribe("transfer.made")
    app.work()
    app.sql("UPDATE raftpay_state SET cursor = 'abc123-1-1'")

    with pytest.raises(OutboxError, match="abc123-1-1, belongs to another ledger"):
        app(app.outbox.run())


def test_nothing_is_sent_to_another_ledger_until_a_person_says_so(start_app, ledger):
    start_app().work()
    app = start_app()
    app.sql("UPDATE raftpay_state SET ledger_id = 'abc123'")

    entry = app.wait(app.add(Transfer("a", "ann", "shop", 1)))
    with pytest.raises(OutboxError, match="belong to the ledger abc123"):
        app(app.outbox.run())
    assert "belong to the ledger abc123" in entry.error
    assert ledger.lookup_transfers(["a"]) == [None]

    app.sql("DELETE FROM raftpay_state")
    assert app.work() == ["a done"]


def test_a_misspelt_kind_is_refused(app):
    with pytest.raises(OutboxError, match=r"found \['hold.expire'\].*hold.expired"):
        app.subscribe("hold.expire")


def test_every_kind_of_event_but_the_internal_one_can_be_handled():
    described = {word for word in Change.__doc__.split("`") if "." in word and word.replace(".", "_").isidentifier()}

    assert described - set(KINDS) == {"admin.acted"}
