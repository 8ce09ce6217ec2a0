"""What the outbox does after a loss. The ledger is in memory here, and test_recoveries.py has the real losses."""

from contextlib import closing
from datetime import UTC, date, datetime

import pytest

from raftpay import Account, AccountFlag, NotCommitted, Transaction, Transfer, TransferFlag
from raftpay.model import TIME_MAX, OperatorAction
from raftpay.model.late_captures import marks_of
from raftpay.model.protocol import OperateRequest
from raftpay.model.types import ReplaySteps, Step
from raftpay.outbox import Freeze, OutboxError
from raftpay.outbox.giving_up import GivingUp
from raftpay.server.operations.repeat_turns import SILENCE_S
from raftpay.server.writes.ledger_actions import freeze_event
from raftpay.server.writes.requests import check_replay
from raftpay.testing import InMemoryClient
from tests.outbox.application import NotingApplication, create_tables
from tests.outbox.recoverable import RecoverableLedger

DAY_S = 86_400


@pytest.fixture
def ledger(monkeypatch):
    """Ann has 100, and cannot overdraw. The backup ends there. The ledger's clock is ahead of the database's."""
    monkeypatch.setattr("raftpay.outbox.worker._CHECK_S", 0)
    monkeypatch.setattr("raftpay.outbox.repeats._PATIENCE_S", 0)
    with InMemoryClient(RecoverableLedger(now=datetime(2127, 1, 31, tzinfo=UTC))) as client:
        ann = Account("ann", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
        client.create_accounts([ann, *(Account(name, "EUR") for name in ("bank", "shop", "thief"))])
        client.create_transfer(Transfer("top-up", "bank", "ann", 100)).raise_for_refusal()
        client.backed_up = len(client.ledger.log)
        yield client


@pytest.fixture
def other_app(ledger, tmp_path):
    create_tables("blocking", url := f"sqlite:///{tmp_path}/other.db")
    with closing(NotingApplication("blocking", url, lambda _: InMemoryClient(ledger.ledger))) as app:
        yield app


def lose(ledger, *, is_admitted=True, **how):
    ledger.ledger.roll_back(ledger.backed_up)
    ledger.ledger.recover(**how)
    if is_admitted:
        ledger.ledger.admit()


def undo(ledger, **how):
    lose(ledger, chosen_point="--to-index 2", **how)


def pay(app, *requests, **options):
    for request in requests:
        assert app.wait(app.add(request, **options)).state == "done"


def gift(id_, payee="shop"):
    return Transfer(id_, "bank", payee, 1)


def missing(app):
    return [entry.request_id for entry in app(app.outbox.missing())]


def resolve(app, *give_up, **names):
    return app(app.outbox.resolve_loss(give_up=give_up, **names))


def present(ledger, *ids):
    return [record.id for record in ledger.lookup_transfers(ids) if record]


# What a lost request becomes.


def test_a_repeat_counts_on_its_original_day_also_after_a_retry_and_a_second_loss(app, ledger):
    entry = app.add(gift("invoice"))
    ledger.create_transfer(entry.request)  # A process has sent it, and has died.
    ledger.advance(DAY_S)
    assert app.wait(entry).result == "exists"

    for _ in range(2):
        ledger.advance(DAY_S)
        lose(ledger)
        assert app.work() == ["invoice done"]
        assert ledger.lookup_transfers(["invoice"])[0].value_date == date(2127, 1, 31)


def test_the_capture_of_a_hold_that_has_expired_meanwhile_becomes_a_plain_transfer(app, ledger):
    pay(app, Transfer.hold("room", "ann", "shop", 30, timeout_s=60))
    ledger.backed_up = len(ledger.ledger.log)
    pay(app, Transfer.capture("bill", "room"))
    ledger.advance(61)

    lose(ledger)
    app.work()

    assert (app.health().pause, ledger.lookup_accounts(["shop"])[0].balance) == ("", 30)


def lose_capture(ledger, capture, *apps):
    """The hold survives, and runs out before writes are admitted. Only the first application has read the capture."""
    ledger.create_transfer(Transfer.hold("room", "ann", "shop", 30, timeout_s=60)).raise_for_refusal()
    ledger.backed_up = len(ledger.ledger.log)
    pay(apps[0], capture)
    apps[0].work()
    lose(ledger, is_admitted=False)
    ledger.advance(61)
    for app in apps:
        app.work()
    ledger.ledger.admit()


def handled_events(app):
    events = []
    for what in app.handled():
        if what.startswith("undo "):
            events.remove(what.removeprefix("undo "))
        elif what.startswith(("hold.", "transfer.")):
            events.append(what)
    return events


@pytest.mark.parametrize(
    ("capture", "expiries"),
    [
        (Transfer.capture("bill", "room"), []),
        (Transaction("order", [Transfer.capture("bill", "room")]), []),
        (Transfer.capture("bill", "room", 10, keep_rest=True), ["hold.expired room"]),
        (Transfer.capture("bill", "room", 30, keep_rest=True), []),
    ],
)
def test_all_handlers_get_a_late_capture_as_a_capture(app, other_app, ledger, capture, expiries):
    for one in (app, other_app):
        one.subscribe("hold.posted", "hold.expired", "transfer.made", accounts=["shop"])
        one.work()
    lose_capture(ledger, capture, app, other_app)

    for one in (other_app, app) * 2:
        one.work()

    assert handled_events(app) == handled_events(other_app) == [*expiries, "hold.posted bill"]


def test_no_expiry_is_handled_before_the_worker_has_noticed_the_loss(app, ledger, monkeypatch):
    app.subscribe("hold.posted", "hold.expired")
    monkeypatch.setattr("raftpay.outbox.worker._CHECK_S", 3600)
    lose_capture(ledger, Transfer.capture("bill", "room"), app)

    app.work()

    assert "hold.expired room" not in app.handled()


def test_a_late_capture_and_its_refund_come_back_after_a_second_loss(app, ledger):
    app.subscribe("hold.posted", "hold.expired", "transfer.reversed")
    lose_capture(ledger, Transfer.capture("bill", "room"), app)
    app.work()
    pay(app, Transfer.refund("refund", "bill", 5))
    app.work()

    lose(ledger)
    app.work()

    assert handled_events(app) == ["hold.posted bill", "transfer.reversed refund"]
    assert (app.health().pause, ledger.lookup_accounts(["shop"])[0].balance) == ("", 25)


@pytest.mark.parametrize(("amount", "is_back"), [(10, True), (None, False)])
def test_a_late_capture_that_version_1_has_stored_comes_back_if_it_has_its_amount(app, ledger, amount, is_back):
    lose_capture(ledger, Transfer.capture("bill", "room", amount), app)
    app.sql("UPDATE raftpay_outbox SET as_paid = NULL")

    app.work()

    assert ledger.lookup_accounts(["shop"])[0].balance == 10 * is_back
    assert ("bill: pending_transfer_expired" in app.health().pause) != is_back


def test_nobody_can_mark_a_payment_as_a_late_capture(ledger):
    for pair in marks_of("room", 0).items():
        outcome = ledger.create_transfer(Transfer(pair[1], "bank", "shop", 1, metadata=dict([pair])))
        assert outcome.result.wire_name == "metadata_invalid"


@pytest.mark.parametrize(("extension_s", "status"), [(0, "expired"), (DAY_S, "pending")])
def test_a_lost_hold_expires_at_its_original_time_unless_it_was_extended(app, other_app, ledger, extension_s, status):
    pay(app, Transfer.hold("room", "ann", "shop", 30, timeout_s=60))
    pay(other_app, Transfer("stay", "", "", 40, flags=TransferFlag.ADJUST, target_id="room", timeout_s=extension_s))
    ledger.advance(61)

    lose(ledger, is_admitted=False)
    for round_ in range(5):
        app.work(), other_app.work()
        if not round_:
            ledger.ledger.admit()

    assert (app.health().pause, ledger.lookup_transfers(["room"])[0].pending_status) == ("", status)


def test_a_reversal_whose_legs_version_1_has_not_stored_comes_back(app, ledger):
    pay(app, Transaction("order", [Transfer("", "ann", "shop", 30)]), Transaction("undo", reverses="order"))
    app.sql("UPDATE raftpay_outbox SET as_paid = NULL")

    lose(ledger)
    app.work()

    assert (app.health().pause, present(ledger, "order/0", "undo/0")) == ("", ["order/0", "undo/0"])


def test_nothing_is_repeated_after_a_refused_request(app, ledger):
    ledger.create_transfer(Transfer("not-ours", "bank", "ann", 50))
    pay(
        app,
        Transfer.hold("big", "ann", "shop", 150, timeout_s=0),
        Transfer.void("never", "big"),
        Transfer("small", "ann", "shop", 1),
    )
    lose(ledger)
    app.work()
    assert "not back: big: exceeds_credits" in app.health().pause
    assert missing(app) == ["big", "never", "small"]

    with InMemoryClient(ledger.ledger, repeats=True) as sender:
        sender.create_transfer(Transfer("not-ours", "bank", "ann", 50)).raise_for_refusal()
    app.work()

    assert (app.health().pause, missing(app)) == ("", [])


# Mistakes.


def test_a_refund_to_a_mistaken_account_stays_out(app, ledger):
    pay(app, Transfer("order", "thief", "shop", 50))
    ledger.backed_up = len(ledger.ledger.log)
    pay(app, Transfer.refund("refund", "order", 5), Transfer.refund("old", "order", 5))
    app.sql("UPDATE raftpay_outbox SET as_paid = NULL WHERE request_id = 'old'")  # As version 1 has stored it.
    undo(ledger)
    app.add(Transfer.refund("waiting", "order", 5))

    assert resolve(app, "thief") == ""

    assert app.work()[3:] == ["refund lost", "old lost", "waiting cancelled"]
    assert present(ledger, "refund", "old", "waiting") == []


@pytest.mark.parametrize(
    ("names", "back"),
    [({"include": ["onward"]}, ["onward"]), ({"unaffected": ["ann"]}, ["onward"]), ({"give_up": ["onward"]}, [])],
)
def test_a_person_decides_on_a_payment_that_a_mistake_may_have_funded(app, ledger, names, back):
    pay(app, Transfer("wrong", "thief", "ann", 5), Transfer("onward", "ann", "shop", 5), gift("good"))
    undo(ledger)

    assert "depended on a mistake: onward (on wrong)" in resolve(app, "wrong")
    assert app(app.outbox.resolve_loss(**{"give_up": []} | names)) == ""

    assert present(ledger, "wrong", "onward", "good") == [*back, "good"]


def test_what_is_given_up_before_admit_stays_out_and_nobody_can_pay_it(app, start_app, ledger):
    pay(app, gift("payout"), gift("good"))
    lose(ledger, is_admitted=False)

    assert "raftpay admit" in resolve(app, "payout")
    assert (app.handled()[2:], present(ledger, "good")) == (["payout lost"], [])
    ledger.ledger.admit()
    start_app().work()

    assert (resolve(app, "payout"), present(ledger, "payout", "good")) == ("", ["good"])
    with InMemoryClient(ledger.ledger) as client:
        assert client.create_transfer(gift("payout")).result.wire_name == "id_already_failed"


def test_a_payment_that_is_back_cannot_be_given_up(app, ledger):
    pay(app, gift("payout"))
    lose(ledger)
    app.work()

    with pytest.raises(OutboxError, match="the ledger has payout"):
        resolve(app, "payout")


def test_a_payment_that_comes_back_while_it_is_given_up_is_not_called_lost(app, ledger, monkeypatch):
    pay(app, gift("payout"))
    undo(ledger)
    give_up = GivingUp.give_up

    async def overtaken(*arguments):
        with InMemoryClient(ledger.ledger) as client:
            client.create_transfer(gift("payout"))
        return await give_up(*arguments)

    monkeypatch.setattr(GivingUp, "give_up", overtaken)
    with pytest.raises(OutboxError, match="the ledger has payout"):
        resolve(app, "payout")

    assert app.work() == ["payout done"]


def test_a_process_that_is_late_gives_up_nothing_once_the_outbox_has_gone_on(app, ledger, monkeypatch):
    pay(app, gift("good"))
    undo(ledger)
    app.add(gift("new"))
    judge = GivingUp.judge

    async def overtaken(*arguments):
        app.sql("UPDATE raftpay_state SET pause = '', lineage = compared_lineage")
        return await judge(*arguments)

    monkeypatch.setattr(GivingUp, "judge", overtaken)
    with pytest.raises(NotCommitted, match="pause has ended"):
        resolve(app, "new")

    assert app.work() == ["good done", "new done"]


def test_a_mistake_that_is_set_aside_during_the_pause_is_not_repeated(app, ledger):
    app.broken.add("wrong")
    wrong = app.wait(app.add(gift("wrong")))
    pay(app, gift("good"))
    undo(ledger)
    assert missing(app) == ["wrong", "good"]

    app(app.outbox.set_aside(wrong.number))

    assert (resolve(app, "wrong"), present(ledger, "wrong", "good")) == ("", ["good"])


def test_the_own_handler_learns_of_a_lost_payment_even_if_it_fails_at_first(app, ledger):
    app.outbox._recorder.on_lost = None
    pay(app, gift("wrong"))
    undo(ledger)
    app.broken.add("wrong")

    assert resolve(app, "wrong") == ""

    assert [entry.request_id for entry in app.health().failing] == ["wrong"]
    app.broken.clear()
    assert app.work() == ["wrong done", "wrong lost"]


def test_on_lost_gets_payments_without_a_handler_but_not_such_accounts(app, ledger):
    pay(app, Account("fake", "EUR"), gift("wrong", "fake"), then=None)
    undo(ledger)

    assert (resolve(app, "fake"), app.work()) == ("", ["wrong lost"])


# A rollback that cannot say when it began.


def roll_back_unnoticed(app, ledger):
    ledger.ledger.roll_back(ledger.backed_up)
    pay(app, gift("later-1"), gift("later-2"), gift("later-3"))
    app.work()
    ledger.ledger.recover(knows_start=False)
    ledger.ledger.admit()


def test_after_a_rollback_everything_is_compared_and_only_lost_events_are_undone(app, ledger):
    app.subscribe("transfer.made")
    pay(app, gift("kept"))
    ledger.backed_up = len(ledger.ledger.log)
    pay(app, gift("lost"))
    app.work()
    roll_back_unnoticed(app, ledger)

    heard = app.work()

    assert present(ledger, "kept", "lost") == ["kept", "lost"]
    assert [what.split()[-1] for what in heard if what.startswith("undo")] == ["later-3", "later-2", "lost"]
    assert heard.count("transfer.made later-1") == 1


def test_a_rollback_gives_a_later_handler_no_past_events_and_repeats_no_pruned_ones(app, ledger):
    app.subscribe("transfer.made")
    pay(app, gift("pruned"))
    app.work()
    app.sql("UPDATE raftpay_outbox SET answered_at = 1")
    pay(app, gift("kept"))
    app.work()
    assert app.sql("SELECT count(*) FROM raftpay_outbox WHERE digest IS NOT NULL") == [1]
    app.sql("UPDATE raftpay_subscription SET added_at = :time", time=ledger.clock().time)
    app.sql("DELETE FROM raftpay_outbox WHERE kind = 'event'")  # As if the handler had been added only now.
    ledger.backed_up = len(ledger.ledger.log)
    before = app.handled()
    roll_back_unnoticed(app, ledger)

    heard = app.work()

    assert app.health().pause == ""
    assert [what for what in heard[len(before) :] if "later" not in what] == []


def test_a_rollback_that_reaches_pruned_payments_needs_a_person(app, ledger):
    pay(app, gift("pruned"))
    app.sql("UPDATE raftpay_outbox SET answered_at = 1")
    app.work()
    roll_back_unnoticed(app, ledger)

    app.work()

    assert "has pruned" in app.health().pause


# Several applications.


def test_new_payments_wait_for_another_applications_lost_ones(app, other_app, ledger):
    pay(app, gift("first"))
    pay(other_app, Transfer("spent", "ann", "shop", 100))
    lose(ledger, is_admitted=False)
    app.add(Transfer("again", "ann", "shop", 100))
    app.work(), other_app.work()
    ledger.ledger.admit()

    assert app.work() == ["first done"]
    assert "Another application" in app.health().pause

    other_app.work()
    assert app.work() == ["first done", "again declined"]


@pytest.mark.parametrize("is_dead", [True, False])
def test_only_a_living_application_holds_up_the_others_and_only_while_the_loss_is_open(app, other_app, ledger, is_dead):
    pay(app, gift("ours"))
    ledger.backed_up = len(ledger.ledger.log)
    pay(other_app, gift("theirs"))
    undo(ledger)
    other_app.work()

    ledger.ledger.leader_s += SILENCE_S
    if not is_dead:
        other_app.work()
    app.work()

    assert bool(app.health().pause) != is_dead
    ledger.ledger.waive()
    app.work()
    assert app.health().pause == ""


# Freezes.


def freeze_of(ledger, id_):
    (account,) = ledger.lookup_accounts([id_])
    return account.status, account.freeze_only


def test_an_unfreeze_takes_effect_once_through_a_retry_and_a_restore_of_the_database(app, ledger):
    app.work()
    app.broken.add("ann")
    app.add(Freeze("ann", frozen=False))
    app.work()
    ledger.operate("freeze", "ann", reason="court order")
    # The restored row knows nothing of the first attempt.
    app.sql("UPDATE raftpay_outbox SET ledger_time = 0, attempts = 0")
    app.broken.clear()

    assert (app.work(), freeze_of(ledger, "ann")) == (["ann done"], ("frozen", ""))


def test_a_freeze_with_an_id_is_one_entry_and_takes_effect_once_even_without_its_row(app, ledger):
    request = Freeze("ann", frozen=False, freeze_id="case-7")
    pay(app, request, request)
    ledger.operate("freeze", "ann")
    assert app.handled() == ["ann done"]

    app.sql("DELETE FROM raftpay_outbox")
    pay(app, request)

    assert freeze_of(ledger, "ann") == ("frozen", "")


def test_lost_freezes_come_back_by_themselves_and_lift_no_newer_one(app, ledger):
    pay(app, Freeze("ann"), Freeze("ann", frozen=False), Freeze("shop", only="debits"))
    lose(ledger)
    with InMemoryClient(ledger.ledger) as operator:
        operator.operate("freeze", "ann", only="credits")

    app.work()

    assert app.health().pause == ""
    assert [freeze_of(ledger, id_) for id_ in ("ann", "shop")] == [("frozen", "credits"), ("frozen", "debits")]


def test_a_lost_freeze_can_be_given_up_but_a_new_one_of_a_mistaken_account_goes_on(app, ledger):
    pay(app, Freeze("thief", only="credits"))
    undo(ledger)
    app.add(Freeze("thief", only="debits"))

    assert resolve(app, "thief") == ""

    assert (app.work(), freeze_of(ledger, "thief")) == (
        ["thief done", "thief lost", "thief done"],
        ("frozen", "debits"),
    )


def test_after_a_rollback_a_person_decides_on_freezes_that_version_1_has_sent(app, ledger):
    pay(app, Freeze("ann", frozen=False))
    app.sql("UPDATE raftpay_outbox SET name = NULL")
    roll_back_unnoticed(app, ledger)

    app.work()

    assert "freezes of an earlier release" in app.health().pause


@pytest.mark.parametrize("knows_start", [True, False])
def test_a_freeze_that_was_made_without_its_id_does_not_come_back(app, ledger, knows_start):
    """A cluster with a node of 0.14.0 takes no ids."""
    pay(app, Freeze("ann"))
    app.sql("UPDATE raftpay_outbox SET added_at = added_at + 1")
    ledger.operate("unfreeze", "ann")
    ledger.backed_up = len(ledger.ledger.log)

    lose(ledger, knows_start=knows_start)
    app.work()

    assert (app.health().pause, freeze_of(ledger, "ann")) == ("", ("open", ""))


@pytest.mark.parametrize(("flag", "amount"), [(TransferFlag.VOID_PENDING, None), (TransferFlag.ADJUST, 10)])
def test_a_reversal_comes_back_although_a_leg_of_its_target_has_become_a_transfer_of_zero(app, ledger, flag, amount):
    pay(app, Transfer.hold("deposit", "ann", "shop", 30, timeout_s=60))
    ledger.backed_up = len(ledger.ledger.log)
    legs = [Transfer("", "", "", amount, flags=flag, target_id="deposit"), Transfer("", "ann", "shop", 50)]
    pay(app, Transaction("bill", legs), Transaction("undo", reverses="bill"))
    ledger.advance(61)

    lose(ledger)
    app.work()

    assert (app.health().pause, ledger.lookup_accounts(["ann"])[0].balance) == ("", 100)


def test_a_freeze_that_reconcile_had_brought_back_returns_after_a_second_loss(app, ledger):
    app.work()
    app.add(Freeze("ann", freeze_id="case-7"))
    ledger.operate("freeze", "ann", id="case-7")  # A process has sent it, and has died.
    (frozen_at,) = ledger.lookup_freezes([("ann", "case-7")])
    lose(ledger)
    ledger.backed_up = len(ledger.ledger.log)
    ledger.advance(5)
    step = Step(freeze_event(OperateRequest(OperatorAction.FREEZE, "ann", id="case-7"), "app"), frozen_at)
    ledger.ledger._apply([check_replay(ReplaySteps([step], TIME_MAX, "operator"))])
    app.work()
    assert app.work() == ["ann done"]

    lose(ledger)
    app.work()

    assert (app.health().pause, freeze_of(ledger, "ann")[0]) == ("", "frozen")
