"""What a snapshot of the ledger holds, and how an invalid one is refused. The model's tests restore at random."""

import zlib
from array import array
from collections.abc import Callable
from random import Random

import pytest
from msgspec import structs

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.row import RowBlock, joined_texts
from raftpay.core.ledger.snapshot.digest import HasherState
from raftpay.core.ledger.snapshot.messages import PART_ROWS, LedgerSnapshotVersionError
from raftpay.core.ledger.snapshot.writer import LedgerSnapshot
from raftpay.core.ledger.tables.holds import RetainedPart
from raftpay.model.types import (
    BATCH_ITEMS_MAX,
    Account,
    AccountFlag,
    Command,
    CreateAccounts,
    CreateTransfers,
    Operate,
    OperatorAction,
    Transfer,
    TransferFlag,
)
from tests.core.ledger import recording

ACCOUNTS = PART_ROWS + 10


def with_head(snapshot: LedgerSnapshot, **fields: object) -> None:
    snapshot._head = structs.replace(snapshot._head, **fields)


def holds_of(block: RowBlock) -> RetainedPart:
    """What would be left of the block if it were dropped."""
    return RetainedPart(array("q", range(block.first, block.end)), block).only(
        [int(flags == 2) for flags in block.flags]
    )


def a_ledger() -> Ledger:
    """More accounts and transfers than fit in one block, with holds and refused ids among them."""
    ledger, dice = Ledger(), Random(7)
    ledger.apply(Command(1, [CreateAccounts([Account(f"a{number}", "EUR") for number in range(ACCOUNTS)])]))
    transfers = [
        Transfer(f"t{number}", f"a{dice.randrange(ACCOUNTS - 1)}", f"a{ACCOUNTS - 1}", dice.randrange(1000))
        for number in range(2 * PART_ROWS + 3)
    ]
    ledger.apply(Command(10**9, [CreateTransfers(transfers)]))
    pending = int(TransferFlag.PENDING)
    others = [
        Transfer("p0", "a1", "a2", 50, flags=pending, timeout_s=5),
        Transfer("p1", "a1", "a2", 60, flags=pending),
        Transfer("", "a1", "a2", 60),
        Transfer("lost", "a1", "nobody", 60),
    ]
    ledger.apply(Command(2 * 10**9, [CreateTransfers(others)]))
    return ledger


def test_a_restored_ledger_has_digest_time_and_expiries_of_the_original() -> None:
    ledger, restored = a_ledger(), Ledger()

    restored.load(ledger.snapshot().chunks())()

    assert restored.state_digest() == ledger.state_digest()
    assert restored.time == ledger.time
    assert restored.next_expiry == ledger.next_expiry is not None
    assert restored.open_hold_count == 2


def test_an_image_is_the_same_bytes_however_late_it_is_written() -> None:
    ledger = a_ledger()
    snapshot = ledger.snapshot()
    at_once = b"".join(snapshot.chunks())

    void = Transfer("v", "", "", None, flags=int(TransferFlag.VOID_PENDING), target_id="p1")
    ledger.apply(Command(ledger.time + 1, [CreateTransfers([void]), CreateAccounts([Account("new", "USD")])]))

    assert b"".join(snapshot.chunks()) == at_once


def test_a_cut_image_is_refused_and_the_ledger_stays_what_it_was() -> None:
    chunks, ledger = list(a_ledger().snapshot().chunks()), a_ledger()
    digest = ledger.state_digest()
    whole = b"".join(chunks)

    for cut in ([], chunks[:1], chunks[:-1], [whole[:-1]], [whole[:3]], [whole, b"x"], [*chunks, chunks[-1]]):
        with pytest.raises(ValueError, match="snapshot"):
            ledger.load(cut)()

    assert ledger.state_digest() == digest


def test_balances_that_do_not_follow_from_the_transfers_are_refused() -> None:
    ledger = a_ledger()
    ledger._tables.accounts.debits_posted[5] += 1
    snapshot = ledger.snapshot()

    with pytest.raises(ValueError, match="do not follow"):
        Ledger().load(snapshot.chunks())()


@pytest.mark.medium
@pytest.mark.parametrize(
    ("contradict", "complaint"),
    [
        (lambda snapshot: with_head(snapshot, fold=HasherState(folded=ACCOUNTS + 1)), "its digest covers"),
        (lambda snapshot: with_head(snapshot, holds=7), "its head says"),
        (lambda snapshot: with_head(snapshot, accounts=ACCOUNTS + 1), f"its head says {ACCOUNTS + 1}"),
        (lambda snapshot: with_head(snapshot, boundaries=[]), "first segment"),
        (
            lambda snapshot: with_head(snapshot, boundaries=[structs.replace(snapshot._head.boundaries[0], row=1)]),
            "at row 1, is not at the start",
        ),
        (
            lambda snapshot: snapshot._blocks.pop(0),
            "starts at row|are not those that are open|its head says|is not at the start",
        ),
        (lambda snapshot: snapshot._blocks.clear(), "no block"),
        (lambda snapshot: snapshot._holds.statuses.__setitem__(0, 9), "unknown status"),
        (lambda snapshot: snapshot._retained.append(holds_of(snapshot._blocks[-1])), "are not those that are open"),
        (lambda snapshot: snapshot._blocks[-1].links.__setitem__(-2, 77), "has the hold number of another row"),
        (lambda snapshot: snapshot._blocks[-1].debits.__setitem__(0, ACCOUNTS), "names an account"),
        (
            lambda snapshot: setattr(snapshot._blocks[-1], "ids", joined_texts([["t0"], snapshot._blocks[-1].ids[1:]])),
            "the same transfer id twice",
        ),
        (
            lambda snapshot: snapshot._blocks[0].amounts.__setitem__(slice(0, 2), array("q", [2**63 - 1] * 2)),
            "exceeds what an account",
        ),
    ],
)
def test_parts_that_contradict_each_other_are_refused_and_change_nothing(
    contradict: Callable[[LedgerSnapshot], object], complaint: str
) -> None:
    source, ledger = a_ledger(), Ledger()
    snapshot = source.snapshot()
    contradict(snapshot)

    with pytest.raises(ValueError, match=complaint):
        ledger.load(snapshot.chunks())()

    assert ledger.state_digest() == Ledger().state_digest()
    assert ledger.time == 0


def test_many_reversals_and_changed_limits_are_carried_in_blocks() -> None:
    ledger = Ledger()
    flags = int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
    ledger.apply(
        Command(1, [CreateAccounts([Account("in", "EUR"), Account("out", "EUR"), Account("l", "EUR", flags=flags)])])
    )
    count, reversal = PART_ROWS + 5, int(TransferFlag.REVERSAL)
    for first in range(0, count, BATCH_ITEMS_MAX):
        numbers = range(first, min(count, first + BATCH_ITEMS_MAX))
        ledger.apply(Command(ledger.time + 1, [CreateTransfers([Transfer(f"t{n}", "in", "out", 9) for n in numbers])]))
        back = [Transfer(f"r{n}", "", "", 4, flags=reversal, target_id=f"t{n}") for n in numbers]
        ledger.apply(Command(ledger.time + 1, [CreateTransfers(back)]))
    ledger.apply(Command(ledger.time + 1, [Operate(OperatorAction.SET_OVERDRAFT_LIMIT, "l", 70)]))
    restored = Ledger()

    restored.load(ledger.snapshot().chunks())()

    assert restored.state_digest() == ledger.state_digest()
    again = Command(ledger.time + 1, [CreateTransfers([Transfer("x", "", "", 6, flags=reversal, target_id="t3")])])
    assert restored.apply(again) == ledger.apply(again)
    assert restored.lookup_accounts(["l"]) == ledger.lookup_accounts(["l"])


def test_a_state_that_is_loaded_takes_its_place_when_it_is_called() -> None:
    ledger, other = a_ledger(), Ledger()
    digest, empty = ledger.state_digest(), other.state_digest()

    become = other.load(ledger.snapshot().chunks())

    assert other.state_digest() == empty
    other.apply(Command(other.time + 1, [CreateAccounts([Account("meanwhile", "EUR")])]))
    become()
    assert other.state_digest() == digest


def test_images_one_after_the_other_and_at_once_hold_their_own_moments() -> None:
    ledger = a_ledger()
    expected = []
    snapshots = []
    for step in range(4):
        if step != 2:
            snapshots.append(ledger.snapshot())
        else:
            snapshots.pop().release()
            expected.pop()
            snapshots.append(ledger.snapshot())
        expected.append(ledger.state_digest())
        ledger.apply(Command(ledger.time + 1, [CreateTransfers([Transfer(f"more{step}", "a3", "a4", 9)])]))
        ledger.apply(Command(ledger.time + 1, [CreateAccounts([Account(f"later{step}", "EUR")])]))

    for snapshot, digest in zip(snapshots, expected, strict=True):
        restored = Ledger()
        restored.load(snapshot.chunks())()
        assert restored.state_digest() == digest


def test_an_image_of_another_version_is_named() -> None:
    chunks = list(a_ledger().snapshot().chunks())
    head = bytearray(chunks[0])
    head[5] = 1

    with pytest.raises(LedgerSnapshotVersionError, match="version 1, this release knows 2 to 9"):
        Ledger().load([bytes(head), *chunks[1:]])()


def test_an_image_of_version_2_is_read() -> None:
    last = recording.read(1)[0][-1]
    ledger = recording.new_ledger()

    ledger.load([zlib.decompress((recording.FOLDER / "image_2.bin").read_bytes())])()

    assert bytes.fromhex(ledger.state_digest())[:8] == last.digest
