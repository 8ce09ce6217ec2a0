"""A sender that repeats its own lost requests gains no right by that, and senders take turns."""

from datetime import date

import pytest
from msgspec import convert, to_builtins
from msgspec.structs import replace

from raftpay.model import (
    TIME_MAX,
    Access,
    Account,
    AccountFlag,
    CreateAccounts,
    CreateTransactions,
    CreateTransferResult,
    CreateTransfers,
    OperatorAction,
    Transaction,
    Transfer,
    TransferFlag,
)
from raftpay.model.protocol import LostRequests, OperateRequest
from raftpay.model.protocol.recovery import Turn
from raftpay.model.types import Step
from raftpay.recovery.reconcile.events import events_since
from raftpay.server.operations.repeat_turns import GATHER_S, SILENCE_S
from tests.harness.lone_node import OLD, OWN
from tests.harness.tables import table
from tests.server.lone_service import ROOT, LoneService

PAYOUT = Transfer("out", "shop:till", "ann", 5)
UNFREEZE = OperateRequest(OperatorAction.UNFREEZE, "shop:till", id="u1")


@pytest.fixture
def service(node):
    node.restore(lineage=OWN)
    service = LoneService(node)
    service.ask("open_books").assert_is("ok")
    return service


@pytest.fixture
def shop(service):
    return service.grant(Access("shop", "payer -backdate", accounts="shop:"))


def repeat(service, by, **requests):
    (items,) = requests.values()
    lost = LostRequests([service.node.ledger.time - 1] * len(items), **requests)
    return service.ask("repeat_lost", *to_builtins(lost), by=by)


def result_of(call):
    call.assert_is("ok")
    return CreateTransferResult(call.reply[1][0]).wire_name


@table(
    "requests, outcome",
    {
        "its own payment": ({"transfers": [PAYOUT]}, "ok"),
        "a stranger's account": ({"transfers": [Transfer("t", "ann", "shop:till", 5)]}, "forbidden: uses 'ann'"),
        "the same in a leg": ({"transactions": [Transaction("t", [Transfer("", "ann", "bank", 5)])]}, "forbidden"),
        "an account without a limit": ({"accounts": [Account("shop:new", "EUR")]}, "forbidden: overdrawn"),
        "a forced payment": (
            {"transfers": [Transfer("t", "shop:till", "ann", 5, flags=TransferFlag.FORCED)]},
            "forbidden",
        ),
        "an import": ({"transfers": [Transfer("t", "shop:till", "ann", 5, flags=TransferFlag.IMPORTED)]}, "invalid"),
        "a day in the future": ({"transfers": [replace(PAYOUT, value_date=date(2200, 1, 1))]}, "invalid: future"),
        "an unfreeze": ({"freezes": [UNFREEZE]}, "forbidden: controller"),
        "an id of `raftpay pay`": ({"given_up": ["a" * 32 + ":1:1"]}, "forbidden"),
    },
)
def test_a_limited_payer_may_repeat_only_what_it_may_send(service, shop, requests, outcome):
    repeat(service, shop, **requests).assert_is(outcome)


def test_a_reader_repeats_nothing_and_a_limited_controller_only_its_own_freezes(service):
    reader = service.grant(Access("audit", "reader"))
    controller = service.grant(Access("risk", "controller", accounts="shop:"))

    repeat(service, reader, transfers=[PAYOUT]).assert_is("forbidden: payer")
    repeat(service, reader, given_up=["out"]).assert_is("forbidden: payer")
    repeat(service, controller, freezes=[OperateRequest(OperatorAction.UNFREEZE, "ann", id="u")]).assert_is("forbidden")
    repeat(service, controller, freezes=[UNFREEZE]).assert_is("ok")


def test_requests_of_two_kinds_are_refused(service):
    lost = LostRequests([1], transfers=[PAYOUT], given_up=["x"])

    service.ask("repeat_lost", *to_builtins(lost)).assert_is("invalid: only one kind")


def test_an_account_without_a_limit_is_not_debited_by_a_limited_payer(service, shop):
    service.ask("repeat_lost", [1], to_builtins([Account("shop:free", "EUR")]), by=ROOT).assert_is("ok")

    repeat(service, shop, transfers=[Transfer("t", "shop:free", "ann", 5)]).assert_is("forbidden: create money")


def test_a_limited_payer_learns_nothing_about_the_account_that_it_pays(service, shop):
    service.ask("operate", OperatorAction.FREEZE, "ann").assert_is("ok")

    assert result_of(repeat(service, shop, transfers=[PAYOUT])) == "credit_account_not_found"
    assert result_of(repeat(service, ROOT, transfers=[PAYOUT])) == "credit_account_frozen"


@table(
    "debit, credit, result",
    {"its own": ("shop:till", "ann", "created"), "a stranger's": ("ann", "shop:till", "pending_transfer_expired")},
)
def test_a_limited_payer_captures_an_expired_hold_only_out_of_its_own_account(service, shop, debit, credit, result):
    """A payee could otherwise take any amount from everybody who once had a hold in its favour."""
    service.node.apply(CreateTransfers([Transfer.hold("hold", debit, credit, 5, timeout_s=1)], "shop"))
    service.node.run_s(2)
    capture = Transfer("bill", debit, credit, 900, flags=TransferFlag.POST_PENDING, target_id="hold")

    assert result_of(repeat(service, shop, transfers=[capture])) == result


def test_the_capture_of_an_expired_hold_without_an_amount_moves_nothing(service, shop):
    service.node.apply(CreateTransfers([Transfer("in", "bank", "shop:till", 900)]))
    service.node.apply(CreateTransfers([Transfer.hold("hold", "shop:till", "ann", 5, timeout_s=1)], "shop"))
    service.node.run_s(2)
    capture = Transfer("bill", "shop:till", "ann", None, flags=TransferFlag.POST_PENDING, target_id="hold")

    assert result_of(repeat(service, shop, transfers=[capture])) != "created"


def test_a_frozen_payer_gets_no_money_out_by_an_expired_hold(service, shop):
    service.node.apply(CreateTransfers([Transfer.hold("hold", "shop:till", "ann", 5, timeout_s=1)], "shop"))
    service.ask("operate", OperatorAction.FREEZE, "shop:till", 0, "debits").assert_is("ok")
    service.node.run_s(2)
    capture = Transfer("bill", "shop:till", "ann", 5, flags=TransferFlag.POST_PENDING, target_id="hold")

    assert result_of(repeat(service, shop, transfers=[capture])) == "debit_account_frozen"


@pytest.mark.parametrize("may_force", [False, True])
def test_an_expired_hold_takes_only_a_caller_who_may_force_through_a_freeze(service, may_force):
    payer = service.grant(Access("platform", "payer +force" if may_force else "payer"))
    service.node.apply(CreateTransfers([Transfer.hold("hold", "ann", "bank", 1, timeout_s=1)], "platform"))
    service.ask("operate", OperatorAction.FREEZE, "ann", 0, "debits").assert_is("ok")
    service.node.run_s(2)
    capture = Transfer("bill", "ann", "bank", 900, flags=TransferFlag.POST_PENDING, target_id="hold")

    assert result_of(repeat(service, payer, transfers=[capture])) == (
        "created" if may_force else "debit_account_frozen"
    )


@table(
    "legs, result",
    {
        "its own legs": ([Transfer.refund("", "order/0", 50)], "created"),
        "no legs": ([], "created"),
        "a part": ([Transfer.refund("", "order/0", 1)], "exists_with_different_legs"),
        "another payment": ([Transfer("", "shop:till", "ann", 1)], "exists_with_different_legs"),
    },
)
def test_a_repeated_reversal_undoes_its_whole_transaction(service, shop, legs, result):
    """Otherwise a payee could take the id of a refund, and the real one would then seem to exist."""
    service.node.apply(CreateTransactions([Transaction("order", [Transfer("", "ann", "shop:till", 50)])]))

    assert result_of(repeat(service, shop, transactions=[Transaction("undo", legs, reverses="order")])) == result

    assert service.node.ledger.lookup_accounts(["ann"])[0].balance == (0 if result == "created" else -50)


@pytest.mark.parametrize("debt", [1, 10**10])
def test_a_balancing_repeat_tells_a_limited_payer_nothing_about_a_strangers_debt(service, shop, debt):
    service.node.apply(CreateTransfers([Transfer("lent", "loan", "bank", debt)]))
    probe = Transfer("probe", "shop:till", "loan", 10**12, flags=TransferFlag.BALANCING_DEBIT)

    assert result_of(repeat(service, shop, transfers=[probe])) == "exceeds_credits"


def test_a_limited_payers_balancing_repeat_keeps_its_flag_and_its_bound(service, shop):
    service.node.apply(CreateAccounts([Account("shop:card", "EUR")]))
    service.node.apply(CreateTransfers([Transfer("spent", "shop:card", "bank", 30)]))
    repayment = Transfer("repay", "shop:till", "shop:card", 30, flags=TransferFlag.BALANCING_CREDIT)

    assert result_of(repeat(service, shop, transfers=[replace(repayment, amount=31)])) == "exceeds_debits"
    assert result_of(repeat(service, shop, transfers=[repayment])) == "created"

    assert service.node.ledger.lookup_transfers(["repay"])[0].flags == repayment.flags


@pytest.mark.parametrize("legs", [[], [Transfer.void("", "order/0")]])
def test_a_payee_who_has_captured_a_part_cannot_repeat_a_reversal(service, shop, legs):
    hold = Transfer.hold("", "ann", "shop:till", 100, timeout_s=900)
    part = Transfer("take", "", "", 99, flags=TransferFlag.POST_PENDING | TransferFlag.KEEP_REST, target_id="order/0")
    service.node.apply(CreateTransactions([Transaction("order", [hold])], "root"))
    service.node.apply(CreateTransfers([part], "shop"))

    call = repeat(service, shop, transactions=[Transaction("undo", legs, reverses="order")])

    assert result_of(call) == "pending_transfer_already_posted"


def test_a_repeated_reversal_without_legs_inherits_the_metadata(service, shop):
    order = Transaction("order", [Transfer("", "ann", "shop:till", 50)], metadata={"cart": "7"})
    service.node.apply(CreateTransactions([order]))

    repeat(service, shop, transactions=[Transaction("undo", reverses="order")])

    assert service.node.ledger.lookup_transactions(["undo"])[0].metadata == {"cart": "7"}


def test_an_unfreeze_cannot_hide_behind_the_time_of_another_audit_event(service):
    frozen_at = service.ask("operate", OperatorAction.FREEZE, "shop:till").reply[0]
    other_at = service.ask("operate", OperatorAction.FREEZE, "ann").reply[0]
    assert other_at > frozen_at

    service.ask("repeat_lost", *to_builtins(LostRequests([other_at], freezes=[UNFREEZE]))).assert_is("ok")

    assert service.node.ledger.lookup_accounts(["shop:till"])[0].status == "frozen"


def test_the_audit_log_tells_a_senders_repeat_from_a_reconcile(service, shop):
    repeat(service, shop, transfers=[PAYOUT]).assert_is("ok")

    *_, event = events_since(service.node.ledger, 0)
    assert (event.by, event.act) == ("shop", "repeat 1 events")


def test_a_senders_repeat_does_not_outdate_the_operators_plan(service, shop):
    planned_at = service.node.ledger.time
    repeat(service, shop, transfers=[PAYOUT]).assert_is("ok")
    step = Step(CreateTransfers([Transfer("lost", "ann", "bank", 1)], "app"))

    assert result_of(service.ask("replay", to_builtins([step]), planned_at, by=ROOT)) == "created"


@table("maker, status", {"its own": ("shop", "expired"), "the platform's": ("root", "pending")})
def test_a_limited_payer_expires_only_a_hold_that_it_may_void(service, shop, maker, status):
    service.node.apply(CreateTransfers([Transfer.hold("hold", "shop:till", "ann", 5, timeout_s=900)], maker))

    repeat(service, shop, expiries=[("hold", "hold")])

    assert service.node.ledger.lookup_transfers(["hold"])[0].pending_status == status


def test_a_lost_account_comes_back_before_writes_are_admitted(service, shop):
    account = Account("shop:new", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)

    repeat(service, shop, accounts=[account]).assert_is("ok")

    assert service.node.ledger.queries.has_account("shop:new")


def turn(service, sender, next_time):
    call = service.ask("repeat_turn", sender, next_time)
    call.assert_is("ok")
    return convert(call.reply, Turn)


def test_senders_take_turns_by_time_and_a_waiting_one_is_woken(service):
    assert turn(service, "a", 10).is_gathering
    assert not turn(service, "b", 20).is_due
    service.node.run_s(GATHER_S)
    assert (turn(service, "a", 10).is_due, turn(service, "a", 10).until) == (True, 20)

    waiting = service.ask("repeat_turn", "b", 20, True)  # noqa: FBT003 - the parameters are sent by position
    waiting.assert_is("open")
    assert not turn(service, "a", TIME_MAX).is_due

    assert convert(waiting.reply, Turn).is_due
    assert turn(service, "b", TIME_MAX).is_due


@pytest.mark.parametrize("end", ["silence", "waiver"])
def test_the_wait_for_a_sender_ends(service, end):
    turn(service, "dead", 10)
    service.node.run_s(GATHER_S)
    assert not turn(service, "living", TIME_MAX).is_due

    if end == "silence":
        service.node.run_s(SILENCE_S - GATHER_S)
    else:
        service.ask("waive_loss", OLD, "the disks burnt", by=ROOT).assert_is("ok")

    assert turn(service, "living", TIME_MAX).is_due
