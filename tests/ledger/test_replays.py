"""The ledger's side of a replay, for plans that the present state has overtaken. tests/reconcile has whole replays."""

import pytest

from raftpay.ledger import (
    TIME_MAX,
    Access,
    AuditEvent,
    Command,
    CreateTransactions,
    CreateTransferResult,
    CreateTransfers,
    Transaction,
    Transfer,
    UpdateAccount,
)
from raftpay.ledger.ledger import version_of
from raftpay.ledger.rules.replays import STALE
from raftpay.ledger.types import COMMAND_VERSION, ReplaySteps, SpendId, Step
from tests.ledger.audit_trail import recorded
from tests.ledger.sealing_ledger import F, SealingLedger

R = CreateTransferResult
LEG = Transfer("", "bank", "shop", 5)


@pytest.fixture
def bank() -> SealingLedger:
    return SealingLedger(COMMAND_VERSION)


def replay(bank: SealingLedger, *steps: Step, planned_at: int = TIME_MAX) -> list[int]:
    return bank.ledger.apply(Command(bank.time + 1, [ReplaySteps(list(steps), planned_at, "eve")]))[0].results


def test_of_two_replays_that_were_planned_together_only_the_first_takes_effect(bank: SealingLedger) -> None:
    planned_at = bank.time
    bank.send(UpdateAccount("ann", {"old": "1"}))
    first, second = (Step(UpdateAccount("ann", {"plan": name}), planned_at) for name in "12")

    assert replay(bank, first, planned_at=planned_at) == [0]
    assert replay(bank, second, second, planned_at=planned_at) == [STALE, STALE]
    assert bank.state.lookup_account("ann").metadata == {"plan": "1"}


@pytest.mark.parametrize(("id_", "result"), [("paid", R.EXISTS), ("refused", R.ID_ALREADY_FAILED)])
def test_a_lost_transaction_whose_id_was_used_since_moves_nothing(bank: SealingLedger, id_: str, result: R) -> None:
    bank.pay(Transfer("paid", "bank", "shop", 1), Transfer("refused", "bank", "nobody", 1))

    assert replay(bank, Step(CreateTransactions([Transaction(id_, [LEG])], "till"))) == [result]
    assert bank.state.lookup_account("shop").balance == 1


def test_an_id_that_was_used_since_is_not_spent_again(bank: SealingLedger) -> None:
    events = Transfer("paid", "bank", "shop", 1), Transfer("refused", "bank", "nobody", 1)
    bank.pay(*events)

    assert replay(bank, *(Step(SpendId(event.id, R.EXCEEDS_CREDITS, 0, "till")) for event in events)) == [0, 0]

    bank.restore(bank.snapshot())
    assert bank.pay(*events) == ["exists", "id_already_failed"]
    assert bank.ledger.tables.transfers.failed_count == 1


def test_an_admin_action_that_is_replayed_twice_is_recorded_once(bank: SealingLedger) -> None:
    step = Step(AuditEvent("ann", "add_member n4"), bank.time)

    assert replay(bank, step) == replay(bank, step) == [0]
    assert recorded(bank.ledger).count("ann add_member n4") == 1


def test_a_lost_capture_gets_the_money_of_a_hold_that_falls_due_during_the_replay(bank: SealingLedger) -> None:
    bank.pay(Transfer("hold", "ann", "shop", 100, flags=F.PENDING, timeout_s=1))
    bank.apply(Command(bank.ledger.next_expiry - 2, []))
    other = Transfer("other", "bank", "shop", 1)
    capture = Transfer("capture", "ann", "shop", 100, flags=F.POST_PENDING, target_id="hold")

    assert replay(bank, *(Step(CreateTransfers([event], "till")) for event in (other, capture))) == [0, 0]

    ann = bank.state.lookup_account("ann")
    assert (ann.debits_posted, ann.debits_pending) == (100, 0)
    assert bank.state.lookup_transfer("hold").pending_status == "expired"


@pytest.mark.parametrize(
    ("access", "version"),
    [
        (Access("shop", "payer"), 5),
        (Access("shop", "payer").without("backdate"), 6),
        (Access("shop", "payer").until(10**18), 6),
    ],
)
def test_a_replay_needs_the_command_version_of_the_rights_that_it_grants(access: Access, version: int) -> None:
    steps = [Step(UpdateAccount("ann", {})), Step(AuditEvent("eve", "add_access shop", access))]

    assert version_of(ReplaySteps(steps, 0)) == version
