"""A data directory with every kind of row, over several days and segments, and the engines that read its export."""

from collections import Counter
from functools import partial

import duckdb
import msgspec

from raftpay.core.history.archive import Archive
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.raft.log import NO_OP, REGULAR
from raftpay.core.replica.state_machine import LedgerStateMachine
from raftpay.core.replica.stored import ReplicaOptions, StoredParts, StoredReplica
from raftpay.core.storage.directory import DataDirectory
from raftpay.model import Account, AccountsQuery, Transfer, TransferFlag
from raftpay.model.types import Operate, OperatorAction, Transaction, UpdateAccount
from raftpay.server.writes import requests
from tests.core.history.histories import STORE, run
from tests.core.replica.data_directory import CLUSTER, OPTIONS, write_snapshot
from tests.docs.manual import block

SIZES = WindowSizes(block_entries=5, segment_entries=20)
FOUNDING_ID = 7
DAY = 86_400 * 10**9
# 2026-01-01, at midnight.
START = 20_454 * DAY
DAYS = 4
ODD = {"ß\\": "🪙\n'\"\0", "empty": "", "json": '{"a": 1}'}


def payloads(amount=1000):
    """The commands of log entries 2, 3, …. amount: of one transfer on each day but the first."""

    def at(time, check, *events):
        request = check(events[0] if check is requests.check_single_request else msgspec.msgpack.encode(events))
        return requests.build_command(time, [requests.with_caller(request, "shop")])

    accounts, transfers = requests.check_create_accounts, requests.check_create_transfers
    hold, post, void = TransferFlag.PENDING, TransferFlag.POST_PENDING, TransferFlag.VOID_PENDING
    yield at(START, accounts, Account("bank", "EUR", metadata=ODD), Account("fx", "USD"), Account("o'neil", "USD"))
    for day in range(DAYS):
        noon, user = START + day * DAY + DAY // 2, f"user-{day}"
        yield at(noon, accounts, Account(user, "EUR", code=65535))
        yield at(
            noon + 1000,
            transfers,
            Transfer(f"paid-{day}", "bank", user, amount if day else 1000, reference="Grüße", metadata=ODD),
            *(Transfer(f"{name}-{day}", user, "bank", 50, flags=hold) for name in ("open", "posted", "voided")),
            Transfer(f"expiring-{day}", user, "bank", 30, flags=hold, timeout_s=60),
            Transfer(f"refused-{day}", "bank", "nobody", 1),
        )
        yield at(
            noon + 2000,
            transfers,
            Transfer(f"post-{day}", "", "", 20, flags=post, target_id=f"posted-{day}"),
            Transfer(f"void-{day}", "", "", None, flags=void, target_id=f"voided-{day}"),
            Transfer(f"back-{day}", "", "", 300, flags=TransferFlag.REVERSAL, target_id="paid-0"),
        )
        legs = [Transfer("", user, "bank", 9), Transfer("", "fx", "o'neil", 10)]
        yield at(noon + 3000, requests.check_create_transactions, Transaction(f"swap-{day}", legs, metadata={"k": "v"}))
        yield at(noon + 4000, requests.check_single_request, UpdateAccount(user, {"tier": "gold"}))
        yield at(noon + 5000, requests.check_single_request, Operate(OperatorAction.FREEZE, user if day else "nobody"))
        # Both sides of midnight in one batch.
        late = [Transfer(f"late-{day}-{n}", "fx", "o'neil", 1) for n in range(2)]
        yield at(START + (day + 1) * DAY - 1, transfers, *late)


LAST = 1 + len([*payloads()])


def ledger_after(index=LAST):
    machine = LedgerStateMachine(ledger := Ledger(sizes=SIZES))
    for at, payload in zip(range(2, index + 1), payloads(), strict=False):
        machine.apply(at, payload)
    return ledger


def node(path, *, committed=LAST, last=LAST, bootstrap=FOUNDING_ID, amount=1000, sizes=SIZES, commands=None):
    """A node that was killed, with a snapshot of entry 12 and sealed segments. It has applied what is committed."""
    directory = DataDirectory.open(path, cluster_id=CLUSTER, node_name=path.name)
    parts = StoredParts(archive=partial(Archive.open, store=STORE))
    replica = StoredReplica.open(directory.disk, ReplicaOptions(OPTIONS, sizes=sizes), parts)
    replica.hard_state.join(bootstrap)
    replica.journal.append(1, 1, NO_OP)
    for index, payload in zip(range(2, last + 1), commands or payloads(amount), strict=False):
        replica.journal.append(index, 1, REGULAR + payload)
        if index > committed:
            continue
        replica.machine.apply(index, payload)
        for segment in replica.ledger.segments():
            run(replica.archive.seal(segment.rows()))
            replica.ledger.drop_before(segment.number + 1)
        if index == 12:
            snapshot = replica.machine.snapshot()
            write_snapshot(replica.snapshots, index, snapshot.files, snapshot.chunks())
            snapshot.release()
    replica.journal.committed_index = min(committed, last)
    replica.journal.sync()
    replica.close()
    directory.close()
    return path


def balances_of(accounts):
    """A trial balance: (currency, account, side) -> (posted, pending), without the empty lines."""
    return as_balances(
        (one.currency, one.id, side, getattr(one, f"{side}s_posted"), getattr(one, f"{side}s_pending"))
        for one in accounts
        for side in ("debit", "credit")
    )


def balances_after(index=LAST):
    return balances_of(ledger_after(index).list_accounts(AccountsQuery()).items)


def as_balances(lines):
    return {tuple(line[:3]): tuple(line[3:]) for line in lines if any(line[3:])}


def by_duckdb(folder):
    with duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 1}) as connection:
        connection.execute(block("export-duckdb", ("'history/", f"'{folder}/")))
        return as_balances(connection.execute(block("export-trial-balance")).fetchall())


def table(folder, name="transfers"):
    import pyarrow.dataset  # noqa: PLC0415 - only long tests have it

    return pyarrow.dataset.dataset(folder / name, partitioning="hive").to_table(use_threads=False)


def by_pyarrow(folder):
    transfers, lines = table(folder), []
    for side in ("debit", "credit"):
        sums = transfers.group_by(["currency", f"{side}_account"]).aggregate([("moved", "sum"), ("held", "sum")])
        lines += [
            (line["currency"], line[f"{side}_account"], side, line["moved_sum"], line["held_sum"])
            for line in sums.to_pylist()
        ]
    return as_balances(lines)


def content(folder):
    """How often a reader sees each row of each table."""
    names = ("accounts", "transfers", "transactions", "account_changes")
    found = (name for name in names if (folder / name).exists())
    return Counter((name, repr(row)) for name in found for row in table(folder, name).to_pylist())
