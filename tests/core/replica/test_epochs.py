"""Epochs in the replicated state: a closed ledger, turns from one epoch to the next, and their record in snapshots."""

import pytest
from msgspec.structs import replace

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.raft.log import REGULAR
from raftpay.core.replica.epochs import Epoch, EpochChange, advance, encode_epoch_change, encode_followed, is_known
from raftpay.core.replica.state_machine import LedgerStateMachine
from raftpay.errors import CorruptionError
from raftpay.model import Account, Loss
from raftpay.model.change_feed import LedgerPosition, Lineages
from raftpay.server.writes.requests import build_command, check_create_accounts
from tests.core.replica.data_directory import packed
from tests.harness.tables import table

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


@table(
    "epoch, index, is_applied",
    {
        "the next one": (CLOSED, 31, True),
        "one that an earlier leader has copied": (CLOSED, 30, False),
        "one after a gap": (CLOSED, 32, False),
        "after the promotion": (replace(CLOSED, is_open=True), 31, False),
        "after it was replaced in turn": (replace(CLOSED, successor=9), 31, False),
        "in a ledger that began empty": (replace(CLOSED, origin=None), 31, False),
    },
)
def test_a_standby_applies_each_entry_of_its_primary_once_and_in_order(epoch, index, is_applied):
    command = opening(5, "a")

    after = advance(epoch, encode_followed(index, REGULAR + command))

    assert after == ((replace(epoch, index=index), command) if is_applied else (epoch, None))


def test_a_standby_ignores_what_follows_the_closing_entry_as_its_primary_does():
    replaced = Epoch(is_open=False, successor=8)
    closing = encode_epoch_change(EpochChange(Epoch(), replaced, build_command(5, [])))

    epoch, _ = advance(CLOSED, encode_followed(31, REGULAR + closing))

    assert is_known(closing, 1)
    assert epoch.origin == replaced
    assert advance(epoch, encode_followed(32, REGULAR + opening(6, "a"))) == (replace(epoch, index=32), None)


@pytest.mark.parametrize(("was_copy", "is_copy"), [(False, False), (False, True), (True, False)])
def test_whatever_is_restored_from_a_test_copy_is_one_too(was_copy, is_copy):
    fork = Ledger().changes.start

    epoch = Epoch(is_copy=was_copy).restored(7, lineage=8, index=30, time=4, is_copy=is_copy, fork=fork)

    assert (epoch.number, epoch.is_copy) == (2, was_copy or is_copy)
    assert epoch.fork == (None if epoch.is_copy else fork)


@table(
    "lineage, fork, expected",
    {
        "a switchover": (0, None, Lineages("7")),
        "a loss": (8, LedgerPosition(5, 2), Lineages("7", (Loss("7-5-2", 7, 4, "8"),))),
        "a loss at an unknown position": (8, None, Lineages("8")),
    },
)
def test_which_cursors_of_the_old_cluster_stay_valid(lineage, fork, expected):
    assert Epoch().restored(7, lineage=lineage, index=30, time=4, fork=fork).lineages(8) == expected


def test_a_standby_knows_the_commands_up_to_its_own_version():
    assert [is_known(bytes([version]), 7) for version in (6, 7, 8)] == [True, True, False]
    assert [is_known(bytes([version]), 4) for version in (7, 8)] == [True, False], "every peer has version 7"


def test_a_change_of_epoch_that_cannot_be_decoded_is_not_skipped():
    with pytest.raises(CorruptionError, match="cannot be decoded"):
        advance(Epoch(), encode_epoch_change(EpochChange(Epoch(), CLOSED, b""))[:-1])
