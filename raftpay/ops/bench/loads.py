"""The loads: each uses a cluster in another way, between accounts that `books` has opened."""

import asyncio
import itertools
import random
import selectors
import time
from collections.abc import Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeVar

from raftpay.client import AsyncClient, NotCommitted, OutcomeUnknown
from raftpay.ledger import Transfer
from raftpay.ledger.types import BATCH_EVENTS_MAX
from raftpay.ops.bench.books import account_id
from raftpay.ops.bench.record import Record, Schedule
from raftpay.wire.loops import new_loop

DEADLINE_S: Final = 30.0
PAYERS: Final = 64
# More than a segment of history has, so that sealing gains nothing when they repeat.
_PAIRS_MIN: Final = 200_003
# After an error that came at once.
_PAUSE_S: Final = 0.02

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Place:
    """The cluster that is loaded. certificate: what the clients show; None without TLS."""

    addresses: list[str]
    certificate: Path | None = None
    deadline_s: float = DEADLINE_S

    def client(self) -> AsyncClient:
        return AsyncClient(self.addresses, deadline_s=self.deadline_s, certificate=self.certificate)


@dataclass(frozen=True, slots=True)
class Load:
    """A way to use a cluster. payers: how many calls are under way at once. batch: transfers in each.

    is_apart: each payer has a connection of its own; otherwise they share a client, which groups their calls.
    is_reading: the payers look up accounts instead.
    """

    name: str
    title: str
    payers: int = 1
    batch: int = 1
    is_apart: bool = False
    is_reading: bool = False

    def __str__(self) -> str:
        return self.title.format(payers=self.payers, batch=f"{self.batch:,}")


LOADS: Final = {
    load.name: load
    for load in (
        Load("bulk", "batches of {batch}, {payers} at a time", batch=BATCH_EVENTS_MAX),
        Load("batches", "batches of {batch}, {payers} at a time", batch=256),
        Load("tasks", "{payers} tasks on one client", payers=PAYERS),
        Load("connections", "{payers} connections", payers=PAYERS, is_apart=True),
        Load("single", "one transfer at a time"),
        Load("reads", "{payers} tasks read accounts", payers=PAYERS, is_reading=True),
    )
}


def run_load(load: Coroutine[None, None, T], *, is_paced: bool = False) -> T:
    """Run a load on the event loop that the nodes and the blocking client use: uvloop where it is installed.

    is_paced: it has a rate. Then its timers have to be exact, and only this selector's are to less than a millisecond.
    """
    factory = (lambda: asyncio.SelectorEventLoop(selectors.SelectSelector())) if is_paced else new_loop
    with asyncio.Runner(loop_factory=factory) as runner:
        return runner.run(load)


class Transfers:
    """Makes transfers between random ones of so many accounts, with ids of its own.

    The pairs of accounts repeat after a while, because drawing one takes longer than a node needs to apply a transfer.
    """

    def __init__(self, accounts: int) -> None:
        dice = random.Random(1)
        names = [account_id(number) for number in range(accounts)]
        debits = dice.choices(range(accounts), k=max(_PAIRS_MIN, 2 * accounts))
        distances = dice.choices(range(1, accounts), k=len(debits))
        credits = [names[debit - distance] for debit, distance in zip(debits, distances, strict=True)]
        ids = map(f"bench:{time.time_ns():x}-%d".__mod__, itertools.count(1))
        sides = itertools.cycle([names[debit] for debit in debits]), itertools.cycle(credits)
        self._made = map(Transfer, ids, *sides, itertools.repeat(100))

    def take(self, count: int) -> list[Transfer]:
        return [next(self._made)] if count == 1 else list(itertools.islice(self._made, count))


class Payers:
    """Those of one load. calls_per_s: of all together; None if each calls again as soon as it has its answer.

    made_before: batches are made before the load begins, up to so many transfers of some 200 bytes each. Later ones
        take their time from the load, and from nodes on the same cores.
    """

    def __init__(
        self,
        place: Place,
        load: Load,
        accounts: int,
        *,
        seconds: float,
        calls_per_s: float | None = None,
        made_before: int = 200_000,
    ) -> None:
        self._place, self._load = place, load
        self._made = Transfers(accounts)
        ready = made_before // load.batch if load.batch > 1 else 0
        self._ready = [self._made.take(load.batch) for _ in range(ready)][::-1]
        self._schedule = Schedule(seconds, calls_per_s)
        self.record = Record(self._schedule)

    def stop(self) -> None:
        """Begin no more calls."""
        self._schedule.stop()

    async def run(self) -> Record:
        """Call until the time is over and everything is answered. Raises Rejected if the nodes will never take it."""
        clients = [self._place.client() for _ in range(self._load.payers if self._load.is_apart else 1)]
        payers = [asyncio.ensure_future(self._pay(clients[n % len(clients)])) for n in range(self._load.payers)]
        try:
            await asyncio.gather(*payers)
        finally:
            for payer in payers:
                payer.cancel()
            for client in clients:
                await client.close()
        for planned_s in self._schedule.missed():
            self.record.give_up(planned_s)
        return self.record

    async def _pay(self, client: AsyncClient) -> None:
        call = self._read if self._load.is_reading else self._create
        while True:
            transfers = self._ready.pop() if self._ready else self._made.take(self._load.batch)
            began_s = await self._schedule.turn()
            if began_s is None:
                return
            while True:
                try:
                    done = await call(client, transfers)
                except (NotCommitted, OutcomeUnknown) as error:
                    # The same again under the same ids, as a payer would: its customer waits for all of that.
                    self.record.errors[type(error).__name__] += 1
                    if self._schedule.is_over():
                        self.record.give_up(began_s)
                        return
                    await asyncio.sleep(_PAUSE_S)
                else:
                    self.record.note(began_s, done)
                    break

    async def _create(self, client: AsyncClient, transfers: list[Transfer]) -> int:
        outcomes = await client.create_transfers(transfers)
        if outcomes.are_ok:
            return len(transfers)
        refused = [outcome.result.wire_name for _, outcome in outcomes.refused()]
        self.record.errors.update(refused)
        return len(transfers) - len(refused)

    async def _read(self, client: AsyncClient, transfers: list[Transfer]) -> int:
        """Look up the accounts that the transfers would have debited."""
        return len(await client.lookup_accounts([transfer.debit_account for transfer in transfers]))
