"""Transactions, the switch to command version 4, and what leaves memory since. The model covers the rules at random."""

import pytest
from msgspec.structs import replace

from raftpay.core.ledger.notes import NoteKind, note_details
from raftpay.core.ledger.slices import run_slices
from raftpay.core.ledger.snapshot.messages import read_ledger_snapshot
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.model import (
    Access,
    AuditEvent,
    Command,
    Condition,
    CreateAccounts,
    CreateTransactions,
    CreateTransferResult,
    CreateTransfers,
    Operate,
    OperatorAction,
    Receipt,
    Transaction,
    Transfer,
)
from tests.core.ledger.real import Real
from tests.core.ledger.sealing_ledger import ACCOUNTS, F, SealingLedger
from tests.harness.tables import table

EXCHANGE = Transaction(
    "x", [Transfer("", "ann", "bank", 500, flags=F.BALANCING_DEBIT), Transfer("", "fx", "ann:usd", 108)]
)


def of(id_: str, target: str, flags: int, amount: int | None = None) -> Transfer:
    return Transfer(id_, "", "", amount, flags=flags, target_id=target)


def test_a_retry_gets_the_first_receipt_whatever_has_happened_since() -> None:
    bank = SealingLedger()
    name, first = bank.transact(EXCHANGE)
    bank.pay(Transfer("later", "bank", "ann", 7))
    bank.restore(bank.snapshot())

    assert (name, bank.transact(EXCHANGE)) == ("created", ("exists", first))
    assert [(leg.id, leg.amount) for leg in first.legs] == [("x/0", 100), ("x/1", 108)]
    assert [(one.account_id, one.balance) for one in first.balances] == [
        ("ann", -100),
        ("bank", 100),
        ("fx", -108),
        ("ann:usd", 108),
    ]


@pytest.mark.parametrize(
    ("changes", "reason", "place"),
    [
        ({"legs": [*EXCHANGE.legs, Transfer("", "ann", "shop", 1)]}, "exceeds_credits", {"leg": 2}),
        ({"legs": [*EXCHANGE.legs, Transfer("", "bank", "fx", 1)]}, "accounts_must_have_the_same_currency", {"leg": 2}),
        ({"legs": [Transfer("paid", "bank", "shop", 1)]}, "leg_id_taken", {"leg": 0}),
        ({"legs": [Transfer("x", "bank", "shop", 1)]}, "leg_id_taken", {"leg": 0}),
        ({"legs": [Transfer("", "bank", "shop", 1, flags=F.LINKED)]}, "legs_invalid", {"leg": 0}),
        ({"legs": [Transfer("", "bank", "shop", 1)] * 257}, "legs_invalid", {}),
        ({"legs": [], "reverses": "paid"}, "reversed_transaction_not_found", {}),
        ({"conditions": [Condition("fx", None, 0), Condition("ann", -99)]}, "condition_not_met", {"condition": 1}),
        ({"conditions": [Condition("nobody", 0)]}, "condition_account_not_found", {"condition": 0}),
        ({"conditions": [Condition("ann")]}, "condition_invalid", {"condition": 0}),
    ],
)
def test_a_refused_transaction_moves_nothing_and_keeps_its_reason(changes: dict, reason: str, place: dict) -> None:
    bank = SealingLedger()
    bank.pay(Transfer("paid", "bank", "shop", 1))
    before, receipt = bank.state.trial_balance(), Receipt(reason=CreateTransferResult[reason.upper()], **place)

    assert bank.transact(replace(EXCHANGE, **changes)) == (reason, receipt)

    # Not even a sound one succeeds under that id.
    assert bank.transact(EXCHANGE) == ("id_already_failed", receipt)
    assert bank.state.trial_balance() == before


def test_no_id_of_a_transfer_leg_or_transaction_is_taken_for_another() -> None:
    bank, leg = SealingLedger(), Transfer("", "bank", "shop", 5)
    bank.pay(replace(leg, id="paid"))
    bank.transact(Transaction("t", [leg]))

    assert bank.pay(replace(leg, id="t"), replace(leg, id="t/0")) == ["exists_with_different_flags"] * 2
    assert bank.pay(of("back", "t", F.REVERSAL)) == ["reversed_transfer_not_found"]
    assert [bank.transact(Transaction(id_, [leg]))[0] for id_ in ("paid", "t/0")] == ["id_belongs_to_a_transfer"] * 2
    for other in ([leg, leg], [replace(leg, amount=6)], [replace(leg, id="paid")]):
        assert bank.transact(Transaction("t", other))[0] == "exists_with_different_legs"
    assert bank.transact(Transaction("t", [leg], [Condition("shop", 0)]))[0] == "exists_with_different_conditions"
    assert bank.state.lookup_account("shop").balance == 10


def test_a_reversal_undoes_what_is_left_of_the_legs_once() -> None:
    bank = SealingLedger()
    bank.pay(Transfer("card", "bank", "shop", 40, flags=F.PENDING))
    holds = [
        Transfer(id_, "bank", "shop", 9, flags=F.PENDING, timeout_s=s) for id_, s in (("a", 0), ("b", 1), ("c", 0))
    ]
    legs = [of("", "card", F.VOID_PENDING), *holds, of("", "c", F.POST_PENDING, 4), Transfer("", "shop", "ann", 3)]
    bank.transact(Transaction("t", legs))
    bank.send()

    name, receipt = bank.transact(Transaction("back", reverses="t"))

    moved = [(leg.debit_account, leg.amount) for leg in receipt.legs]
    assert (name, moved) == ("created", [("ann", 3), ("shop", 4), ("bank", 9)])
    assert {(one.balance, one.debits_pending) for one in receipt.balances} == {(0, 0)}
    assert bank.transact(Transaction("back", reverses="t")) == ("exists", receipt)
    assert bank.transact(Transaction("again", reverses="t"))[0] == "exceeds_reversible_amount"


def test_the_switch_notes_what_is_in_force_and_only_then_changes_the_snapshot() -> None:
    bank = SealingLedger(version=3)
    bank.send(Operate(OperatorAction.FREEZE, "fx"), Operate(OperatorAction.SET_OVERDRAFT_LIMIT, "ann", 7))
    assert bank.pay(Transfer("early", "bank", "shop", 1, flags=F.PENDING | F.MAKER_ONLY)) == ["reserved_flag"]
    assert (read_ledger_snapshot([bank.snapshot()])[0].version, bank.ledger.version_min) == (3, 1)

    bank.version = 4
    bank.send()
    bank.restore(bank.snapshot())

    notes = [(row.code, ACCOUNTS[row.debit].id, note_details(row).overdraft_limit) for row in bank.sealed.movements]
    assert notes == [(NoteKind.FREEZE, "fx", 0), (NoteKind.OVERDRAFT_LIMIT, "ann", 7)]
    assert (read_ledger_snapshot([bank.snapshot()])[0].version, bank.ledger.version_min) == (5, 4)


def test_outcomes_of_holds_and_reversed_amounts_leave_memory_and_still_count() -> None:
    def trade(n: int) -> None:
        holds = (Transfer(f"{id_}{n}", "bank", "shop", 10, flags=F.PENDING, timeout_s=s) for id_, s in kinds.items())
        assert set(bank.pay(*holds)) == {"created"}
        assert set(bank.pay(of(f"post{n}", f"p{n}", F.POST_PENDING), of(f"void{n}", f"v{n}", F.VOID_PENDING))) == {
            "created"
        }
        assert bank.pay(of(f"back{n}", f"post{n}", F.REVERSAL, 6)) == ["created"]

    bank, kinds = SealingLedger(version=3), {"p": 0, "v": 0, "e": 2}
    bank.pay(Transfer("open", "bank", "shop", 1, flags=F.PENDING))
    sizes = []
    for n in range(60):
        bank.version = 3 if n < 10 else 4
        trade(n)
        tables = bank.ledger._tables
        sizes.append(len(tables.holds.statuses) + len(list(tables.transfers.reversed_amounts)) + len(bank.snapshot()))
    bank.restore(bank.snapshot())

    # Only numbers get longer.
    assert sizes[-1] - sizes[20] < 40 < sizes[9] - sizes[0]
    for n in (0, 9, 30, 59):
        found = bank.ledger.lookup_transfers([f"{id_}{n}" for id_ in kinds])
        assert [hold.pending_status for hold in found] == ["posted", "voided", "expired"]
        assert bank.pay(*(of(f"late-{id_}{n}", f"{id_}{n}", F.POST_PENDING) for id_ in kinds)) == [
            "pending_transfer_already_posted",
            "pending_transfer_already_voided",
            "pending_transfer_expired",
        ]
        rest = (of(f"rest{n}-{amount}", f"post{n}", F.REVERSAL, amount) for amount in (5, 4, 1))
        assert bank.pay(*rest) == ["exceeds_reversible_amount", "created", "exceeds_reversible_amount"]
    assert bank.pay(of("at-last", "open", F.POST_PENDING)) == ["created"]


def test_a_segment_with_much_metadata_ends_early() -> None:
    real = Real(WindowSizes(2, 100))
    real.apply(Command(1, [CreateAccounts(ACCOUNTS)]))
    heavy = {str(key): "é" * 250 for key in range(16)}

    for n in range(8):
        real.apply(Command(real.time + 1, [CreateTransfers([Transfer(f"t{n}", "bank", "shop", 1, metadata=heavy)])]))

    assert [(segment.first, segment.last) for segment in real.ledger.segments()] == [(0, 4), (4, 8)]


def test_a_limited_caller_cannot_confirm_a_reversal_between_other_accounts() -> None:
    bank = SealingLedger()
    bank.send(AuditEvent("admin", "add_access", Access("other", "payer", b"hash", "other:")))
    refund = Transaction("refund", metadata={"why": "fraud"}, reverses="x")
    assert [bank.transact(event)[0] for event in (EXCHANGE, refund, refund)] == ["created", "created", "exists"]

    guesses = [refund, replace(refund, metadata={"why": "late"}), replace(refund, reverses="y")]

    assert bank.send(CreateTransactions(guesses, "other")) == ["exists_with_different_legs"] * 3


def test_a_retry_that_lacks_the_last_leg_is_another_transaction() -> None:
    bank = SealingLedger()
    bank.transact(EXCHANGE)

    shorter = replace(EXCHANGE, legs=EXCHANGE.legs[:1])

    assert bank.send(CreateTransactions([shorter], "till")) == ["exists_with_different_legs"]


@table(
    "shared, own, result",
    {
        "the same metadata": ({"order": "7"}, {"part": "fee"}, "exists"),
        "none": (None, None, "exists"),
        "only that of the transaction": ({"order": "7"}, None, "exists"),
        "only that of the leg": (None, {"part": "fee"}, "exists"),
        "another value for the transaction": ({"order": "8"}, {"part": "fee"}, "exists_with_different_metadata"),
        "another value for the leg": ({"order": "7"}, {"part": "tax"}, "exists_with_different_metadata"),
    },
)
def test_a_retry_is_compared_only_by_the_metadata_that_it_sends(
    shared: dict | None, own: dict | None, result: str
) -> None:
    bank = SealingLedger()
    leg = Transfer("", "bank", "shop", 5, metadata={"part": "fee"})
    bank.transact(Transaction("t", [leg], metadata={"order": "7"}))

    retry = Transaction("t", [replace(leg, metadata=own)], metadata=shared)

    assert bank.send(CreateTransactions([retry], "till")) == [result]


@pytest.mark.parametrize(
    ("prefix", "legs", "accounts"),
    [("", ["x/0", "x/1"], ["ann", "bank", "fx", "ann:usd"]), ("fx", ["x/1"], ["fx"]), ("shop", None, None)],
)
def test_a_limited_caller_reads_only_its_part_of_a_transaction_and_its_receipt(
    prefix: str, legs: list[str] | None, accounts: list[str] | None
) -> None:
    bank = SealingLedger()
    bank.transact(EXCHANGE)

    (record,) = run_slices(bank.ledger.queries.lookup_transactions(["x"], prefix))
    receipts = run_slices(bank.ledger.queries.receipts(["x", "x/0"], prefix))

    if legs is None:
        assert (record, receipts) == (None, {})
    else:
        assert list(receipts) == ["x"]
        assert [leg.id for leg in record.legs] == [leg.id for leg in receipts["x"].legs] == legs
        assert list(record.balances) == [one.account_id for one in receipts["x"].balances] == accounts


def test_the_switch_notes_no_limit_that_is_back_at_its_first_value() -> None:
    bank = SealingLedger(version=3)
    bank.send(*(Operate(OperatorAction.SET_OVERDRAFT_LIMIT, "ann", limit) for limit in (7, 100)))

    bank.version = 4
    bank.send()

    assert bank.ledger.tables.transfers.notes == 0


def test_an_upgrade_past_version_4_withholds_the_new_rights_only_from_limited_payers() -> None:
    bank = SealingLedger(version=3)
    entries = [Access("shop", "payer", b"1", "shop"), Access("till", "payer", b"2"), Access("eye", "reader", b"3", "a")]
    bank.send(*(AuditEvent("admin", "add access", entry) for entry in entries))

    bank.version = 5
    bank.send()

    assert [entry.role for entry in bank.ledger.access.values()] == ["payer -capture -metadata", "payer", "reader"]


def test_a_hold_for_its_maker_only_can_be_voided_by_others_once_the_maker_is_revoked() -> None:
    bank = SealingLedger()
    bank.send(AuditEvent("admin", "add access", Access("maker", "payer", b"hash")))
    bank.send(CreateTransfers([Transfer("h", "bank", "shop", 5, flags=F.PENDING | F.MAKER_ONLY)], "maker"))
    assert bank.pay(of("early", "h", F.VOID_PENDING)) == ["target_not_permitted"]

    bank.send(AuditEvent("admin", "remove access", Access("maker", "")))

    assert bank.pay(of("post", "h", F.POST_PENDING), of("void", "h", F.VOID_PENDING)) == [
        "target_not_permitted",
        "created",
    ]


def test_a_transaction_that_was_read_ahead_is_reversed_without_being_found_again() -> None:
    bank = SealingLedger()
    bank.transact(EXCHANGE)
    bank.pay(Transfer("later", "bank", "shop", 1))
    command = Command(bank.time + 1, [CreateTransactions([Transaction("undo", reverses="x")], "till")])
    run_slices(bank.ledger.read_ahead(command))
    del bank.sealed.by_id["x"]

    assert bank.apply(command)[0][1] == ["created"]
    assert [(leg.debit_account, leg.amount) for leg in bank.receipts[0].legs] == [("ann:usd", 108), ("bank", 100)]


def test_a_reversal_does_not_reuse_the_id_of_a_transfer_that_has_left_memory() -> None:
    """The legs of the reversal `undo` would get the ids `undo/0` and `undo/1`."""
    bank = SealingLedger()
    bank.transact(EXCHANGE)
    bank.pay(Transfer("undo/1", "bank", "shop", 1))
    bank.pay(Transfer("later", "bank", "shop", 1))

    result, _ = bank.transact(Transaction("undo", reverses="x"))

    assert result == "leg_id_taken"
