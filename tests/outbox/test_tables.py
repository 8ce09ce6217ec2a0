"""What an application reads with SQL: its entries and balances. `check` compares them with the ledger."""

from datetime import UTC, datetime, timedelta
from itertools import count
from types import SimpleNamespace

import pytest

from raftpay import Account, Rejected, Transaction, Transfer, TransferFlag
from raftpay.outbox import IdTaken, OutboxError, balances, commands
from raftpay.outbox.sending import BATCH
from raftpay.testing import InMemoryClient
from tests.harness.tables import table
from tests.outbox.recoverable import RecoverableLedger


@pytest.fixture
def ledger(monkeypatch):
    """The account `seller:1` has got 100 before the application began."""
    monkeypatch.setattr("raftpay.outbox.worker._CHECK_S", 0)
    with InMemoryClient(RecoverableLedger()) as client:
        client.create_accounts([Account(name, "EUR") for name in ("bank", "shop", "seller:1", "seller:2")])
        client.create_transfer(Transfer("before", "bank", "seller:1", 100)).raise_for_refusal()
        yield client


@pytest.fixture
def app(start_app):
    return start_app(balances=["seller:"])


def rows(app, statement="SELECT id, balance FROM raftpay_balance ORDER BY id"):
    with app.engine.begin() as connection:
        return [tuple(row) for row in connection.exec_driver_sql(statement)]


def pay(app, *requests):
    entries = [app.add(request, then=None, key="all") for request in requests]
    app.work()
    return [app(app.outbox.get(entry.request_id)) for entry in entries]


def add_many(app, requests, **options):
    with app.transaction() as tx:
        return app(app.outbox.add_many(tx, requests, **options))


def differences(app):
    return [(difference.kind, difference.id) for difference in app(app.outbox.check()).differences]


# Entries.


def test_an_entry_has_the_amount_that_moved_and_keeps_it_when_it_is_pruned(app):
    entries = pay(
        app,
        Transfer("rest", "seller:1", "bank", None, flags=TransferFlag.TAKE_REST),
        Transaction("both", [Transfer("", "bank", "shop", 5), Transfer.hold("hold", "bank", "shop", 7, timeout_s=0)]),
        Transfer.capture("bill", "hold"),
        Transfer("refused", "bank", "nobody", 1),
        Account("new", "EUR"),
    )
    app.sql("UPDATE raftpay_outbox SET answered_at = 1")
    app.work()

    assert [entry.amount for entry in entries] == [100, 12, 7, None, None]
    assert rows(
        app, "SELECT name, state, result, amount, body FROM raftpay_outbox WHERE ledger_time > 0 AND amount = 7"
    ) == [("bill", "done", "created", 7, "")]


def gifts(prefix, number):
    return [Transfer(f"{prefix}-{n}", "bank", "shop", 1) for n in range(number)]


def test_many_requests_are_added_once_each_and_in_order(app):
    (earlier,) = pay(app, *gifts("a", 1))
    requests = [Account("new", "EUR"), Transfer("first", "bank", "new", 1), *gifts("a", 1500), *gifts("a", 2)]

    entries = add_many(app, requests)

    assert [entry.request for entry in entries] == requests
    assert (entries[2], entries[-1]) == (earlier, entries[3])
    assert [entry.number for entry in entries[3:-2]] == sorted({entry.number for entry in entries[3:-2]})
    app.work()
    assert rows(app, "SELECT state, count(*) FROM raftpay_outbox GROUP BY state") == [("done", 1502)]


@pytest.mark.parametrize("other", ["taken", "a-0"])
def test_if_one_of_many_ids_is_taken_none_is_added(app, other):
    pay(app, Transfer("taken", "bank", "shop", 1))

    with app.transaction() as tx, pytest.raises(IdTaken, match=other):
        app(app.outbox.add_many(tx, [*gifts("a", 3), Transfer(other, "bank", "shop", 2)]))

    assert app.sql("SELECT request_id FROM raftpay_outbox") == ["taken"]


def test_an_entry_does_not_wait_behind_a_billing_run_and_does_not_stop_it(app):
    app.work()
    add_many(app, gifts("bill", 3 * BATCH), then=app.handler)
    with app.transaction() as tx:
        for request in gifts("order", BATCH):
            app(app.outbox.add(tx, request, then=app.handler))

    app(app.outbox.work())

    kinds = [what.partition("-")[0] for what in app.handled()]
    assert (kinds.count("order"), kinds.count("bill")) == (3 * BATCH // 4, BATCH // 4)


def test_only_the_events_of_a_handlers_accounts_are_stored(app):
    app.subscribe("transfer.made", accounts=["seller:2", "nobody:"])

    pay(app, Transfer("other", "bank", "shop", 1), Transfer("out", "seller:2", "bank", 1))
    app.work()

    assert app.handled() == ["transfer.made out"]
    assert app.sql("SELECT count(*) FROM raftpay_outbox WHERE kind = 'event'") == [1]


def test_an_old_worker_leaves_the_events_to_one_that_wants_more_accounts(start_app):
    old, new = start_app(), start_app()
    old.subscribe("transfer.made", accounts=["seller:2"])
    new.subscribe("transfer.made", accounts=["seller:2", "shop"])
    new.work()

    pay(old, Transfer("sale", "bank", "shop", 1))
    old.work()

    assert new.work() == ["transfer.made sale"]


# Balances.


def test_the_table_starts_on_an_old_ledger_without_its_history_and_stores_no_event(app, ledger, monkeypatch):
    ledger.advance(3600)
    seen = []
    monkeypatch.setattr(balances, "_currency_of", seen.append)

    app.work()

    assert (rows(app), seen, app.sql("SELECT count(*) FROM raftpay_outbox")) == (
        [("seller:1", 100), ("seller:2", 0)],
        [],
        [0],
    )


def test_the_table_follows_payments_holds_freezes_and_closings(app, ledger):
    app.work()
    ledger.create_accounts([Account("seller:3", "USD"), Account("buyer:1", "EUR")])
    ledger.create_transfer(Transfer.hold("lapses", "seller:1", "seller:2", 5, timeout_s=1))
    ledger.create_transfer(Transfer.hold("stays", "seller:1", "bank", 30, timeout_s=0))
    ledger.create_transfer(
        Transfer.hold("closes", "seller:2", "bank", 0, timeout_s=0, flags=TransferFlag.CLOSING_DEBIT)
    )
    ledger.operate("freeze", "seller:3")
    ledger.advance(2)

    app.work()

    assert rows(
        app, "SELECT id, currency, balance, debits_pending, credits_pending, status FROM raftpay_balance ORDER BY id"
    ) == [
        ("seller:1", "EUR", 100, 30, 0, "open"),
        ("seller:2", "EUR", 0, 0, 0, "closed"),
        ("seller:3", "USD", 0, 0, 0, "frozen"),
    ]


def test_payments_during_the_listing_leave_the_table_at_one_instant(app, ledger, monkeypatch):
    monkeypatch.setattr(balances, "_PAGE", 1)
    numbers, of = count(), balances.Amounts.of

    def pay_meanwhile(*arguments):
        if (number := next(numbers)) < 2:
            legs = [Transfer("", "seller:1", "bank", 10), Transfer("", "bank", "seller:2", 10)]
            ledger.create_transaction(Transaction(f"move-{number}", legs)).raise_for_refusal()
        return of(*arguments)

    monkeypatch.setattr(balances.Amounts, "of", pay_meanwhile)

    app(app.outbox.work())

    assert rows(app) == [("seller:1", 80), ("seller:2", 20)]
    assert app.sql("SELECT ledger_time FROM raftpay_position") >= [ledger.lookup_transactions(["move-1"])[0].timestamp]


def test_the_table_is_right_again_after_a_loss_even_while_the_outbox_is_paused(app, ledger):
    backed_up = len(ledger.ledger.log)
    pay(app, Account("seller:3", "EUR"), Transfer("sale", "bank", "seller:2", 5))
    app.work()
    ledger.ledger.roll_back(backed_up)
    ledger.ledger.recover()

    app.work()

    assert rows(app) == [("seller:1", 100), ("seller:2", 0)]
    with pytest.raises(OutboxError, match="paused"):
        differences(app)


def test_a_prefix_stays_through_a_rolling_deployment_until_it_is_unsubscribed(app, start_app):
    start_app(balances=["shop"]).work()
    app.work()
    assert [id_ for id_, _ in rows(app)] == ["seller:1", "seller:2", "shop"]

    app(app.outbox.unsubscribe("shop"))
    app.work()

    assert [id_ for id_, _ in rows(app)] == ["seller:1", "seller:2"]


def test_an_error_in_the_table_shows_in_the_health_and_stops_no_event(app, monkeypatch):
    async def forbidden(*_):
        raise Rejected("this token may use only accounts shop:")

    app.subscribe("transfer.made")
    with monkeypatch.context() as patched:
        patched.setattr(balances.AccountChanges, "load", forbidden)

        assert app.work() == ["transfer.made before"]
        assert "only accounts shop:" in app.health().stalled

    app.work()
    assert app.health().is_ok


@pytest.mark.parametrize("prefixes", ["seller:", ["seller:*"], ["a b"], [1]])
def test_a_wrong_prefix_is_refused(start_app, prefixes):
    with pytest.raises(OutboxError, match="balances: found"):
        start_app(balances=prefixes)


# The check.


@table(
    "statement, difference",
    {
        "a done entry that the ledger lacks": ("UPDATE raftpay_outbox SET state = 'done'", ("missing", "broke")),
        "a declined entry that is paid": ("UPDATE raftpay_outbox SET state = 'declined'", ("paid", "sale")),
        "another payee": ("UPDATE raftpay_outbox SET body = replace(body, 'seller:2', 'shop')", ("altered", "sale")),
        "another amount": ("UPDATE raftpay_outbox SET amount = 6", ("altered", "sale")),
        "an answer that is not recorded": ("UPDATE raftpay_outbox SET state = 'waiting'", ("unrecorded", "sale")),
        "a wrong balance": ("UPDATE raftpay_balance SET balance = 1 WHERE id = 'seller:1'", ("balance", "seller:1")),
        "a wrong status": ("UPDATE raftpay_balance SET status = '' WHERE id = 'seller:2'", ("balance", "seller:2")),
        "a missing account": ("DELETE FROM raftpay_balance WHERE id = 'seller:1'", ("balance", "seller:1")),
        "a transfer without an entry": ("DELETE FROM raftpay_outbox WHERE name = 'sale'", ("unexplained", "sale")),
    },
)
def test_the_check_finds_a_planted_difference(app, monkeypatch, statement, difference):
    monkeypatch.setattr("raftpay.outbox.checking._RECORDING_S", 0.2)
    pay(app, Transfer.refund("broke", "nothing"), Transaction("sale", [Transfer("", "bank", "seller:2", 5)]))
    app.sql("UPDATE raftpay_outbox SET state = 'declined' WHERE name = 'broke'")
    assert differences(app) == []

    app.sql(statement)

    assert differences(app) == [difference]


def test_the_check_takes_no_payment_under_way_for_a_difference(app, ledger, monkeypatch):
    app.work()
    load, entry = balances.AccountChanges.load, app.add(Transfer("sale", "bank", "seller:2", 5), then=None)

    async def pay_meanwhile(*arguments):
        ledger.create_transfer(entry.request).raise_for_refusal()
        return await load(*arguments)

    monkeypatch.setattr(balances.AccountChanges, "load", pay_meanwhile)
    # A worker records the answer while the check waits for that.
    clock = SimpleNamespace(monotonic=lambda: app.sql("UPDATE raftpay_outbox SET state = 'done'") or 0)
    monkeypatch.setattr("raftpay.outbox.checking.time", clock)

    report = app(app.outbox.check())

    assert (report.differences, report.balances) == ([], {"seller:1": 100, "seller:2": 0})
    assert report.ledger_time < ledger.lookup_transfers(["sale"])[0].timestamp


def test_the_command_lists_a_strangers_transfer_within_its_period(app, ledger, monkeypatch):
    monkeypatch.setattr(commands, "_find", lambda _: app.outbox)
    monkeypatch.setattr(commands.asyncio, "run", app)
    pay(app, Transfer("sale", "bank", "seller:2", 5))
    ledger.create_transfers([Transfer("theft", "seller:1", "bank", 9), Transfer("not-ours", "bank", "shop", 1)])
    lines = []

    codes = [
        commands.execute("", {"command": "check", "since": since}, lines.append)
        for since in (None, datetime.now(UTC) + timedelta(hours=1))
    ]

    assert codes == [1, 0]
    assert [line.split()[:2] for line in lines] == [["unexplained", "theft"], ["Compared", "1"], ["Compared", "0"]]
