"""The machine: what apply makes of a command, and how its state travels."""

import pytest

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.replica.state_machine import LedgerStateMachine
from raftpay.errors import CorruptionError, FormatVersionError
from raftpay.model import (
    Account,
    CreateAccountResult,
    CreateTransferResult,
    Operate,
    OperatorAction,
    OperatorResult,
    Results,
    Transfer,
)
from raftpay.server.writes.requests import (
    build_command,
    check_create_accounts,
    check_create_transfers,
    check_single_request,
)
from tests.core.replica.data_directory import packed

ACCOUNTS = [Account("alice", "EUR"), Account("bob", "EUR")]
PAYMENT = Transfer("t1", "alice", "bob", 100)


def test_apply_gives_the_results_of_each_request_in_order() -> None:
    machine = LedgerStateMachine(Ledger())
    payload = build_command(
        1000,
        [
            check_create_accounts(packed(ACCOUNTS)),
            check_create_transfers(packed([PAYMENT, PAYMENT, Transfer("t2", "alice", "carol", 1)])),
            check_single_request(Operate(OperatorAction.FREEZE, "bob")),
        ],
    )

    results = machine.apply(1, payload)

    assert results == [
        Results(1000, [CreateAccountResult.CREATED, CreateAccountResult.CREATED]),
        Results(
            1002,
            [
                CreateTransferResult.CREATED,
                CreateTransferResult.EXISTS,
                CreateTransferResult.CREDIT_ACCOUNT_NOT_FOUND,
            ],
        ),
        Results(1005, [OperatorResult.DONE]),
    ]


@pytest.mark.parametrize("is_prepared", [False, True])
@pytest.mark.parametrize("proposed_amount", [100, 101], ids=["committed", "replaced by another leader"])
def test_the_committed_entry_is_applied_whatever_was_decoded_ahead(proposed_amount: int, is_prepared: bool) -> None:
    def paying(amount: int) -> bytes:
        return build_command(20, [check_create_transfers(packed([Transfer("t1", "alice", "bob", amount)]))])

    machine = LedgerStateMachine(ledger := Ledger())
    machine.apply(1, build_command(10, [check_create_accounts(packed(ACCOUNTS))]))

    machine.decode_ahead(paying(proposed_amount))
    while is_prepared and not machine.prepare(2, paying(100)):
        continue
    machine.apply(2, paying(100))

    assert [record.amount for record in ledger.lookup_transfers(["t1"])] == [100]


@pytest.mark.parametrize(
    ("payload", "error"), [(b"\x09\x92\x01\x90", FormatVersionError), (b"\x06\xc1", CorruptionError)]
)
def test_a_bad_command_that_was_decoded_ahead_fails_only_when_it_is_applied(payload: bytes, error: type) -> None:
    machine = LedgerStateMachine(Ledger())

    machine.decode_ahead(payload)

    with pytest.raises(error, match="log entry 7"):
        machine.apply(7, payload)


def test_apply_on_two_nodes_gives_equal_ledgers() -> None:
    ledgers = [Ledger(), Ledger()]
    payloads = [
        build_command(10, [check_create_accounts(packed(ACCOUNTS))]),
        build_command(20, [check_create_transfers(packed([PAYMENT]))]),
    ]

    for ledger in ledgers:
        machine = LedgerStateMachine(ledger)
        for index, payload in enumerate(payloads, start=1):
            machine.apply(index, payload)

    assert ledgers[0].state_digest() == ledgers[1].state_digest()
    assert ledgers[0].lookup_transfers(["t1"])[0] is not None


@pytest.mark.parametrize(
    ("payload", "found"),
    [(b"", "no version (it is empty)"), (b"\x09\x92\x01\x90", "version 9"), (b"\x00", "version 0")],
)
def test_a_command_of_an_unknown_version_names_the_entry_and_the_version(payload: bytes, found: str) -> None:
    machine = LedgerStateMachine(Ledger())

    with pytest.raises(FormatVersionError) as caught:
        machine.apply(8812, payload)

    assert str(caught.value) == (
        f"log entry 8812: the command has {found}, this release knows versions 1 to 8; "
        "the node stops rather than skip it. Run the release that wrote it on this node"
    )


@pytest.mark.parametrize("rest", [b"", b"\xc1", b"\x92\x01", b"\x92\x01\x91\x92\x09\x90", b"\x92\xa1x\x90"])
def test_a_command_that_cannot_be_decoded_names_the_entry_and_stops(rest: bytes) -> None:
    ledger = Ledger()
    before = ledger.state_digest()

    with pytest.raises(CorruptionError, match=r"log entry 5: the command of version 1 \(\d+ bytes\) cannot be decoded"):
        LedgerStateMachine(ledger).apply(5, b"\x01" + rest)

    assert ledger.state_digest() == before


def test_a_snapshot_carries_the_state_to_another_machine() -> None:
    ledger, other = Ledger(), Ledger()
    machine = LedgerStateMachine(ledger)
    machine.apply(2, build_command(5, [check_create_accounts(packed([Account("a", "EUR"), Account("b", "EUR")]))]))

    LedgerStateMachine(other).load(machine.snapshot().chunks())()

    assert other.state_digest() == ledger.state_digest()


def test_a_snapshot_that_is_damaged_or_of_another_release_is_refused_and_changes_nothing() -> None:
    ledger = Ledger()
    machine = LedgerStateMachine(ledger)
    machine.apply(2, build_command(5, [check_create_accounts(packed([Account("a", "EUR")]))]))
    digest, whole = ledger.state_digest(), b"".join(machine.snapshot().chunks())
    newer = whole[:5] + b"\x0a" + whole[6:]

    with pytest.raises(CorruptionError, match="is truncated"):
        machine.load([whole[:-1]])()
    with pytest.raises(CorruptionError, match="snapshot"):
        machine.load([whole[:4] + b"\xc1" * (len(whole) - 4)])()
    with pytest.raises(FormatVersionError, match="version 10, this release knows 2 to 9"):
        machine.load([newer])()

    assert ledger.state_digest() == digest
