"""What a wallet's queries cost a node, without the network: microseconds and reads of files, as history grows.

`python -m bench.replies` fills a ledger in this process, and asks it at each of several sizes. It
compares both layouts of lookup files, and compiled replies with the general path. The files are in the page cache.
"""

import argparse
import gc
import random
import tempfile
import time
from collections.abc import Callable, Generator
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from raftpay import new_id
from raftpay.history.archive import Archive
from raftpay.history.queries import SealedFiles
from raftpay.history.quick_replies import CompiledReplies
from raftpay.ledger import Account, AccountQuery, Ledger, Transfer
from raftpay.ledger.command_codec import read_command
from raftpay.ledger.slices import run_slices
from raftpay.protocol import BalanceAt, HistoryRequest, LookupRequest, Operation, Operations, Request
from raftpay.server.process import tune_allocator
from raftpay.server.queries.ledger_queries import QUERIES, QueryContext
from raftpay.server.writes.requests import CheckedRequest, build_command, check_create_accounts, check_create_transfers
from raftpay.storage.atomic_files import run_steps
from raftpay.storage.disk import RealDisk

BATCH = 8000


class Wallets:
    """A ledger whose accounts pay each other at random. With `has_texts`, transfers have references and metadata."""

    def __init__(self, folder: Path, accounts: int, *, has_texts: bool) -> None:
        self.archive = Archive.open(RealDisk(folder), "bench", writes_row_major=True)
        self.archive.open_max = 1024
        self.ledger, self._has_texts = Ledger(SealedFiles(self.archive)), has_texts
        self._names, self._dice = [f"a{number}" for number in range(accounts)], random.Random(1)
        self._ids, self._times = list[str](), list[int]()
        for first in range(0, accounts, BATCH):
            opened = [Account(name, "EUR") for name in self._names[first : first + BATCH]]
            self._apply(check_create_accounts(msgspec.msgpack.encode(opened)))

    def _apply(self, request: CheckedRequest) -> None:
        self.ledger.apply(read_command(build_command(max(time.time_ns(), self.ledger.time + 1), [request])))

    def fill(self, transfers: int) -> None:
        names, dice = self._names, self._dice
        while (made := self.ledger.transfer_count) < transfers:
            step, payers = dice.randrange(1, len(names)), dice.choices(range(len(names)), k=BATCH)
            batch = [Transfer(new_id(), names[at], names[at - step], 1 + at) for at in payers]
            if self._has_texts:
                texts = (
                    {"reference": f"invoice {n}", "metadata": {"order": str(n)}} for n in range(made, made + BATCH)
                )
                batch = [msgspec.structs.replace(one, **own) for one, own in zip(batch, texts, strict=True)]
            self._apply(check_create_transfers(msgspec.msgpack.encode(batch)))
            self._ids += [one.id for one in batch[::20]]
            self._times.append(self.ledger.time)
            for segment in self.ledger.segments():
                run_steps(self.archive.seal(segment.rows()))
                self.ledger.drop_before(segment.number + 1)
        for index in self.archive.indexes:
            while index.has_work:
                run_steps(index.work())

    def queries(self) -> dict[str, tuple[Operation[Any, Any], Callable[[], Request]]]:
        name, pick = partial(self._dice.choice, self._names), self._dice.choice
        return {
            "a balance": (Operations.lookup_accounts, lambda: LookupRequest([name()])),
            "the last 20": (
                Operations.account_transfers,
                lambda: HistoryRequest(AccountQuery(name(), limit=20, newest_first=True)),
            ),
            "a past balance": (Operations.balance_at, lambda: BalanceAt(name(), pick(self._times))),
            "an old transfer": (Operations.lookup_transfers, lambda: LookupRequest([pick(self._ids)])),
        }


def microseconds(ledger: Ledger, at: QueryContext, operation: Operation[Any, Any], requests: list[Request]) -> float:
    answer, began = QUERIES[operation].answer, time.process_time()
    for request in requests:
        reply = answer(ledger, at, request)
        msgspec.msgpack.encode(run_slices(reply) if isinstance(reply, Generator) else reply)
    return (time.process_time() - began) / len(requests) * 1e6


def measure(wallets: Wallets, folder: Path, count: int) -> None:
    quick = CompiledReplies(wallets.ledger, wallets.archive)
    for name, (operation, make) in wallets.queries().items():
        # Some machines evict idle pages within a minute.
        for path in folder.glob("index/*"):
            path.read_bytes()
        timed = partial(microseconds, wallets.ledger, operation=operation)
        general = timed(QueryContext(0), requests=[make() for _ in range(count // 4)])
        timed(QueryContext(0, quick=quick), requests=[make() for _ in range(count)])
        reads = quick.reads
        compiled = timed(QueryContext(0, quick=quick), requests=[make() for _ in range(count)])
        print(
            f"  {name:18} {compiled:6.1f} µs {(quick.reads - reads) / count:5.1f} reads; general path {general:6.1f} µs"
        )


def use_layout(archive: Archive, folder: Path, *, is_row_major: bool) -> str:
    """Rewrites all lookup files, and says how large they are."""
    archive.writes_row_major = is_row_major
    names = [next(archive.derived_of(number)) for number in range(archive.segments)]
    for name in names:
        if is_row_major != (archive.lookup(names.index(name)).header.records is not None):
            run_steps(archive.rebuild_derived(name))
    own = sum((folder / name).stat().st_size for name in names) / archive.sealed.end
    total = sum(path.stat().st_size for path in folder.glob("*/*")) / archive.sealed.end
    return f"{'row-major' if is_row_major else 'columnar'}: {own:.0f} of {total:.0f} bytes a transfer on disk"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.replies", description=__doc__)
    parser.add_argument("--accounts", type=int, default=100_000, help="how many (100,000)")
    parser.add_argument("--transfers", type=int, nargs="+", default=[10**6, 10**7], help="sizes to ask at (1 M, 10 M)")
    parser.add_argument("--queries", type=int, default=8000, help="of each kind (8,000)")
    parser.add_argument("--texts", action="store_true", help="give each transfer a reference and metadata")
    given = parser.parse_args()
    # As in a node.
    gc.disable()
    tune_allocator()
    with tempfile.TemporaryDirectory(prefix="raftpay-bench-", dir=".") as folder:
        wallets = Wallets(Path(folder), given.accounts, has_texts=given.texts)
        for size in given.transfers:
            wallets.fill(size)
            for is_row_major in (True, False) if size == given.transfers[-1] else (False, True):
                print(f"{size:,} transfers, {use_layout(wallets.archive, Path(folder), is_row_major=is_row_major)}")
                measure(wallets, Path(folder), given.queries)
        wallets.archive.close()


if __name__ == "__main__":
    main()
