"""The process that sends requests with the Python client. It takes an order from each line of JSON, and answers it.

It also runs with the code of other releases, so it uses only public names, and nothing from bench/.
"""

import asyncio
import gc
import json
import os
import random
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import uvloop

from raftpay import Account, AccountFlag, AccountQuery, AsyncClient, Transaction, Transfer, TransferFlag, new_id
from raftpay.config import load

BATCH: Final = 8000
NO_OVERDRAFT: Final = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
OVERDRAFT_LIMIT: Final = 10**12


def old_id(number: int) -> str:
    """Return the id of a transfer of the history. These ids rise, and wrk.lua computes them too."""
    return f"0000{number // 10_000:04}-{number % 10_000:04}-7000-8000-{number * 7_368_787 % 10**12:012}"


class Wallets:
    """Accounts that pay each other at random. Each request of requests.py is a method, which checks its answer."""

    def __init__(self, client: AsyncClient, *, accounts: int, transfers: int) -> None:
        self._client, self._transfers = client, transfers
        self._names, self._random = [f"w:{number}" for number in range(accounts)], random.Random().random
        # Times at which the history was growing.
        self.times: list[int] = []
        # A bulk request sends this batch, which `prepare` builds outside of the measured time.
        self._batch: list[Transfer] = []
        self._holds: list[Transfer] = []

    async def fill(self) -> list[int]:
        """Open the accounts and make the history. Returns times at which it was growing."""
        accounts = [Account(name, "EUR", flags=NO_OVERDRAFT, overdraft_limit=OVERDRAFT_LIMIT) for name in self._names]
        assert await self._client.create_accounts([Account("w:quiet", "EUR"), *accounts])
        assert await self._client.create_transfer(Transfer("0", self._names[0], "w:quiet", 1))
        firsts = iter(range(0, self._transfers, BATCH))

        async def send() -> None:
            for first in firsts:
                ids = map(old_id, range(first, min(first + BATCH, self._transfers)))
                made = await self._client.create_transfers([*map(self._payment, ids)])
                assert made
                self.times.append(made[-1].timestamp)

        await asyncio.gather(send(), send())
        return self.times

    def _account(self) -> str:
        return self._names[int(self._random() * len(self._names))]

    def _payment(self, id_: str, flags: int = 0) -> Transfer:
        names = self._names
        debit = int(self._random() * len(names))
        return Transfer(id_, names[debit], names[debit - 1 - int(self._random() * (len(names) - 1))], 1, 0, flags)

    async def balance(self) -> None:
        (account,) = await self._client.lookup_accounts([self._account()])
        assert account is not None

    async def last_20(self, name: str = "") -> None:
        name, missing, cursor = name or self._account(), 20, ""
        while True:
            query = AccountQuery(name, limit=missing, newest_first=True, cursor=cursor)
            page = await self._client.account_transfers(query)
            assert not page.items or name in (page.items[-1].debit_account, page.items[-1].credit_account)
            missing, cursor = missing - len(page.items), page.cursor
            if not missing or not cursor:
                return

    def quiet_account(self) -> Awaitable[None]:
        return self.last_20("w:quiet")

    async def old_transfer(self) -> None:
        (transfer,) = await self._client.lookup_transfers([old_id(int(self._random() * self._transfers))])
        assert transfer is not None

    async def past_balance(self) -> None:
        time_ns = self.times[int(self._random() * len(self.times))]
        assert await self._client.balance_at(self._account(), time_ns) is not None

    async def transfer(self) -> None:
        assert await self._client.create_transfer(self._payment(new_id()))

    async def transaction(self) -> None:
        assert await self._client.create_transaction(Transaction(new_id(), [self._payment("") for _ in range(3)]))

    async def ordinary(self) -> None:
        assert await self._client.create_transfers(self._batch)

    cards = ordinary

    def prepare(self, request: str) -> None:
        """Build the next batch of a bulk request."""
        stem = new_id()[:-4]
        if request == "ordinary":
            self._batch = [self._payment(f"{stem}{number:04}") for number in range(BATCH)]
        else:
            # Each hold is captured by the next batch. A capture names its accounts, as a limited token requires.
            post, pending = TransferFlag.POST_PENDING.value, TransferFlag.PENDING.value
            captures = [
                Transfer(f"{stem}{number:04}", hold.debit_account, hold.credit_account, None, 0, post, "", "", hold.id)
                for number, hold in enumerate(self._holds)
            ]
            count = BATCH // 2 if captures else BATCH
            self._holds = [self._payment(f"{stem}{number:04}", pending) for number in range(BATCH - count, BATCH)]
            self._batch, self._holds = captures + self._holds, self._holds[: BATCH // 2]

    async def turn(self, *, request: str, callers: int, begin_s: float, end_s: float, times: list[int]) -> list[float]:
        """Repeat a request until `end_s`. Returns the count from `begin_s` on, the seconds for it, and the median."""
        ask: Callable[[], Awaitable[None]] = getattr(self, request)
        self.times, waits, clock = times, list[float](), time.time
        is_bulk = request in ("ordinary", "cards")

        async def repeat() -> None:
            now_s = clock()
            while now_s < end_s or not waits:
                if is_bulk:
                    self.prepare(request)
                    now_s = clock()
                await ask()
                sent_s, now_s = now_s, clock()
                if begin_s <= now_s < end_s or (now_s >= end_s and not waits):
                    waits.append(now_s - sent_s)

        await asyncio.gather(*(repeat() for _ in range(callers)))
        seconds = sum(waits) if is_bulk else end_s - begin_s
        return [len(waits) * (BATCH if is_bulk else 1), seconds, statistics.median(waits)]


async def obey(config_path: Path, token: str, sizes: dict[str, int]) -> None:
    config = load(config_path)
    async with AsyncClient(
        config.client_addresses, deadline_s=120, certificate=config.certificate, token=token
    ) as client:
        wallets = Wallets(client, **sizes)
        # A client sends its lookups to a random node until a write has shown it the leader, and a follower answers
        # them with fewer messages. Write first, or the ratios would depend on that chance.
        assert await client.create_accounts([Account("w:first", "EUR", flags=NO_OVERDRAFT)])
        gc.freeze()
        print("null", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            order: dict[str, Any] = json.loads(line)
            print(json.dumps(await (wallets.turn(**order) if order else wallets.fill())), flush=True)


if __name__ == "__main__":
    uvloop.run(obey(Path(sys.argv[1]), os.environ["BENCH_TOKEN"], json.loads(sys.argv[2])))
