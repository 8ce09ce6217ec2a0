"""`python -m bench.disaster`: pays with and without a continuous backup, then loses every disk at once and restores.

Prints what the backup costs, how long a payment waits until it is backed up, and how long the restore took until the
first payment.

With a number of transfers it instead restores a ledger that has them. The last half million are in the log behind the
snapshot, as much as a node lets come together. --lazy restores it lazily, and --points compares the CPU time of the
three ways to name the entry before the last one.
"""

import argparse
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from statistics import median, stdev
from tempfile import TemporaryDirectory
from typing import Final

import msgspec

from bench.cluster import ACCOUNTS, loaded_cluster, place_of
from bench.large_ledger import CLUSTER, LargeLedger
from raftpay.backup.points import index_at, rebuild_before
from raftpay.backup.rebuild import LazyRestore, RebuiltLedger, rebuild_ledger
from raftpay.backup.repository import BackupRepository, SavedState
from raftpay.backup.stores.store import FolderStore
from raftpay.backup.upload import put_snapshot
from raftpay.client import Client
from raftpay.config import load, render_local
from raftpay.ledger import Account, Transfer
from raftpay.ledger.command_codec import read_command
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.ledger.types import BATCH_EVENTS_MAX, Command, CreateTransfers
from raftpay.local.cluster import LocalCluster
from raftpay.local.ports import free_pairs
from raftpay.raft.log import REGULAR
from raftpay.replica.state_machine import LedgerStateMachine
from raftpay.server.writes.requests import build_command, check_create_transfers
from raftpay.storage.atomic_files import run_steps
from raftpay.storage.journal import Entry
from raftpay.storage.journal_format import cluster_hash
from raftpay.storage.snapshots import SnapshotHeader, SnapshotResult, SnapshotStore
from raftpay_lab.bench.loads import BenchPayers, Load
from raftpay_lab.bench.results import CallRecorder
from raftpay_lab.drills.load import run_load
from raftpay_lab.drills.restoring import restore

LOAD: Final = Load("shops", "batches of 100", payers=8, batch=100)
RATE: Final = 20_000
TURNS: Final = 10
TURN_S: Final = 1.0
# Of a large ledger.
MANY_ACCOUNTS: Final = 100_000
LOG_TRANSFERS: Final = 500_000


def pay(cluster: LocalCluster, seconds: float, calls_per_s: float | None) -> CallRecorder:
    payers = BenchPayers(place_of(cluster), LOAD, ACCOUNTS, seconds=seconds, calls_per_s=calls_per_s)
    return run_load(payers.run(), is_paced=calls_per_s is not None)


def in_turns(*clusters: LocalCluster, calls_per_s: float | None) -> list[list[CallRecorder]]:
    """For each cluster, what it did in each turn. Short turns, because machines drift."""
    records: dict[LocalCluster, list[CallRecorder]] = {cluster: [] for cluster in clusters}
    for turn in range(TURNS):
        for cluster in reversed(clusters) if turn % 2 else clusters:
            records[cluster].append(pay(cluster, TURN_S, calls_per_s))
    return list(records.values())


def print_cost(what: str, without: list[float], with_backup: list[float]) -> None:
    changes = [after / before - 1 for before, after in zip(without, with_backup, strict=True)]
    print(
        f"{what}: {median(without):,.1f} without a backup, {median(with_backup):,.1f} with it; turn by turn "
        f"{median(changes):+.0%}, give or take {stdev(changes) / len(changes) ** 0.5:.0%}"
    )


def exposures_s(target: Path, cluster_id: str, since_ns: int) -> list[float]:
    """For each later command, the time from its proposal until it was in the backup: it could have been lost."""
    backups, found = BackupRepository(FolderStore(target)), dict[int, float]()
    for block in sorted(backups.history(cluster_id).blocks, key=lambda block: block.time_ns):
        stored_ns = (target / block.name).stat().st_ctime_ns
        for entry in backups.read(block)[0]:
            if entry.payload[:1] == REGULAR and (time_ns := read_command(entry.payload[1:]).time) > since_ns:
                found.setdefault(entry.index, (stored_ns - time_ns) / 1e9)
    return list(found.values())


def first_payment(folder: Path, cluster_id: str, target: Path, *, is_lazy: bool = False) -> None:
    """Restore, start the nodes, open the ledger, and pay."""
    started_s = time.monotonic()
    restored = folder / "restored"
    restored.mkdir()
    (restored / "cluster.toml").write_text(render_local(cluster_id=cluster_id, ports=free_pairs(3)))
    backups = BackupRepository(FolderStore(target))
    history = backups.history(cluster_id)
    config = load(restored / "cluster.toml")
    lazy = LazyRestore(target.as_uri(), print) if is_lazy else None
    restore(backups, history.recipe(history.end), config, time.time_ns(), sizes=WindowSizes(), lazy=lazy)
    filled_s = time.monotonic() - started_s
    with LocalCluster(restored) as cluster, Client(cluster.addresses, deadline_s=60) as client:
        client.open_books()
        client.create_accounts([Account("first", "EUR"), Account("second", "EUR")])
        client.create_transfers([Transfer("first", "first", "second", 1)])
        paid_s = time.monotonic() - started_s
        print(f"restored in {filled_s:.1f} s, first payment {paid_s:.1f} s after the restore began")


def compare_points(folder: Path, target: Path) -> None:
    backups, sizes = BackupRepository(FolderStore(target)), WindowSizes()
    history = backups.history(CLUSTER, is_whole=False)
    *_, entry = backups.entries(history.recipe(history.end))
    command = msgspec.msgpack.decode(entry.payload[2:], type=Command)
    (request,) = command.requests
    assert isinstance(request, CreateTransfers)
    ways: dict[str, Callable[[], AbstractContextManager[RebuiltLedger]]] = {
        "--to-index": lambda: rebuild_ledger(backups, history.recipe(entry.index - 1), folder, sizes),
        "--to-time": lambda: rebuild_ledger(
            backups, history.recipe(index_at(backups, history, command.time - 1)), folder, sizes
        ),
        "--before": lambda: rebuild_before(backups, history, request.events[0].id, folder, sizes),
    }
    for option, rebuild in ways.items():
        began_s = time.process_time()
        with rebuild() as state:
            print(f"{option}: entry {state.index} after {time.process_time() - began_s:.1f} s of CPU")


def back_up_large(folder: Path, target: Path, transfers: int) -> None:
    """A backup of a large ledger, as a node would have shipped it."""
    large_ledger = LargeLedger(folder, MANY_ACCOUNTS, transfers - LOG_TRANSFERS)
    backups, disk, written = BackupRepository(FolderStore(target)), large_ledger.archive.disk, SnapshotResult()
    machine = LedgerStateMachine(large_ledger.ledger, large_ledger.archive)
    machine.names_summaries = True
    snapshot = machine.snapshot()
    header = SnapshotHeader(cluster_hash(CLUSTER), 1, 1, b"", list(snapshot.files))
    run_steps(SnapshotStore.open(disk, CLUSTER).write(header, snapshot.chunks(), written))
    assert written.info is not None
    state = SavedState(
        cluster_id=CLUSTER,
        founding_id=1,
        node="n1",
        taken_ns=time.time_ns(),
        index=1,
        digest=large_ledger.ledger.state_digest(),
        snapshot=put_snapshot(disk, backups, CLUSTER, 1, written.info),
    )
    backups.add(state)
    for index, first in enumerate(range(transfers - LOG_TRANSFERS, transfers, BATCH_EVENTS_MAX), 2):
        batch = [large_ledger.transfer(number) for number in range(first, first + BATCH_EVENTS_MAX)]
        request = check_create_transfers(msgspec.msgpack.encode(batch))
        payload = REGULAR + build_command(large_ledger.ledger.time + index * 10**7, [request])
        backups.put_entries(CLUSTER, 1, [Entry(index, 1, payload)])


def report(folder: Path) -> None:
    target = folder / "target"
    target.mkdir()
    with (
        loaded_cluster(folder / "without") as without,
        loaded_cluster(folder / "with", settings=f'[backup]\ntarget = "{target.as_uri()}"\n') as cluster,
    ):
        since_ns, cluster_id = time.time_ns(), cluster.config.cluster_id
        paced = in_turns(without, cluster, calls_per_s=RATE / LOAD.batch)
        print_cost(f"p50 in ms at {RATE:,}/s", *([turn.latency_ms.p50 or 0 for turn in turns] for turns in paced))
        found = exposures_s(target, cluster_id, since_ns)
        print(f"a payment is in the backup after {median(found):.2f} s, at the latest after {max(found):.2f} s")
        fastest = in_turns(without, cluster, calls_per_s=None)
        print_cost("transfers/s at most", *([turn.rate for turn in turns] for turns in fastest))
        cluster.kill_all()
    first_payment(folder, cluster_id, target)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.disaster", description=__doc__)
    parser.add_argument("transfers", type=int, nargs="?", help=f"restore so many, more than {LOG_TRANSFERS:,}")
    parser.add_argument("--lazy", action="store_true", help="with a number of transfers: restore lazily")
    parser.add_argument("--points", action="store_true", help="with a number of transfers: compare points in time")
    arguments = parser.parse_args()
    transfers: int | None = arguments.transfers
    if transfers is not None and transfers <= LOG_TRANSFERS:
        parser.error(f"{transfers:,} transfers: expected more than {LOG_TRANSFERS:,}, which are in the log alone")
    with TemporaryDirectory(prefix="raftpay-disaster-") as made:
        if transfers is None:
            report(Path(made))
        else:
            (Path(made) / "target").mkdir()
            back_up_large(Path(made) / "ledger", Path(made) / "target", transfers)
            if arguments.points:
                compare_points(Path(made), Path(made) / "target")
            first_payment(Path(made), CLUSTER, Path(made) / "target", is_lazy=arguments.lazy)


if __name__ == "__main__":
    main()
