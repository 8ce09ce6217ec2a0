"""Whatever needs a person shows in the health, and stays until a person has resolved it."""

import time

import pytest

from raftpay import Transfer, TransferFlag
from raftpay.outbox import OutboxError, commands, store
from tests.outbox.setups import ON_POSTGRES, only

# The commands find the outbox under this name.
outbox = None


def pay(id_, amount=10):
    return Transfer(id_, "ann", "shop", amount)


def resolve(app, entry, state):
    return app(app.outbox.resolve(entry.number, state))


def test_the_health_fails_until_each_review_is_resolved_and_no_handler_runs_again(app):
    first, second = (app.wait(app.add(pay(id_, -1))) for id_ in "ab")
    assert (app.health().review, app.health().is_ok) == (2, False)
    assert [entry.request_id for entry in app(app.outbox.in_review(first.number))] == ["b"]

    states = [resolve(app, entry, "cancelled").state for entry in (first, second, second)]

    assert (states, app.health().is_ok, app(app.outbox.in_review())) == (["cancelled"] * 3, True, [])
    assert app.work() == ["a review", "b review"]


def test_a_resolution_that_the_ledger_contradicts_is_refused(app, ledger):
    app.broken.add("paid")
    paid = app.wait(app.add(Transfer("paid", "ann", "shop", None, flags=TransferFlag.TAKE_REST)))
    unsent = app.add(pay("unsent", 0))
    with pytest.raises(OutboxError, match="has the state waiting, expected review"):
        resolve(app, paid, "done")
    for entry in (paid, unsent):
        app(app.outbox.set_aside(entry.number))

    with pytest.raises(OutboxError, match="the ledger has carried out paid"):
        resolve(app, paid, "cancelled")
    with pytest.raises(OutboxError, match="the ledger has no transfer with the id unsent"):
        resolve(app, unsent, "done")

    assert (resolve(app, paid, "done").ledger_time > 0, resolve(app, unsent, "cancelled").state) == (True, "cancelled")
    assert app.sql("SELECT as_paid FROM raftpay_outbox WHERE state = 'done'")[0].count('"amount":"100"')
    assert ledger.lookup_transfers(["unsent"]) == [None]


@pytest.mark.parametrize("state", ["done", "cancelled"])
def test_a_person_decides_if_the_id_belongs_to_another_payment_and_no_loss_repeats_it(app, ledger, state):
    ledger.create_transfer(pay("a", 9))

    entry = resolve(app, app.wait(app.add(pay("a"))), state)

    assert (entry.state, entry.result, entry.ledger_time) == (state, "exists_with_different_amount", 0)


def test_nothing_is_resolved_during_a_pause(app):
    entry = app.wait(app.add(pay("a", -1)))
    app.sql("UPDATE raftpay_state SET pause = 'The ledger was recovered.'")

    with pytest.raises(OutboxError, match="while the outbox is paused"):
        resolve(app, entry, "cancelled")


def test_the_health_fails_for_an_old_backlog(app):
    app.add(pay("a"))
    assert app.health().is_ok

    app.sql("UPDATE raftpay_outbox SET added_at = added_at - 61000000000")

    assert (app.health().oldest_s > 60, app.health().is_ok) == (True, False)


@ON_POSTGRES
def test_a_host_whose_clock_is_ahead_hides_no_entry_from_the_workers(app, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(store, "time", type("Clock", (), {"time_ns": lambda: time.time_ns() + 3600 * 10**9}))
        app.add(pay("a"))

    assert app.health().oldest_s > 0
    assert app(app.outbox.work())


@only("blocking")
def test_a_command_that_cannot_read_the_database_exits_with_2(app, monkeypatch, capsys):
    monkeypatch.setitem(globals(), "outbox", app.outbox)
    app.sql("ALTER TABLE raftpay_state RENAME TO gone")
    try:
        code = commands.execute(f"{__name__}:outbox", {"command": "health"}, print)
    finally:
        app.sql("ALTER TABLE gone RENAME TO raftpay_state")

    error = capsys.readouterr().err
    assert (code, error.startswith("error: "), "raftpay_state" in error) == (2, True, True)
