"""A request reaches the ledger if and only if its transaction commits, and its handler's work is committed once."""

import contextlib
from decimal import Decimal

import pytest

from raftpay import (
    Account,
    AccountFlag,
    Condition,
    OperatorAction,
    Rejected,
    Transaction,
    Transfer,
    TransferFlag,
    from_json,
)
from raftpay.outbox import Freeze, OutboxError
from raftpay.outbox.sending import BATCH

MAKER_ONLY = TransferFlag.PENDING | TransferFlag.MAKER_ONLY


def pay(id_, amount=10):
    return Transfer(id_, "ann", "shop", amount)


def paid(ledger):
    return ledger.lookup_accounts(["shop"])[0].balance


def test_a_committed_request_is_paid_and_handled_once(app, ledger):
    entry = app.add(pay("a"), data={"order": 17})
    assert (entry.state, paid(ledger)) == ("waiting", 0)

    done = app.wait(entry)

    assert (done.state, done.result, done.data, done.request) == ("done", "created", {"order": 17}, pay("a"))
    assert (app.wait(entry).state, app.work(), paid(ledger)) == ("done", ["a done"], 10)


def test_a_request_that_is_rolled_back_is_never_sent(app, ledger):
    with contextlib.suppress(KeyError), app.transaction() as tx:
        entry = app(app.outbox.add(tx, pay("a")))
        raise KeyError
    # In SQLite, this one gets the same number.
    app.add(pay("b", 1))

    with pytest.raises(OutboxError, match="rolled back"):
        app.wait(entry)
    assert (app.work(), paid(ledger)) == (["b done"], 1)


def test_waiting_before_the_commit_pays_nothing(app, ledger):
    with app.transaction() as tx:
        entry = app(app.outbox.add(tx, pay("a")))
        with pytest.raises(OutboxError, match=r"not been committed|inside your transaction"):
            app.wait(entry)
        assert paid(ledger) == 0

    assert app.wait(entry).state == "done"


def test_each_outcome_has_its_state(app, ledger):
    ledger.create_transfer(pay("taken", 1))
    requests = [
        pay("too-much", 101),
        pay("taken", 2),
        Account("ben", "EUR"),
        Transaction("split", [pay("", 5), Transfer("", "ann", "ben", 5)]),
    ]
    entries = [app.add(request, key="one") for request in requests]

    assert app.work() == ["too-much declined", "taken review", "ben done", "split done"]
    results = [app.wait(entry).result for entry in entries]
    assert results == ["exceeds_credits", "exists_with_different_amount", "created", "created"]


def test_only_funds_limits_conditions_and_freezes_decline(app, ledger):
    loan = Account("loan", "EUR", flags=AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)
    ledger.create_accounts([loan, Account("ice", "EUR")]).raise_for_refusal()
    ledger.operate(OperatorAction.FREEZE, "ice")
    ledger.create_transfers([Transfer.hold("room", "ann", "shop", 5, timeout_s=0), Transfer.capture("bill", "room")])
    declined = {
        "exceeds_credits": pay("a", 101),
        "exceeds_debits": Transfer("b", "bank", "loan", 1),
        "condition_not_met": Transaction("c", [pay("")], [Condition("ann", balance_min=100)]),
        "debit_account_frozen": Transfer("d", "ice", "shop", 1),
        "credit_account_frozen": Transaction("e", [Transfer("", "bank", "ice", 1)]),
    }
    in_review = {
        "pending_transfer_already_posted": Transaction("f", [Transfer.capture("", "room")]),
        "amount_invalid": Transaction("g", [pay("", -1)]),
        "credit_account_not_found": Transfer("h", "bank", "nobody", 1),
        "exceeds_reversible_amount": Transfer.refund("i", "bill", 6),
    }

    entries = [app.wait(app.add(request)) for request in (declined | in_review).values()]

    expected = dict.fromkeys(declined, "declined") | dict.fromkeys(in_review, "review")
    assert {entry.result: entry.state for entry in entries} == expected


@pytest.mark.parametrize("fault", ["lose_next_reply", "lose_next_request", "refuse_next_request"])
def test_a_request_without_an_answer_is_sent_again(app, ledger, fault):
    entry = app.add(pay("a"))
    getattr(ledger, fault)()

    assert (app.wait(entry).state, app.work(), paid(ledger)) == ("done", ["a done"], 10)


def test_a_retry_reports_the_reason_of_the_first_refusal(app, ledger):
    entry = app.add(pay("a", 101))
    ledger.lose_next_reply()

    assert (app.wait(entry).state, app.wait(entry).result) == ("declined", "exceeds_credits")


def test_a_worker_retries_after_an_outage(app, ledger):
    app.add(pay("a"))
    ledger.lose_next_reply()

    assert app.work() == []
    assert [entry.error.partition(":")[0] for entry in app.health().failing] == ["OutcomeUnknown"]
    assert (app.work(), paid(ledger), app.health().failing) == (["a done"], 10, [])


def test_entries_of_one_key_keep_their_order(app):
    app.add(Transfer("in", "bank", "ann", 50), key="ann")
    app.add(Transaction("out", [pay("", 150)]), key="ann")
    third = app.add(pay("nothing-left", 1), key="ann")
    app.add(Transfer("later", "bank", "ann", 1), key="ann")

    assert app.wait(third).state == "declined"
    assert app.handled() == ["in done", "out done", "nothing-left declined"]
    app(app.outbox.flush("ann"))
    assert app.handled()[3:] == ["later done"]


def test_an_entry_is_cancelled_unless_the_one_that_it_needs_is_done(app, ledger):
    first = app.add(pay("a", 101))
    second = app.add(pay("b"), needs=first)
    app.add(pay("c"), needs=second)
    app.add(pay("e", 2), needs=app.add(pay("d", 1), key="a"))

    assert app.work() == ["a declined", "b cancelled", "c cancelled", "d done", "e done"]
    assert paid(ledger) == 3


def test_a_raising_handler_delays_only_its_own_key(app, ledger):
    app.broken.add("bad")
    for id_, key in ("a", "good"), ("b", "bad"), ("c", "bad"), ("d", "other"), ("e", "good"):
        app.add(pay(id_), key=key)

    assert app.work() == ["a done", "d done", "e done"]
    health = app.health()
    assert (health.waiting, paid(ledger)) == (2, 40)
    assert [(entry.request_id, entry.error) for entry in health.failing] == [("b", "RuntimeError: broken")]

    app.broken.clear()
    assert (app.work()[3:], paid(ledger), app.health().waiting) == (["b done", "c done"], 50, 0)


def test_a_caller_learns_at_once_that_its_handler_has_failed(app):
    app.broken.add("a")

    entry = app.wait(app.add(pay("a")), timeout_s=3600)

    assert (entry.state, entry.result, entry.error) == ("waiting", "", "RuntimeError: broken")


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ("body = '{'", "Rejected: text"),
        ("handler = 'renamed'", "no handler named renamed"),
    ],
    ids=["unreadable", "unknown handler"],
)
def test_a_bad_row_delays_only_its_own_key_until_it_is_set_aside(app, change, error):
    bad = [app.add(pay(id_), key=key) for id_, key in [("a", "1"), ("b", "2"), ("c", "3"), ("d", "2")]][1]
    app.sql(f"UPDATE raftpay_outbox SET {change} WHERE request_id = 'b'")

    assert app.work() == ["a done", "c done"]
    (failing,) = app.health().failing
    assert failing.number == bad.number
    assert error in failing.error

    assert app(app.outbox.set_aside(bad.number)).state == "review"
    assert (app.work()[2:], app.health().failing) == (["d done"], [])


def test_a_rejected_request_does_not_stop_the_others_of_its_batch(app):
    for id_, count in ("a", 1), ("too-large", 10_000), ("c", 1):
        app.add(Transaction(id_, [pay("")] * count))

    assert app.work() == ["a done", "c done"]
    assert [entry.error.partition(":")[0] for entry in app.health().failing] == ["Rejected"]


def test_a_handler_that_hides_an_error_of_the_database_is_never_recorded_without_its_work(app):
    def careless(tx, entry):
        app.note(tx, "careless")
        with contextlib.suppress(Exception):
            app.execute(tx, "SELECT nothing FROM nowhere")

    entry = app.wait(app.add(pay("a"), then=app.outbox.handler(app.native(careless))))

    # SQLite goes on after an error, and PostgreSQL does not.
    assert (entry.state, app.handled()) == (("done", ["careless"]) if app.is_sqlite else ("waiting", []))


def test_a_long_queue_behind_a_failing_entry_is_passed_only_once(app):
    app.broken.add("bad")
    with app.transaction() as tx:
        for number in range(BATCH + 5):
            app(app.outbox.add(tx, Transfer(f"b{number}", "bank", "shop", 1), key="bad", then=app.handler))
    app.add(pay("a"))

    assert app.work() == ["a done"]
    assert app.sql("SELECT request_id FROM raftpay_outbox WHERE due_at IS NOT NULL") == ["b0"]


def test_parked_entries_go_on_when_a_caller_answers_the_first(app):
    app.broken.add("key")
    first, *_ = [app.add(pay(id_), key="key") for id_ in "abc"]
    app.work()
    app.broken.clear()

    assert app.wait(first).state == "done"
    assert app.work() == ["a done", "b done", "c done"]


def test_a_freeze_keeps_its_place_among_the_payments(app):
    for request in pay("a"), Freeze("ann"), pay("b"), Freeze("ann", frozen=False), pay("c"):
        app.add(request, key="ann")

    assert app.work() == ["a done", "ann done", "b declined", "ann done", "c done"]


def test_a_freeze_of_debits_lets_credits_pass(app):
    for request in Freeze("ann", only="debits", reason="review"), pay("out"), Transfer("in", "bank", "ann", 1):
        app.add(request, key="ann")

    assert app.work() == ["ann done", "out declined", "in done"]


def test_an_amount_that_came_from_a_balance_is_stored_for_a_repeat(app):
    app.add(Transfer("some", "ann", "shop", 30, flags=TransferFlag.BALANCING_DEBIT), key="ann")
    app.add(Transaction("rest", [pay(""), Transfer("", "ann", "shop", None, flags=TransferFlag.TAKE_REST)]), key="ann")
    app.add(Transfer("fixed", "bank", "ann", 1), key="ann")
    app.work()

    some, rest, fixed = app.sql("SELECT as_paid FROM raftpay_outbox ORDER BY number")

    assert from_json(some).amount == 30
    assert from_json(rest).legs[1].amount == 60
    assert fixed is None


def test_a_restore_of_the_database_pays_nothing_twice(app, ledger):
    """The backup has one order that waited, and lacks another, which the customer then places again."""
    waited = app.add(pay("order-1"))
    app.sql("CREATE TABLE backup AS SELECT * FROM raftpay_outbox")
    app.wait(waited)
    app.wait(app.add(pay("order-2")))
    app.wait(app.add(pay("order-3", 81)))
    ledger.create_transfer(Transfer("more", "bank", "ann", 100))

    for statement in (
        "DELETE FROM handled",
        "DELETE FROM raftpay_outbox",
        "INSERT INTO raftpay_outbox SELECT * FROM backup",
    ):
        app.sql(statement)
    app.sql("DROP TABLE backup")
    app.add(pay("order-2"))
    app.add(pay("order-3", 81))

    assert (app.work(), paid(ledger)) == (["order-1 done", "order-2 done", "order-3 declined"], 20)


def test_a_restore_of_the_database_does_not_cancel_what_was_paid_after_a_hold_that_has_ended(app, ledger):
    hold = app.add(Transfer.hold("room", "ann", "shop", 50, timeout_s=60))
    app.add(pay("tip"), needs=app.add(pay("fee"), needs=hold))
    app.work()
    ledger.advance(61)

    app.sql("DELETE FROM handled")
    app.sql("UPDATE raftpay_outbox SET state = 'waiting', result = '', answered_at = NULL, due_at = added_at")

    assert (app.work(), paid(ledger)) == (["room review", "fee review", "tip review"], 20)


def test_tables_of_a_later_release_are_left_alone(app, ledger):
    app.work()
    entry = app.add(pay("a"))
    app.sql("UPDATE raftpay_state SET version = 3")

    with pytest.raises(OutboxError, match=r"version 3.*Upgrade raftpay"):
        app.work()
    assert (app.wait(entry).state, paid(ledger)) == ("waiting", 0)


def test_what_can_never_be_sent_is_refused_while_the_transaction_can_roll_back(app):
    def unregistered(tx, entry):
        pass

    earlier = app.add(pay("earlier"))
    for request, options, error, message in [
        (pay("a", Decimal("1.50")), {}, Rejected, "amount"),
        (Transfer("a", "ann", "shop", 1, flags=TransferFlag.LINKED), {}, OutboxError, "Add a Transaction"),
        (Transfer("a", "ann", "shop", 1, flags=TransferFlag.IMPORTED), {}, OutboxError, "IMPORTED"),
        (Transfer("a", "ann", "shop", 1, flags=MAKER_ONLY), {}, OutboxError, "no MAKER_ONLY hold"),
        (Transaction("a", [Transfer("", "ann", "shop", 1, flags=MAKER_ONLY)]), {}, OutboxError, "no MAKER_ONLY hold"),
        (pay("a b"), {"key": "k"}, OutboxError, "id: found 'a b'"),
        (pay(""), {"key": "k"}, OutboxError, "id: found ''"),
        (Freeze(17), {}, OutboxError, "id of an account"),
        (Freeze("ann", only="debit"), {}, OutboxError, 'expected "debits" or "credits"'),
        (Freeze("ann", frozen=False, reason="paid"), {}, OutboxError, "another action than a freeze"),
        (pay("a"), {"key": 17}, OutboxError, "key: found 17"),
        (pay("a"), {"key": "k" * 256}, OutboxError, "1 to 255"),
        (pay("a"), {"key": "other", "needs": earlier}, OutboxError, "entry that it needs"),
        (pay("a"), {"then": unregistered}, OutboxError, "@outbox.handler"),
    ]:
        with pytest.raises(error, match=message):
            app.add(request, **options)
    assert app.health().waiting == 1


def test_any_text_stays_text(app):
    key = 'it\'s "€" :key %(key)s \\ 😀'
    data = {"note": "a\0b :rows %s"}
    app.add(pay("a"), key=key)
    entry = app.add(Transfer("b", "ann", "shop", 1, reference=key), key=key, data=data)

    assert app.work() == ["a done", "b done"]
    assert (app.wait(entry).key, app.wait(entry).data, app.wait(entry).request.reference) == (key, data, key)
