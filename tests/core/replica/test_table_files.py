"""A ledger whose accounts and holds are in table files behaves like one without, and its snapshots write little."""

import os
import random
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import pytest
from msgspec import structs

from raftpay.core.ledger.slices import DiskJob, run_slices
from raftpay.core.ledger.snapshot.messages import read_ledger_snapshot
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.replica.stored import ReplicaOptions, StoredReplica
from raftpay.core.storage.atomic_files import run_steps
from raftpay.core.storage.disk import RealDisk
from raftpay.core.storage.snapshots import SnapshotInfo, StateFile
from raftpay.errors import CorruptionError, DamagedFileError
from raftpay.model import Account, CreateAccountResult, Transfer, TransferFlag
from raftpay.model.records import AccountsQuery
from raftpay.model.types import (
    AuditEvent,
    Command,
    CreateAccounts,
    CreateTransfers,
    FreezeAccount,
    Operate,
    OperatorAction,
    Request,
    UpdateAccount,
)
from tests.core.replica.table_node import JOURNAL, SIZES, Node, account, name_of, payments, void


def random_command(node: Node, dice: random.Random) -> None:
    count, holds = node.plain.account_count, node.plain.due(2**62)
    some = dice.randrange(count)
    requests: list[Request] = [
        payments(dice, count, dice.choice([1, 3, 20])),
        payments(dice, count, dice.choice([1, 12]), int(TransferFlag.PENDING)),
        void(dice.sample(holds, min(len(holds), dice.choice([1, 9])))),
        CreateAccounts([account(number) for number in range(count - 1, count + dice.choice([0, 2, 7]))]),
        CreateAccounts([structs.replace(account(some), reference="another"), account(some)]),
        UpdateAccount(name_of(some), {"n": dice.choice([None, "1", "2"])}),
        Operate(dice.choice([OperatorAction.FREEZE, OperatorAction.UNFREEZE]), name_of(some)),
        Operate(OperatorAction.SET_OVERDRAFT_LIMIT, name_of(some), dice.randrange(3)),
    ]
    node.apply(dice.choice(requests))


def files_of(info: SnapshotInfo, kind: str = "") -> list[StateFile]:
    return [file for file in info.header.table_files if file.name.endswith(kind)]


def size_of(files: Sequence[StateFile] | set[StateFile]) -> int:
    return sum(file.size_bytes for file in files)


def version_of(node: Node, info: SnapshotInfo) -> int:
    return read_ledger_snapshot(node.replica.snapshots.chunks(info))[0].version


@pytest.mark.parametrize("seed", range(12))
def test_every_snapshot_loads_as_the_ledger_was_whatever_happened_while_it_was_written(seed: int) -> None:
    dice = random.Random(seed)
    node, kinds = Node(structs.replace(SIZES, group_accounts=dice.choice([20, 32, 7]))), set[str]()
    node.open_accounts(70)
    node.apply(payments(dice, 70, 30, int(TransferFlag.PENDING)))
    for _ in range(25):
        for _ in range(dice.choice([1, 2, 12])):
            random_command(node, dice)
        digest, restarts = node.plain.state_digest(), dice.random() < 0.2
        info = node.snapshot(lambda: restarts or dice.random() > 0.05 or random_command(node, dice))  # noqa: B023
        kinds.update(file.name.rpartition(".")[2] for file in files_of(info))
        loaded = node._open()
        assert loaded.ledger.state_digest() == digest
        loaded.close()
        if restarts:
            node.restart()
        node.check_same()
    assert kinds == {"accounts", "details", "balances", "changes", "holds"}


@pytest.mark.parametrize(("version", "after_plain", "after_details"), [(7, 7, 8), (8, 9, 9)])
def test_a_freeze_raises_the_version_as_needed_and_survives_in_an_account_that_is_in_a_file(
    version: int, after_plain: int, after_details: int
) -> None:
    node = Node(version=version)
    node.open_accounts(50)
    node.apply(Operate(OperatorAction.FREEZE, name_of(1)))
    assert version_of(node, node.snapshot()) == after_plain

    node.apply(*(AuditEvent("eve", "freeze it", FreezeAccount(name_of(n), "credits", "réf")) for n in (2, 3, 49)))
    node.apply(Operate(OperatorAction.UNFREEZE, name_of(3)))
    assert version_of(node, node.snapshot()) == after_details
    node.restart()

    node.check_same()
    (frozen,) = node.replica.ledger.lookup_accounts([name_of(2)])
    assert (frozen.freeze_only, frozen.freeze_reason) == ("credits", "réf")


def test_a_small_ledger_and_a_pinned_one_have_no_files_and_keep_their_format() -> None:
    small, pinned = Node(), Node(version=5)
    small.open_accounts(19)
    pinned.open_accounts(50)

    for node in (small, pinned):
        assert not node.replica.ledger.has_accounts_to_store()
        assert version_of(node, node.snapshot()) == 5
        assert "tables" not in node.disk.list()

    pinned.restart()
    pinned.version = 6
    pinned.apply()
    assert pinned.replica.ledger.has_accounts_to_store()
    assert version_of(pinned, pinned.snapshot()) == 7
    assert (pinned.replica.ledger.has_accounts_to_store(), pinned.replica.ledger.version_min) == (False, 6)
    pinned.restart()
    pinned.check_same()


def test_the_permanent_files_are_the_same_on_every_node_and_with_or_without_a_compiler() -> None:
    often, once = Node(), Node()
    for _ in range(5):
        often.open_accounts(9)
        once.open_accounts(9)
        info = often.snapshot()

    permanent = [*files_of(info, "accounts"), *files_of(info, "details")]

    assert set(permanent) <= set(files_of(once.snapshot()))
    # Later releases must write the same bytes too, or nodes could not repair each other's files.
    assert " ".join(file.digest.hex()[:8] for file in permanent) == "75c0ccf5 d5a9e7fd 8e89b351 1c0efbf4"


def steady_snapshots(node: Node, accounts: int, rounds: int) -> Iterator[tuple[SnapshotInfo, int]]:
    """Yield a snapshot after every 40 payments, and the size of the table files that it has added."""
    dice, known = random.Random(1), set(files_of(node.snapshot()))
    for _ in range(rounds):
        node.apply(payments(dice, accounts, 40))
        files = set(files_of(info := node.snapshot()))
        yield info, size_of(files - known)
        known = files


@pytest.mark.medium
def test_snapshots_write_and_carry_a_bounded_amount_for_each_change() -> None:
    node = Node(WindowSizes(16, 32, group_accounts=250))
    node.open_accounts(4000)

    found = list(steady_snapshots(node, 4000, 120))[20:]

    # Forty payments change 80 accounts. A base has 16 bytes for an account here, and a change about 30.
    assert max(added for _, added in found) < 6 * 80 * 30
    assert max(size_of(files_of(info, "changes")) / size_of(files_of(info, "balances")) for info, _ in found) < 0.7
    assert len(node.replica.snapshots.tables.names()) < 2 * len(files_of(found[-1][0]))
    node.restart()
    node.check_same()


def test_busy_accounts_and_restarts_do_not_pile_up_files_or_rewrite_idle_groups() -> None:
    node = Node(WindowSizes(16, 32, group_accounts=200))
    node.open_accounts(1000)
    node.apply(UpdateAccount(name_of(900), {"long": "x" * 400}))
    for number, (info, _) in enumerate(steady_snapshots(node, 4, 30)):
        if number == 5:
            idle = files_of(info, "balances")[-1]
        if number % 3 == 2:
            node.restart()

    assert len(files_of(info, "changes")) <= 2
    assert idle in files_of(info)


@pytest.mark.medium
def test_old_holds_are_written_once_and_again_when_half_have_ended() -> None:
    node, dice = Node(WindowSizes(100, 400, group_accounts=2000)), random.Random(0)
    node.open_accounts(2)
    for _ in range(30):
        node.apply(payments(dice, 2, 100, int(TransferFlag.PENDING)))
    first, holds = files_of(node.snapshot()), node.plain.due(2**62)

    node.apply(void(holds[:2500:3]))
    assert len(first) == 5
    assert set(first) <= set(files_of(node.snapshot()))
    node.restart()
    node.apply(void(holds[1:500:3]))
    assert set(first) - set(files_of(node.snapshot())) == {first[0]}
    node.restart()
    node.check_same()


def test_a_lookup_reads_one_block_and_a_prepared_command_reads_nothing() -> None:
    node = Node(WindowSizes(group_accounts=64))
    node.open_accounts(4096)
    node.snapshot()
    node.restart()
    ledger = node.replica.ledger
    command = Command(ledger.time + 1, [CreateAccounts([account(100)]), UpdateAccount(name_of(200), {"a": "b"})])

    jobs = [[type(step) for step in ledger.queries.account_details([name_of(n)])] for n in (1, 2, 50, 17)]
    run_slices(ledger.prepare(command))
    for name in node.replica.snapshots.tables.names():
        node.disk.fail_sectors(name, 0, node.disk.open(name).size())
    node.replica.archive.read_cache._pages.clear()

    assert jobs == [[DiskJob], [], [], [DiskJob]]
    assert ledger.apply(command)[0].results == [CreateAccountResult.EXISTS]


def test_damaged_details_give_an_error_and_never_a_wrong_answer() -> None:
    node = Node()
    node.open_accounts(45)
    first, _ = files_of(node.snapshot(), "details")
    node.disk.flip_bit(first.name, 10, 0)

    with pytest.raises(DamagedFileError, match=first.name):
        node.replica.ledger.lookup_accounts([name_of(1)])

    assert node.replica.ledger.lookup_accounts([name_of(17)]) == node.plain.lookup_accounts([name_of(17)])


@pytest.mark.parametrize("kind", ["accounts", "balances", "changes", "holds"])
def test_a_damaged_file_prevents_a_start_until_a_snapshot_has_replaced_it_from_memory(kind: str) -> None:
    node, dice = Node(), random.Random(0)
    node.open_accounts(45)
    for _ in range(9):
        node.apply(payments(dice, 45, 8, int(TransferFlag.PENDING)))
    node.snapshot()
    node.restart()
    node.apply(UpdateAccount(name_of(1), {"a": "b"}))
    node.snapshot()
    node.restart()
    newest = node.replica.snapshots.newest
    assert newest is not None
    name = files_of(newest, kind)[0].name
    node.disk.flip_bit(name, 5, 0)

    with pytest.raises(CorruptionError, match=name):
        node._open()
    node.replica.snapshots.tables.damaged.add(name)
    node.snapshot()

    node.restart()
    node.check_same()


def test_a_row_that_was_corrupted_in_memory_does_not_load() -> None:
    node = Node()
    node.open_accounts(40)
    node.apply(CreateTransfers([Transfer("t", name_of(1), name_of(2), 5)]))
    node.replica.ledger._tables.transfers.open.amounts[-1] = 7
    node.snapshot()

    with pytest.raises(CorruptionError, match="balances do not follow from the transfers"):
        node.restart()


def test_lookups_keep_only_as_many_files_open_as_the_node_can_spare(tmp_path: Path) -> None:
    """A node stops if it has no descriptor left for its next journal file (wire/limits.py)."""
    options = ReplicaOptions(JOURNAL, sizes=WindowSizes(group_accounts=2))
    with closing(StoredReplica.open(RealDisk(tmp_path), options)) as replica:
        accounts = [account(number) for number in range(40)]
        replica.ledger.apply(Command(1000, [CreateAccounts(accounts)]))
        run_steps(replica.machine.snapshot().write_tables())
        before = len(os.listdir("/dev/fd"))

        found = replica.ledger.lookup_accounts([one.id for one in accounts])

        assert [record and record.reference for record in found] == [one.reference for one in accounts]
        assert len(os.listdir("/dev/fd")) - before < 16


def test_many_details_in_files_are_read_in_slices_and_can_be_measured() -> None:
    node = Node()
    node.open_accounts(150)
    node.snapshot()
    node.restart()
    details, plain = (ledger.tables.accounts.details for ledger in (node.replica.ledger, node.plain))

    assert details.has_files
    assert None in list(details.read(range(150)))
    assert run_slices(details.read(range(150))) == run_slices(plain.read(range(150)))
    assert details.metadata_bytes(7, 145) == plain.metadata_bytes(7, 145) > 0


@pytest.mark.parametrize("name", ["a99999", "other"])
def test_a_listing_that_waits_for_details_sees_the_accounts_that_were_opened_meanwhile(name: str) -> None:
    node, query = Node(), AccountsQuery(prefix="a", limit=50)
    node.open_accounts(30)
    node.snapshot()
    node.restart()
    slices = node.replica.ledger.queries.list_accounts(query)
    assert any(isinstance(step, DiskJob) for step in slices)

    node.apply(CreateAccounts([Account(name, "EUR")]))

    assert run_slices(slices) == node.plain.list_accounts(query)


@pytest.mark.parametrize("offset", [10, -1], ids=["in a block", "at the end"])
def test_details_are_read_from_the_copy_that_has_replaced_a_damaged_file(offset: int) -> None:
    node = Node()
    node.open_accounts(45)
    first, _ = files_of(node.snapshot(), "details")
    intact = node.disk.files()[first.name]
    node.disk.flip_bit(first.name, offset % first.size_bytes)
    with pytest.raises(DamagedFileError):
        node.replica.ledger.lookup_accounts([name_of(1)])

    node.disk.remove(first.name)
    node.disk.put_files({first.name: intact})

    node.check_same()
