"""A request's id names its entry, for ever."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from uuid import uuid7

import pytest

from raftpay import Account, Transaction, Transfer
from raftpay.outbox import Freeze, IdTaken, OutboxError
from tests.harness.waiting import wait_until
from tests.outbox.setups import ON_POSTGRES

WAITING_FOR_LOCKS = (
    "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
)


def pay(id_, amount=10, **details):
    return Transfer(id_, "ann", "shop", amount, **details)


def test_an_equal_request_gets_the_first_entry_as_it_is_now(app):
    first = app.add(pay("a", metadata={"x": "1", "y": "2"}), data="first")
    assert app.add(pay("a", metadata={"y": "2", "x": "1"}), data="second", key="other") == first
    done = app.wait(first)

    again = app.add(pay("a", metadata={"x": "1", "y": "2"}), then=None)

    assert (again.number, again.state, again.data, again.ledger_time) == (
        first.number,
        "done",
        "first",
        done.ledger_time,
    )
    assert (app.wait(again).state, app.work()) == ("done", ["a done"])


@pytest.mark.parametrize("other", [pay("a", 11), Transaction("a", [pay("")])], ids=["amount", "kind"])
def test_a_different_request_raises_and_leaves_the_transaction_usable(app, other):
    app.add(pay("a"))

    with app.transaction() as tx:
        with pytest.raises(IdTaken, match="different request under the id a"):
            app(app.outbox.add(tx, other))
        app(app.outbox.add(tx, pay("b"), then=app.handler))

    assert app.work() == ["a done", "b done"]


def test_get_finds_a_payment_or_else_an_account(app):
    id_ = uuid7()
    account, both, payment = map(app.add, (Account("ben", "EUR"), Account(str(id_), "EUR"), pay(id_)))
    app.add(Freeze("ann"))

    assert both.number != payment.number
    assert [app(app.outbox.get(each)) for each in ("ben", id_, "ann", "account ben", "\0")] == [
        account,
        payment,
        *[None] * 3,
    ]
    with app.transaction() as tx:
        added = app(app.outbox.add(tx, pay("new")))
        assert app(app.outbox.get("new", *[tx] * (app.adapter != "django"))) == added


@ON_POSTGRES
@pytest.mark.parametrize("commits", [True, False], ids=["committed", "rolled back"])
def test_two_transactions_at_once_make_one_entry(app, commits):
    def add_too():
        try:
            return app.add(pay("a"))
        finally:
            app.end_thread()

    with ThreadPoolExecutor(1) as thread:
        with contextlib.suppress(KeyError), app.transaction() as tx:
            first = app(app.outbox.add(tx, pay("a"), then=app.handler))
            second = thread.submit(add_too)
            wait_until(lambda: app.sql(WAITING_FOR_LOCKS) == [1])
            if not commits:
                raise KeyError
        assert (second.result() == first, app.work()) == (commits, ["a done"])


@ON_POSTGRES
def test_a_repeat_does_not_wait_for_the_handler_of_the_first_entry(app):
    """The handler might be waiting for a row that the caller has locked."""
    first = app.add(pay("a"))

    with app.engine.begin() as handler:
        handler.exec_driver_sql("SET LOCAL idle_in_transaction_session_timeout = '30s'")
        handler.exec_driver_sql("UPDATE raftpay_outbox SET attempts = 1")
        assert app.add(pay("a")) == first


def test_a_pruned_entry_keeps_its_id_and_state_and_runs_no_handler_again(start_app, ledger):
    app = start_app()
    app.subscribe("transfer.made")
    app.broken.add("failing")
    done, declined, *_ = [
        app.wait(app.add(request, data="secret"))
        for request in (pay("a"), pay("b", 101), pay("review", -1), Transfer("failing", "bank", "shop", 1))
    ]
    handled = app.work()
    pruner = start_app(keep=timedelta(0))
    pruner.subscribe("transfer.made")
    pruner.broken.add("failing")

    pruner.work()

    whole = "SELECT key FROM raftpay_outbox WHERE body > '' OR data <> 'null' ORDER BY number"
    assert app.sql(whole) == ["review", "failing", "failing"]
    assert app.sql("SELECT pruned_until FROM raftpay_state")[0] >= done.ledger_time
    again = [app.wait(app.add(request)) for request in (pay("a"), pay("b", 101))]
    assert [(entry.number, entry.state) for entry in again] == [(done.number, "done"), (declined.number, "declined")]
    assert app.work() == handled
    with pytest.raises(IdTaken):
        app.add(pay("a", 11))
    with pytest.raises(OutboxError, match="is pruned"):
        _ = again[0].request
