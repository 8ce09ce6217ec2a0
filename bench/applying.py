"""Where a node's processor time goes: checks, applies and seals bulk transfers in this process, without a cluster.

`python -m bench.applying` prints microseconds per transfer; RAFTPAY_PURE=1 measures the Python ledger.
`--accounts` and `--transfers` show whether a large ledger and a long history cost more, and `--shape`
what other kinds of payment cost.
"""

import argparse
import gc
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from bench.cluster import ACCOUNTS
from bench.shapes import SHAPES, headline
from raftpay import native
from raftpay.history.archive import Archive
from raftpay.history.queries import SealedFiles
from raftpay.ledger import Account, Ledger
from raftpay.ledger.types import BATCH_EVENTS_MAX
from raftpay.replica.state_machine import LedgerStateMachine
from raftpay.server.process import tune_allocator
from raftpay.server.writes.requests import build_command, check_create_accounts, check_create_transfers
from raftpay.storage.atomic_files import run_steps
from raftpay.storage.disk import RealDisk
from raftpay_lab.bench import shapes
from raftpay_lab.bench.accounts import CURRENCY, SHAPE_ACCOUNTS, account_id

MILLION = 1_000_000
ROWS_MAX = 10
SECOND = 10**9


class Meter:
    """The processor time of this thread and its helpers, by step."""

    def __init__(self) -> None:
        self.seconds: defaultdict[str, float] = defaultdict(float)

    @contextmanager
    def of(self, step: str) -> Iterator[None]:
        began = time.process_time()
        yield
        self.seconds[step] += time.process_time() - began


class LedgerWorkload:
    """A ledger with its archive, and transfers for it."""

    def __init__(self, folder: Path, accounts: int, shape: str) -> None:
        self._archive = Archive.open(RealDisk(folder), "bench", writes_row_major=True)
        self._ledger = Ledger(SealedFiles(self._archive))
        self._machine = LedgerStateMachine(self._ledger, self._archive)
        self._index, self._batches = 1, headline(BATCH_EVENTS_MAX, accounts)
        if shape != "headline":
            self._batches = shapes.batches(SHAPES.get(shape, {}), BATCH_EVENTS_MAX, shapes.OrderSource(accounts))
        self._machine.apply(1, build_command(1, [check_create_accounts(msgspec.msgpack.encode(SHAPE_ACCOUNTS))]))
        for first in range(0, accounts, BATCH_EVENTS_MAX):
            numbers = range(first, min(first + BATCH_EVENTS_MAX, accounts))
            events = msgspec.msgpack.encode([Account(account_id(number), CURRENCY) for number in numbers])
            self._machine.apply(1, build_command(self._ledger.time + 1, [check_create_accounts(events)]))
        # The first segment has all accounts.
        while not self._archive.segments:
            self.pay(Meter())

    def pay(self, meter: Meter) -> None:
        """One batch."""
        self._index += 1
        events = msgspec.msgpack.encode(next(self._batches).transfers)
        with meter.of("check"):
            payload = build_command(self._index * SECOND, [check_create_transfers(events)])
        with meter.of("read"):
            while not self._machine.prepare(self._index, payload):
                continue
        with meter.of("apply"):
            self._machine.apply(self._index, payload)
        for segment in self._ledger.segments():
            with meter.of("seal"):
                run_steps(self._archive.seal(segment.rows()))
                self._ledger.drop_before(segment.number + 1)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.applying", description=__doc__)
    parser.add_argument("--accounts", type=int, default=ACCOUNTS, help=f"between how many ({ACCOUNTS:,})")
    parser.add_argument("--transfers", type=int, default=MILLION, help=f"how many ({MILLION:,})")
    parser.add_argument("--shape", choices=("headline", "ordinary", *SHAPES), default="headline", help="(headline)")
    arguments = parser.parse_args()
    # As in a node.
    gc.disable()
    tune_allocator()
    step = max(MILLION, arguments.transfers // ROWS_MAX)
    batches = step // BATCH_EVENTS_MAX
    print(f"µs per transfer, ledger {'compiled' if native.IS_COMPILED else 'in Python'}")
    with tempfile.TemporaryDirectory(prefix="raftpay-bench-", dir=".") as folder:
        workload = LedgerWorkload(Path(folder), arguments.accounts, arguments.shape)
        for done in range(0, arguments.transfers, step):
            meter = Meter()
            for _ in range(batches):
                workload.pay(meter)
            seconds = {**meter.seconds, "together": sum(meter.seconds.values())}
            cells = (f"{name} {taken / batches / BATCH_EVENTS_MAX * 1e6:.2f}" for name, taken in seconds.items())
            print(f"up to {done + step:>11,}", *cells, sep="   ", flush=True)


if __name__ == "__main__":
    main()
