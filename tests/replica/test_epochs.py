"""Epochs in the replicated state: a closed ledger, turns from one epoch to the next, and their record in snapshots."""

from msgspec.structs import replace

from raftpay.ledger import Account, Ledger
from raftpay.replica.epochs import Epoch, EpochChange, encode_epoch_change
from raftpay.replica.state_machine import LedgerStateMachine
from raftpay.server.writes.requests import build_command, check_create_accounts
from tests.replica.data_directory import packed

CLOSED = Epoch().restored(7, lineage=8, index=30, time=4)


def opening(time: int, account: str) -> bytes:
    return build_command(time, [check_create_accounts(packed([Account(account, "EUR")]))])


def test_a_command_has_no_effect_in_a_closed_ledger() -> None:
    machine = LedgerStateMachine(ledger := Ledger())
    machine.epoch = CLOSED

    assert machine.prepare(2, opening(5, "a"))
    assert machine.apply(2, opening(5, "a")) == []
    assert (ledger.time, ledger.account_count) == (0, 0)


def test_an_epoch_follows_only_the_one_that_its_entry_names() -> None:
    machine = LedgerStateMachine(ledger := Ledger())
    machine.epoch = CLOSED
    opened = replace(CLOSED, is_open=True)

    of_another = machine.apply(2, encode_epoch_change(EpochChange(Epoch(), Epoch(5), opening(5, "a"))))
    first = machine.apply(3, encode_epoch_change(EpochChange(CLOSED, opened, opening(5, "b"))))
    again = machine.apply(4, encode_epoch_change(EpochChange(CLOSED, opened, opening(6, "c"))))

    assert (of_another, len(first), again) == ([], 1, [])
    assert (machine.epoch, ledger.account_count) == (opened, 1)


def test_a_client_learns_the_earliest_loss_since_it_began() -> None:
    first = Epoch().restored(7, lineage=8, index=30, time=4)
    switched = first.restored(8, lineage=8, index=40, time=6)
    last = switched.restored(9, lineage=10, index=50, time=7)

    assert [last.lost_since(lineage) for lineage in (0, 8, 11)] == [4, 7, None]


def test_a_snapshot_has_the_epoch_whatever_its_chunks() -> None:
    machine = LedgerStateMachine(ledger := Ledger())
    machine.apply(2, opening(5, "a"))
    machine.epoch = CLOSED
    whole = b"".join(machine.snapshot().chunks())

    for size in (1, 7, len(whole)):
        other = LedgerStateMachine(restored := Ledger())
        other.load(whole[start : start + size] for start in range(0, len(whole), size))()
        assert (other.epoch, restored.state_digest()) == (CLOSED, ledger.state_digest())
