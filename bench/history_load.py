"""The payments of bench.history: transfers, holds, their posts and reversals, under UUIDs that rise or are random."""

import asyncio
import itertools
import random
import time
from collections import deque
from collections.abc import Iterable

import numpy as np

from raftpay import AsyncClient, Transfer, TransferFlag
from raftpay.ledger.types import BATCH_EVENTS_MAX
from raftpay_lab.bench.shapes import drawn_sides

ACCOUNTS = 10_000
KINDS = ("rising", "random")
IN_FLIGHT = 2
DEADLINE_S = 900.0
# In each batch. The rest are plain transfers.
HOLDS = 820
REVERSALS = 400
# Of the reversals, so many are of transfers from anywhere in history. Posts and the others come a few batches later.
OLD_REVERSALS = 4
LATER_BATCHES = 4
# With a reference and a pair of metadata, which both differ from all others.
NAMED = 820
_DIGITS = [place for place in range(36) if place not in (8, 13, 18, 23)]

Batch = list[Transfer]


class Payments:
    """An endless supply of batches. count: of the transfers so far. named: some numbers that can be searched for."""

    def __init__(self) -> None:
        self._dice, self._bits = random.Random(1), np.random.default_rng()
        self._debits, self._credits = drawn_sides(self._dice, ACCOUNTS, 1_000_003)
        self._recent: deque[tuple[list[str], list[str]]] = deque()
        self._old: list[str] = []
        self._milliseconds = 0
        self.count = 0
        self.named: list[int] = []

    def ids(self, kind: str) -> list[str]:
        """Those of version 7 are like the ids of `new_id`, which would take longer than applying them."""
        words = self._bits.integers(0, 2**64, (BATCH_EVENTS_MAX, 2), np.uint64)
        if kind == "rising":
            self._milliseconds = max(self._milliseconds + 1, time.time_ns() // 10**6)
            words[:, 0] = self._milliseconds << 16 | int(words[0, 0]) & 0xFFF
            words[:, 1] = np.cumsum(words[:, 1] >> 32) + (words[0, 1] >> 3 | 1 << 63)
        texts = np.full((BATCH_EVENTS_MAX, 36), ord("-"), np.uint32)
        texts[:, _DIGITS] = np.frombuffer(words.astype(">u8").tobytes().hex().encode(), np.uint8).reshape(-1, 32)
        texts[:, 14] = ord("7" if kind == "rising" else "4")
        ids: list[str] = texts.view("U36").reshape(-1).tolist()
        return ids

    def batch(self, kind: str) -> Batch:
        ids, dice, first = iter(self.ids(kind)), self._dice, self.count
        debits, credits = self._debits, self._credits
        amounts = iter(self._bits.integers(1, 100_000, BATCH_EVENTS_MAX).tolist())
        cells = zip(ids, debits, credits, amounts, strict=False)
        made = [
            Transfer(*next(cells), reference=f"invoice {number}", metadata={"order": str(number)})
            for number in range(first, first + NAMED)
        ]
        holds = [Transfer(*next(cells), flags=TransferFlag.PENDING, timeout_s=86_400) for _ in range(HOLDS)]
        made += holds
        if len(self._recent) == LATER_BATCHES:
            held, paid = self._recent.popleft()
            self._old += paid[-2 * OLD_REVERSALS :]
            old = [self._old.pop(dice.randrange(len(self._old))) for _ in range(OLD_REVERSALS)]
            reversed_ids = paid[: -3 * OLD_REVERSALS] + old
            for flag, targets in ((TransferFlag.POST_PENDING, held), (TransferFlag.REVERSAL, reversed_ids)):
                made += [Transfer(next(ids), "", "", None, 0, flag, "", "", target) for target in targets]
        made += map(Transfer, ids, debits, credits, amounts)
        self._recent.append(([one.id for one in holds], [one.id for one in made[-REVERSALS - 2 * OLD_REVERSALS :]]))
        self.count += len(made)
        self.named += dice.sample(range(first, first + NAMED), 40)
        return made

    def batches(self, kinds: Iterable[str], count: int) -> Iterable[Batch]:
        """At least so many transfers. The kinds of ids take turns."""
        return map(self.batch, itertools.islice(itertools.cycle(kinds), -(-count // BATCH_EVENTS_MAX)))


def client_of(addresses: list[str]) -> AsyncClient:
    return AsyncClient(addresses, deadline_s=DEADLINE_S, silence_s_max=DEADLINE_S)


async def pay(addresses: list[str], batches: Iterable[Batch]) -> float:
    """Returns how many seconds it took."""
    async with client_of(addresses) as client:
        await client.lookup_accounts([])
        began_s, under_way = time.perf_counter(), deque[asyncio.Task[None]]()

        async def send(batch: Batch) -> None:
            outcomes = await client.create_transfers(batch)
            assert outcomes.are_ok, f"refused: {next(iter(outcomes.refused()))}"

        # No batch overtakes one that has its targets.
        for batch in batches:
            if len(under_way) == IN_FLIGHT:
                await under_way.popleft()
            under_way.append(asyncio.create_task(send(batch)))
            await asyncio.sleep(0)
        await asyncio.gather(*under_way)
        return time.perf_counter() - began_s
