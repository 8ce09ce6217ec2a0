"""The loads: each uses a cluster in another way, between accounts that `books` has opened."""

import asyncio
import itertools
import random
import selectors
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeVar

from raftpay.client import AsyncClient, NotCommitted, OutcomeUnknown
from raftpay.drills.bench.books import account_id
from raftpay.drills.bench.record import Record, Schedule
from raftpay.drills.bench.shapes import CARDS, DRAWN_MIN, MARKETPLACE, MIXED, Batch, Orders, Shape, batches
from raftpay.ledger import CreateTransferResult, Transfer
from raftpay.ledger.types import BATCH_EVENTS_MAX
from raftpay.wire.loops import new_loop

DEADLINE_S: Final = 30.0
PAYERS: Final = 64
# After an error that came at once.
_PAUSE_S: Final = 0.02
# A call has left the client by then.
_SENDING_S: Final = 0.002
# Batches with a shape that are made before a load. Small ones take long to make, and longer to send.
_READY_MAX: Final = 500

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
    shape: what the batches consist of (shapes.py); None for the simplest transfers, with short ids and no reference.
    """

    name: str
    title: str
    payers: int = 1
    batch: int = 1
    is_apart: bool = False
    is_reading: bool = False
    shape: Shape | None = field(default=None, hash=False)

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
        Load("cards", "card payments, batches of {batch}", batch=BATCH_EVENTS_MAX, shape=CARDS),
        Load("marketplace", "marketplace sales, batches of {batch}", batch=BATCH_EVENTS_MAX, shape=MARKETPLACE),
        Load("mixed", "mixed payments, batches of {batch}", batch=BATCH_EVENTS_MAX, shape=MIXED),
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
        debits = dice.choices(range(accounts), k=max(DRAWN_MIN, 2 * accounts))
        distances = dice.choices(range(1, accounts), k=len(debits))
        credits = [names[debit - distance] for debit, distance in zip(debits, distances, strict=True)]
        ids = map(f"bench:{time.time_ns():x}-%d".__mod__, itertools.count(1))
        sides = itertools.cycle([names[debit] for debit in debits]), itertools.cycle(credits)
        self._made = map(Transfer, ids, *sides, itertools.repeat(100))

    def take(self, count: int) -> list[Transfer]:
        return [next(self._made)] if count == 1 else list(itertools.islice(self._made, count))


class _Supply:
    """The batches of one payer with a shape, in their order. ready: how many are made at once."""

    def __init__(self, source: Iterator[Batch], ready: int) -> None:
        self._source, self._ready = source, deque(itertools.islice(source, ready))

    def take(self) -> Batch:
        """Once the stock is used up, the next batch is made while the cluster works on this one."""
        self._fill()
        if len(self._ready) == 1:
            asyncio.get_running_loop().call_later(_SENDING_S, self._fill)
        return self._ready.popleft()

    def _fill(self) -> None:
        if not self._ready:
            self._ready.append(next(self._source))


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
        ready = made_before // load.batch if load.batch > 1 else 0
        if load.shape is None:
            self._made = Transfers(accounts)
            self._ready = [self._made.take(load.batch) for _ in range(ready)][::-1]
        else:
            orders, each = Orders(accounts), min(ready, _READY_MAX) // load.payers
            self._supplies = [_Supply(batches(load.shape, load.batch, orders), each) for _ in range(load.payers)]
        self._schedule = Schedule(seconds, calls_per_s)
        self.record = Record(self._schedule)

    def stop(self) -> None:
        """Begin no more calls."""
        self._schedule.stop()

    async def run(self) -> Record:
        """Call until the time is over and everything is answered. Raises Rejected if the nodes will never take it."""
        clients = [self._place.client() for _ in range(self._load.payers if self._load.is_apart else 1)]
        pay = self._pay if self._load.shape is None else self._pay_shape
        payers = [asyncio.ensure_future(pay(clients[n % len(clients)])) for n in range(self._load.payers)]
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
            if began_s is None or not await self._see_through(call, client, transfers, began_s):
                return

    async def _pay_shape(self, client: AsyncClient) -> None:
        supply, last = self._supplies.pop(), None
        while (began_s := await self._schedule.turn()) is not None:
            last = supply.take()
            if not await self._see_through(self._create_checked, client, last, began_s):
                return
        if last is not None:
            # Holds that stay open expire.
            with suppress(NotCommitted, OutcomeUnknown):
                voided = await self._create_checked(client, last.closing())
                self.record.done_in_all += voided

    async def _see_through(
        self, call: Callable[[AsyncClient, T], Awaitable[int]], client: AsyncClient, work: T, began_s: float
    ) -> bool:
        """Returns False if the time was over before it had an answer."""
        while True:
            try:
                done = await call(client, work)
            except (NotCommitted, OutcomeUnknown) as error:
                # The same again under the same ids, as a payer would: its customer waits for all of that.
                self.record.errors[type(error).__name__] += 1
                if self._schedule.is_over():
                    self.record.give_up(began_s)
                    return False
                await asyncio.sleep(_PAUSE_S)
            else:
                self.record.note(began_s, done)
                return True

    async def _create_checked(self, client: AsyncClient, batch: Batch) -> int:
        """Returns how many transfers it has added to the ledger: intended refusals and repeats do not count."""
        numbers = (await client.create_transfers(batch.transfers)).numbers
        wrong = batch.wrong(numbers)
        self.record.wrong_results.update(f"{found.wire_name} instead of {due.wire_name}" for found, due in wrong)
        return (numbers if wrong else batch.expected).count(CreateTransferResult.CREATED)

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
