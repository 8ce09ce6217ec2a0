"""What a wallet's screens ask of a cluster, from 64 tasks, after a million transfers and after ten million.

`python -m bench.reads` takes two minutes. `--before PYTHON` first runs this file with the Python of another release,
and compares the two. So it uses only what 0.3.0 has.
"""

import argparse
import asyncio
import gc
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from multiprocessing import get_context
from pathlib import Path
from statistics import median

from raftpay import Account, AccountQuery, AsyncClient, Transaction, Transfer, TransferRecord, new_id
from raftpay.config import load

TASKS = 64
BATCH = 8000
COLD_QUERIES = 25
AGING = ("a quiet account", "a past balance", "an old transfer")

Ask = Callable[[], Awaitable[object]]
Figures = dict[str, float]


class Wallets:
    """Accounts that pay each other at random, and one that was paid only once. Each request returns a true value."""

    def __init__(self, client: AsyncClient, accounts: int) -> None:
        self._client, self._names, self._dice = client, [f"a{number}" for number in range(accounts)], random.Random(1)
        self._ids, self._times, self.made = list[str](), list[int](), 0
        pick = self._dice.choice
        self.queries: dict[str, Ask] = {
            "a balance": lambda: _first(client.lookup_accounts([pick(self._names)])),
            "the last 20": lambda: self._last_20(pick(self._names)),
            "a quiet account": lambda: self._last_20("quiet"),
            "a past balance": lambda: client.balance_at(pick(self._names), pick(self._times)),
            "an old transfer": lambda: _first(client.lookup_transfers([pick(self._ids)])),
        }
        self.writes: dict[str, Ask] = {
            "a transfer": lambda: client.create_transfer(self._transfers([new_id()])[0]),
            "a transaction": lambda: client.create_transaction(Transaction(new_id(), self._transfers([""] * 3))),
        }

    async def open(self) -> None:
        names = ["quiet", *self._names]
        for first in range(0, len(names), BATCH):
            await self._client.create_accounts([Account(name, "EUR") for name in names[first : first + BATCH]])
        assert await self._client.create_transfer(Transfer(new_id(), "a0", "quiet", 1))

    def _transfers(self, ids: Sequence[str]) -> list[Transfer]:
        names, step = self._names, self._dice.randrange(1, len(self._names))
        payers = self._dice.choices(range(len(names)), k=len(ids))
        return [Transfer(id_, names[at], names[at - step], 1) for id_, at in zip(ids, payers, strict=True)]

    async def fill(self, transfers: int) -> None:
        while self.made < transfers:
            self.made += BATCH
            ids = [new_id() for _ in range(BATCH)]
            assert (await self._client.create_transfers(self._transfers(ids))).are_ok
            self._ids += ids[::100]
            self._times.append(time.time_ns())

    async def _last_20(self, name: str) -> bool:
        found, cursor = list[TransferRecord](), ""
        while True:
            query = AccountQuery(name, limit=20 - len(found), newest_first=True, cursor=cursor)
            page = await self._client.account_transfers(query)
            found += page.items
            if len(found) == 20 or not (cursor := page.cursor):
                return name in (found[-1].debit_account, found[-1].credit_account) if found else name != "quiet"


async def _first(found: Awaitable[Sequence[object]]) -> object:
    return (await found)[0]


async def waits_of(ask: Ask, seconds: float, tasks: int = TASKS) -> list[float]:
    """How long each request took. Each task makes at least one."""
    waits, end = list[float](), time.perf_counter() + seconds

    async def repeat() -> None:
        while True:
            start = time.perf_counter()
            assert await ask()
            waits.append(time.perf_counter() - start)
            if start + waits[-1] >= end:
                return

    await asyncio.gather(*(repeat() for _ in range(tasks)))
    return waits


async def rate_of(ask: Ask, seconds: float) -> float:
    start = time.perf_counter()
    return len(await waits_of(ask, seconds)) / (time.perf_counter() - start)


def payer_ms(addresses: list[str], seconds: float) -> float:
    """The median latency of one payment after the other."""

    async def pay() -> list[float]:
        async with AsyncClient(addresses) as client:
            return await waits_of(Wallets(client, 100).writes["a transfer"], seconds, 1)

    return 1e3 * median(asyncio.run(pay()))


def files_in(folder: Path, *names: str) -> set[Path]:
    """Those in these folders of all nodes."""
    return {path for name in names for path in folder.glob(f"**/{name}/*")}


def warm(folder: Path) -> None:
    """Has the kernel read the cluster's index. Some machines evict idle pages within a minute."""
    room = bytearray(1 << 18)
    for path in files_in(folder, "index"):
        with suppress(FileNotFoundError), path.open("rb") as file:
            while file.readinto(room):
                continue


async def cold_ms(ask: Ask, folder: Path) -> float:
    """The median latency when the kernel has no page of the cluster's index. The nodes keep their own caches."""
    waits = []
    for _ in range(COLD_QUERIES):
        for path in files_in(folder, "index"):
            with suppress(FileNotFoundError), path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        waits += await waits_of(ask, 0, 1)
    return 1e3 * median(waits)


async def settled(folder: Path) -> int:
    """Waits until sealing and merging have ended. Returns the size of history."""
    before = None
    while (paths := files_in(folder, "index", "archive")) != before or any(path.suffix == ".tmp" for path in paths):
        before = paths
        await asyncio.sleep(1.5)
    return sum(path.stat().st_size for path in paths)


async def measure(folder: Path, accounts: int, transfers: int, seconds: float) -> Figures:
    addresses, found = [*load(folder / "cluster.toml").client_addresses], Figures()
    async with AsyncClient(addresses, deadline_s=120) as client:
        wallets = Wallets(client, accounts)
        await wallets.open()
        gc.freeze()
        for age, size in (("young", transfers // 10), ("old", transfers)):
            start, made = time.perf_counter(), wallets.made
            await asyncio.gather(*(wallets.fill(size) for _ in range(3)))
            found["bulk writes, a second"] = (wallets.made - made) / (time.perf_counter() - start)
            found["disk, bytes a transfer"] = await settled(folder) / len(addresses) / wallets.made
            for name, ask in wallets.queries.items():
                warm(folder)
                await rate_of(ask, seconds / 8)
                found[f"{name}, {age}, a second"] = await rate_of(ask, seconds)
        for name, ask in wallets.writes.items():
            found[f"{name}, a second"] = await rate_of(ask, seconds)
        with ProcessPoolExecutor(1, get_context("spawn")) as payer:
            found["one payer, ms"] = await asyncio.wrap_future(payer.submit(payer_ms, addresses, seconds))
            warm(folder)
            paying = asyncio.wrap_future(payer.submit(payer_ms, addresses, seconds))
            found["readers beside a payer, a second"] = await rate_of(wallets.queries["the last 20"], seconds + 0.5)
            found["one payer beside readers, ms"] = await paying
        for name in ("the last 20", *AGING) if hasattr(os, "posix_fadvise") else ():
            found[f"{name}, cold disk, ms"] = await cold_ms(wallets.queries[name], folder)
    for age in ("young", "old"):
        found[f"the last 20 / a balance, {age}"] = (
            found[f"the last 20, {age}, a second"] / found[f"a balance, {age}, a second"]
        )
    return found | {
        f"{name}, old / young": found[f"{name}, old, a second"] / found[f"{name}, young, a second"] for name in AGING
    }


def run(accounts: int, transfers: int, seconds: float) -> Figures:
    raftpay = Path(sys.executable).with_name("raftpay")
    # No cluster of the user's must be started or stopped.
    env = {name: value for name, value in os.environ.items() if not name.startswith("RAFTPAY_")}
    with tempfile.TemporaryDirectory(prefix="raftpay-bench-", dir=Path.cwd()) as folder:
        try:
            subprocess.run([raftpay, "up", "--detach"], cwd=folder, env=env, check=True, capture_output=True)
            return asyncio.run(measure(Path(folder, "raftpay-data"), accounts, transfers, seconds))
        finally:
            subprocess.run([raftpay, "down"], cwd=folder, env=env, check=False, capture_output=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.reads", description=__doc__)
    parser.add_argument("--accounts", type=int, default=100_000, help="at least 100 (100,000)")
    parser.add_argument("--transfers", type=int, default=10**7, help="of the old ledger; the young has a tenth (10 M)")
    parser.add_argument("--seconds", type=float, default=2.5, help="for each load (2.5)")
    parser.add_argument("--before", metavar="PYTHON", help="of the release to compare with")
    parser.add_argument("--json", action="store_true", help="print only this release's figures")
    given = parser.parse_args()
    sizes = {name: getattr(given, name) for name in ("accounts", "transfers", "seconds")}
    command = [given.before, __file__, "--json", *(f"--{name}={value}" for name, value in sizes.items())]
    before = json.loads(subprocess.check_output(command)) if given.before else {}
    now = run(**sizes)
    if given.json:
        print(json.dumps(now))
        return
    print(f"{given.accounts:,} accounts; young: {given.transfers // 10:,} transfers, old: {given.transfers:,}")
    print(" " * 36, *(f"{name:>9}" for name in (("before", "now", "ratio") if before else ())))
    for name, value in now.items():
        cells = (before[name], value, value / (before[name] or float("nan"))) if before else (value,)
        print(f"{name:36}", *(f"{cell:9,.{2 * (cell < 200)}f}" for cell in cells))


if __name__ == "__main__":
    main()
