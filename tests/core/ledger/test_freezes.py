"""The numbered rules of freezes.py, in a ledger whose rows leave memory at once."""

from itertools import permutations
from random import Random

import pytest

from raftpay.core.ledger.rules.replays import MALFORMED
from raftpay.core.ledger.slices import run_slices
from raftpay.core.ledger.snapshot.messages import read_ledger_snapshot
from raftpay.core.ledger.tables.freeze_state import FreezeState
from raftpay.model import TIME_MAX, Access, AuditEvent, Command, CreateTransfers, FreezeAccount, OperatorAction
from raftpay.model.protocol import OperateRequest
from raftpay.model.types import COMMAND_VERSION, ReplaySteps, Step
from raftpay.recovery.reconcile.events import events_since
from raftpay.server.writes.ledger_actions import freeze_event
from tests.core.ledger.card_payments import HOLD, on
from tests.core.ledger.sealing_ledger import F, SealingLedger


def freeze(id_, only="", reason="", account="ann"):
    return freeze_event(OperateRequest(OperatorAction.FREEZE, account, only=only, reason=reason, id=id_), "eve")


def unfreeze(id_, only=""):
    return freeze_event(OperateRequest(OperatorAction.UNFREEZE, "ann", only=only, id=id_), "eve")


def freeze_of(bank):
    (ann,) = bank.ledger.lookup_accounts(["ann"])
    return ann.status, ann.freeze_only, ann.freeze_reason


def replay(bank, event, time):
    (answer,) = bank.ledger.apply(Command(bank.time + 10, [ReplaySteps([Step(event, time)], TIME_MAX, "operator")]))
    bank.send()
    return answer.results[0]


def times_of(bank, *ids):
    notes = run_slices(bank.ledger.queries.freeze_notes([("ann", id_) for id_ in ids]))
    return [note and note.time for note in notes]


@pytest.fixture
def bank():
    return SealingLedger(COMMAND_VERSION)


@pytest.mark.parametrize(
    ("requests", "expected"),
    [
        ([freeze("1", "", "court"), freeze("2", "credits")], ("frozen", "", "court")),
        ([freeze("1", "debits", "fraud"), freeze("2", "credits", "court")], ("frozen", "", "fraud; court")),
        ([freeze("1", "debits", "fraud"), freeze("2", "debits", "fraud")], ("frozen", "debits", "fraud")),
        ([freeze("1", "", "court"), unfreeze("2", "credits")], ("frozen", "debits", "court")),
        (
            [freeze("1", "debits", "a"), freeze("2", "credits", "b"), unfreeze("3", "debits")],
            ("frozen", "credits", "b"),
        ),
        ([freeze("1", "debits", "fraud"), unfreeze("2", "credits")], ("frozen", "debits", "fraud")),
        ([freeze("1", "debits", "fraud"), unfreeze("2", "debits")], ("open", "", "")),
        ([freeze("1", "", "court"), unfreeze("2"), freeze("3", "credits")], ("frozen", "credits", "")),
    ],
)
def test_a_freeze_only_adds_and_the_event_describes_the_account_afterwards(bank, requests, expected):
    assert set(bank.send(*requests)) == {"done"}

    event = [event for event in events_since(bank.ledger, 0) if event.freeze_id][-1]
    assert freeze_of(bank) == expected
    assert (event.kind == "account.frozen", event.freeze_only, event.freeze_reason) == (
        expected[0] == "frozen",
        *expected[1:],
    )


def test_an_account_says_so_when_it_has_more_reasons_than_it_shows(bank):
    bank.send(*(freeze(f"{number}", reason=f"r{number}") for number in range(20)), freeze("plain"))

    assert freeze_of(bank)[2] == "(earlier reasons are in the audit log); r12; r13; r14; r15; r16; r17; r18; r19"


def test_an_id_takes_effect_once_in_its_account_even_from_sealed_history(bank):
    bank.send(unfreeze("u"))
    original_time = bank.time
    bank.send(freeze("f"), freeze("u", account="shop"))
    bank.restore(bank.snapshot())
    assert bank.ledger.tables.transfers.find("freeze ann u") is None
    row_count = len(bank.ledger.tables.transfers)

    (retry,) = bank.apply(Command(bank.time + 5, [unfreeze("u")]))

    assert retry == (original_time, ["exists"])
    assert bank.send(freeze("u"), unfreeze("u", "debits")) == ["exists_with_different_fields"] * 2
    assert (freeze_of(bank)[0], len(bank.ledger.tables.transfers)) == ("frozen", row_count)
    assert bank.ledger.lookup_accounts(["shop"])[0].status == "frozen"


def test_the_note_of_a_freeze_is_no_transfer_and_no_transaction(bank):
    bank.send(freeze("f", reason="fraud"))

    assert bank.ledger.lookup_transfers(["freeze ann f"]) == bank.ledger.lookup_transactions(["freeze ann f"]) == [None]


@pytest.mark.medium
def test_lost_requests_give_the_result_of_their_original_order_whenever_they_come_back():
    story = [
        freeze("1", "", "court"),
        unfreeze("2", "credits"),
        freeze("3", "debits", "fraud"),
        unfreeze("4", "debits"),
    ]
    story.insert(3, freeze("5", "credits", "sanction"))
    for order in permutations(range(len(story)), 4):
        original, bank = SealingLedger(COMMAND_VERSION), SealingLedger(COMMAND_VERSION)
        original.send(*(story[place] for place in sorted(order)))
        for place in order:
            assert replay(bank, story[place], 100 + place) == 0
            bank.restore(bank.snapshot())

        assert freeze_of(bank) == freeze_of(original), order


def test_the_state_is_the_same_in_any_order_even_with_more_reasons_than_are_kept():
    dice = Random(0)
    for _ in range(100):
        story = [(time, dice.choice(["", "debits", "credits"]), dice.randrange(25)) for time in range(1, 40)]
        states = set()
        for order in story, dice.sample(story, len(story)):
            state = FreezeState()
            for time, only, reason in order:
                state = state.after_freeze(time, only, f"{reason}") if reason else state.after_unfreeze(time, only)
            states.add(state)

        assert len(states) == 1


def test_a_replayed_unfreeze_lifts_no_newer_freeze_and_uses_up_its_id(bank):
    bank.send(freeze("new", reason="fraud"))

    assert [replay(bank, unfreeze("lost"), 100) for _ in range(2)] == [0, 0]

    assert bank.send(unfreeze("lost")) == ["exists"]
    assert (freeze_of(bank), times_of(bank, "lost", "other")) == (("frozen", "", "fraud"), [100, None])


def test_a_replay_needs_a_valid_id(bank):
    assert replay(bank, freeze("a b"), 100) == MALFORMED


def test_a_freeze_of_version_7_replaces_the_one_before_and_is_added_to_from_version_8_on():
    bank = SealingLedger(7)
    bank.send(*(AuditEvent("eve", "freeze ann", FreezeAccount("ann", *how)) for how in [("", "a"), ("debits", "b")]))
    assert (freeze_of(bank), read_ledger_snapshot([bank.snapshot()])[0].version) == (("frozen", "debits", "b"), 8)

    bank.version = 8
    bank.send(AuditEvent("eve", "freeze ann", FreezeAccount("ann", "credits", "c")))

    assert (freeze_of(bank), read_ledger_snapshot([bank.snapshot()])[0].version) == (("frozen", "", "b; c"), 9)


@pytest.mark.parametrize(
    ("version", "only", "caller", "result"),
    [
        (8, "debits", "ann", "debit_account_frozen"),
        (8, "debits", "shop", "created"),
        (8, "debits", "bank", "created"),
        (8, "credits", "ann", "created"),
        (7, "debits", "ann", "created"),
    ],
)
def test_a_limited_caller_cannot_pay_out_of_its_frozen_account_through_a_hold(version, only, caller, result):
    bank = SealingLedger(version)
    bank.send(*(AuditEvent("eve", "a grant", Access(name, "payer", accounts=name)) for name in ("ann", "shop")))
    bank.send(CreateTransfers([HOLD], "ann"), AuditEvent("eve", "freeze ann", FreezeAccount("ann", only, "")))

    assert bank.send(CreateTransfers([on("h", "capture", F.POST_PENDING)], caller)) == [result]
