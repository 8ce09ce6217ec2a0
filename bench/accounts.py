"""What many accounts cost in one process: memory for each, and the longest stalls of the event loop.

`python -m bench.accounts --accounts 2000000` opens accounts with an id of 36 characters, a reference and three pairs,
pays between them, and takes its first snapshot, as after an upgrade. It takes further ones after every 40,000 payments,
then a digest, and installs the last snapshot as a node that catches up.
Run as a file, with the folder of release 0.4.0 in PYTHONPATH, it measures that release.

A stall is processor time: that of one step on the loop, or what a background thread used while the loop had to wait.
"""

import argparse
import ctypes
import gc
import os
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from random import Random
from typing import Any

import msgspec

import raftpay
from raftpay.ledger import (
    Account,
    AccountsQuery,
    Command,
    CreateAccounts,
    CreateTransfers,
    Ledger,
    Transfer,
    TransferFlag,
)
from raftpay.ledger.types import BATCH_EVENTS_MAX, COMMAND_VERSION
from raftpay.storage.disk import RealDisk, RealFile

# For each name that has moved since release 0.4.0: its module today, and its module and name in that release.
_PLACES = {
    "Archive": ("history.archive", "archive.archive:Archive"),
    "SealedFiles": ("history.queries", "archive.history:SealedFiles"),
    "read_command": ("ledger.command_codec", "ledger.logged:read_command"),
    "SnapshotStore": ("storage.snapshots", "storage.snapshots:SnapshotStore"),
    "SnapshotHeader": ("storage.snapshots", "storage.snapshots:SnapshotHeader"),
    "SnapshotResult": ("storage.snapshots", "storage.snapshots:Written"),
    "StoredTables": ("replica.table_files", ""),
    "state_file_of": ("replica.table_files", ""),
    "tune_allocator": ("server.process", "node.run:keep_memory"),
}
_IS_OLD = raftpay.__version__ == "0.4.0"
_LOOKUPS = 100_000
_PAYMENTS_PER_SNAPSHOT = 40_000


def imported(name: str) -> Any:
    module, name = _PLACES[name][1].split(":") if _IS_OLD else (_PLACES[name][0], name)
    return getattr(import_module(f"raftpay.{module}"), name)


def resident_bytes() -> int:
    """The process's memory, without what the allocator only keeps for later."""
    gc.collect()
    with suppress(AttributeError):
        ctypes.CDLL(None).malloc_trim(0)
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def account_id(number: int) -> str:
    return f"users:{number * 2_654_435_761 % 2**32:08x}-{number:021d}"


class Workload:
    """A ledger with its archive. `seconds` and `stalls_s` have each step's total and longest processor time."""

    def __init__(self, folder: Path, version: int) -> None:
        self.archive = imported("Archive").open(RealDisk(folder), "bench")
        self.store = imported("SnapshotStore").open(RealDisk(folder), "bench")
        files = {} if _IS_OLD else {"files": imported("StoredTables")(self.store.tables, self.archive.read_cache)}
        self.ledger = Ledger(imported("SealedFiles")(self.archive), **files)
        # The processor time and the written bytes of each snapshot.
        self.snapshots: list[tuple[float, int]] = []
        self.seconds: defaultdict[str, float] = defaultdict(float)
        self.stalls_s: defaultdict[str, float] = defaultdict(float)
        self._version, self._sent, self._dice = version, 0, Random(1)

    @contextmanager
    def on_loop(self, step: str) -> Iterator[None]:
        began = time.thread_time()
        yield
        taken = time.thread_time() - began
        self.seconds[step] += taken
        self.stalls_s[step] = max(self.stalls_s[step], taken)

    def off_loop(self, step: str, work: Callable[[], object]) -> None:
        thread, began = threading.Thread(target=work), time.process_time() - time.thread_time()
        woken = time.process_time()
        thread.start()
        while True:
            before, woken = woken, time.process_time()
            self.stalls_s[step] = max(self.stalls_s[step], woken - before)
            if not thread.is_alive():
                break
            time.sleep(0.001)
        self.seconds[step] += time.process_time() - time.thread_time() - began

    def apply(self, step: str, request: CreateAccounts | CreateTransfers) -> None:
        payload = bytes((self._version,)) + msgspec.msgpack.encode(Command(self.ledger.time + 1, [request]))
        read_command = imported("read_command")
        with self.on_loop(step):
            (answer,) = self.ledger.apply(read_command(payload), version=self._version)
        assert not any(answer.results)
        for segment in self.ledger.segments():
            self.off_loop("sealing", partial(self._seal, segment))
            self.ledger.drop_before(segment.number + 1)

    def _seal(self, segment: Any) -> None:
        list(self.archive.seal(segment.rows()))

    def open(self, count: int) -> None:
        for first in range(0, count, BATCH_EVENTS_MAX):
            opened = [
                Account(account_id(n), "EUR", reference=f"customer {n}", metadata={"a": "gold", "b": "DE", "c": str(n)})
                for n in range(first, min(first + BATCH_EVENTS_MAX, count))
            ]
            self.apply("opening", CreateAccounts(opened, "shop"))

    def pay(self, step: str, count: int, **fields: Any) -> None:
        accounts = self.ledger.account_count
        for first in range(0, count, BATCH_EVENTS_MAX):
            debits = self._dice.choices(range(accounts - 1), k=min(BATCH_EVENTS_MAX, count - first))
            made = [
                Transfer(f"pay-{number:032d}", account_id(debit), account_id(self._other(debit)), 1, **fields)
                for number, debit in enumerate(debits, self._sent)
            ]
            self._sent += len(made)
            self.apply(step, CreateTransfers(made, "shop"))

    def _other(self, debit: int) -> int:
        return debit + 1 + int(self._dice.random() * (self.ledger.account_count - debit - 1))

    def look_up(self) -> None:
        for _ in range(_LOOKUPS // 100):
            ids = list(map(account_id, self._dice.choices(range(self.ledger.account_count), k=100)))
            with self.on_loop("lookups"):
                self.ledger.lookup_accounts(ids)

    def digest(self) -> None:
        slices = self.ledger.state_digest_in_slices()
        while True:
            with self.on_loop("digest"):
                if next(slices, self) is self:
                    break

    def snapshot(self) -> None:
        step = "later snapshots" if self.snapshots else "first snapshot"
        seconds, size_bytes = self.seconds[step], RealFile.written_bytes
        with self.on_loop(step):
            snapshot = getattr(self.ledger, "image" if _IS_OLD else "snapshot")()
        self.off_loop(step, partial(self._write, snapshot))
        with self.on_loop(step):
            if not _IS_OLD:
                snapshot.note_stored()
            snapshot.release()
        self.snapshots.append((self.seconds[step] - seconds, RealFile.written_bytes - size_bytes))

    def _write(self, snapshot: Any) -> None:
        files, written = [], imported("SnapshotResult")()
        if not _IS_OLD:
            list(snapshot.write_tables())
            files = list(map(imported("state_file_of"), snapshot.table_refs))
        header = imported("SnapshotHeader")(self.store.cluster, len(self.snapshots) + 1, 1, b"", files)
        list(self.store.write(header, snapshot.chunks(), written))
        self.store.forget(self.store.adopt(written.info))
        if not _IS_OLD:
            list(self.store.sweep())

    def search(self) -> None:
        assert self.ledger.list_accounts(AccountsQuery(reference="customer 7")).items

    def catch_up(self) -> None:
        """Loads the snapshot beside the ledger, switches to it, and frees the old state."""
        states: list[Any] = []
        self.off_loop("loading", lambda: states.append(self.ledger.load(self.store.chunks(self.store.newest))))
        with self.on_loop("switching"):
            states.append(states[0]())
        self.off_loop("freeing", states.clear)
        with self.on_loop("collecting garbage"):
            gc.collect()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.accounts", description=__doc__)
    parser.add_argument("--accounts", type=int, default=500_000, help="how many (500,000)")
    parser.add_argument("--transfers", type=int, default=400_000, help="how many between them (400,000)")
    parser.add_argument("--holds", type=int, default=0, help="how many holds stay open (0)")
    parser.add_argument("--snapshots", type=int, default=10, help="how many follow the first (10)")
    parser.add_argument("--version", type=int, default=COMMAND_VERSION, help="of the commands; 5 is a pinned upgrade")
    arguments = parser.parse_args()
    # As in a node.
    imported("tune_allocator")()
    with tempfile.TemporaryDirectory(prefix="raftpay-bench-", dir=".") as folder:
        workload = Workload(Path(folder), arguments.version)
        gc.freeze()
        gc.set_threshold(50_000, 50, 1_000)
        empty, memory = resident_bytes(), {}
        workload.open(arguments.accounts)
        memory["opening"] = resident_bytes()
        workload.pay("holds", arguments.holds, flags=int(TransferFlag.PENDING), timeout_s=86_400)
        workload.pay("transfers", arguments.transfers)
        memory["transfers"] = resident_bytes()
        workload.snapshot()
        for _ in range(arguments.snapshots):
            workload.pay("transfers", _PAYMENTS_PER_SNAPSHOT)
            workload.snapshot()
        memory["snapshots"] = resident_bytes()
        workload.search()
        memory["a search"] = resident_bytes()
        for step in (workload.look_up, workload.digest, workload.catch_up):
            step()
        memory["catching up"] = resident_bytes()
    print(f"raftpay {raftpay.__version__}, {arguments.accounts:,} accounts, {arguments.holds:,} holds")
    for after, size in memory.items():
        print(f"memory after {after:<12} {(size - empty) / arguments.accounts:6.0f} bytes an account")
    print("snapshots:", ", ".join(f"{size / 1e6:.0f} MB in {seconds:.3f} s" for seconds, size in workload.snapshots))
    for name, seconds in workload.seconds.items():
        print(f"{name:<20} {seconds:6.2f} s in all, longest stall {workload.stalls_s[name] * 1000:6.1f} ms")


if __name__ == "__main__":
    main()
