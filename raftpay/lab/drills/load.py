"""The one load generator: payers call a cluster on a schedule, and send each call again until it is answered.

Subclasses say what is sent and what is noted: lab/bench/loads.py measures speed, and load.py remembers every payment.

A latency counts from when the call was to begin. Without a rate that is when it did: each payer calls again once it has
its answer, so a pause of the cluster delays one call of each payer. With a rate the calls are planned beforehand, and
those that a pause holds up count from their planned time, whether they could be sent by then or not.

The load of a drill or of the dashboard: payers that never give up, and remember what they were told.

They run on an event loop in a thread of their own, so that a drill can break things and wait meanwhile. `judge`
compares what they were told with the ledger.
"""

import asyncio
import math
import secrets
import selectors
import threading
import time
from abc import ABC, abstractmethod
from array import array
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self, TypeVar

from raftpay.client import AsyncClient, NotCommitted, OutcomeUnknown
from raftpay.errors import LocalClusterError
from raftpay.lab.charts.timeline import Ack
from raftpay.ledger import Account, Transfer
from raftpay.wire.loop_thread import new_loop

WARM_UP_S: Final = 0.5
# After an error that came at once.
_PAUSE_S: Final = 0.02
# A payer whose turn is far off notices a stop within twice this time.
_NAP_S: Final = 0.25

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class LoadTarget:
    """The cluster that is loaded. certificate: what the clients show; None without TLS."""

    addresses: list[str]
    certificate: Path | None = None
    deadline_s: float = 30.0

    def client(self) -> AsyncClient:
        return AsyncClient(self.addresses, deadline_s=self.deadline_s, certificate=self.certificate)


class CallSchedule:
    """When the calls of all payers begin: after a warm-up, for so many seconds.

    calls_per_s: of all payers together; None if each calls again as soon as it has its answer. clock: in seconds.
    """

    def __init__(
        self, seconds: float, calls_per_s: float | None = None, *, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self.clock = clock
        self._next_s = clock()
        self._interval_s = None if calls_per_s is None else 1 / calls_per_s
        self.begin_s = self._next_s + WARM_UP_S
        self.end_s = self.begin_s + seconds

    def is_over(self) -> bool:
        return self.clock() >= self.end_s

    def stop(self) -> None:
        self.end_s = min(self.end_s, self.clock())

    def skip_backlog(self) -> None:
        """Plan the next call for now."""
        self._next_s = self.clock()

    def set_rate(self, calls_per_s: float) -> None:
        """For the calls that are not planned yet."""
        self._interval_s = 1 / calls_per_s
        self.skip_backlog()

    async def turn(self) -> float | None:
        """Wait for the next call's turn. Returns when it was to begin, or None if there are no more."""
        now_s = self.clock()
        if now_s >= self.end_s:
            return None
        if self._interval_s is None:
            return now_s
        planned_s = self._next_s
        if planned_s >= self.end_s:
            return None
        self._next_s += self._interval_s
        while (early_s := min(planned_s, self.end_s) - self.clock()) > 2 * _NAP_S:  # noqa: ASYNC110  other threads stop it
            await asyncio.sleep(_NAP_S)
        if early_s > 0:
            await asyncio.sleep(early_s)
        return planned_s if planned_s < self.end_s else None

    def missed(self) -> list[float]:
        """The planned times of calls that could not be sent before the end."""
        missed = []
        while self._interval_s is not None and self._next_s < self.end_s:
            missed.append(self._next_s)
            self._next_s += self._interval_s
        return missed


class LoadGenerator(ABC):
    """Runs so many payers. is_apart: each has its own connection; otherwise they share a client, which groups calls."""

    def __init__(self, place: LoadTarget, schedule: CallSchedule, payers: int, *, is_apart: bool = False) -> None:
        self.place, self._schedule, self._payers, self._is_apart = place, schedule, payers, is_apart

    def stop(self) -> None:
        """Begin no more calls."""
        self._schedule.stop()

    @abstractmethod
    async def _pay(self, client: AsyncClient) -> None:
        """One payer: takes turns from the schedule, and sees a call through in each."""

    @abstractmethod
    def _note(self, began_s: float, done: int) -> None:
        """A call has been answered now."""

    def _gives_up(self, began_s: float, error: Exception) -> bool:
        """A call has failed now."""
        return False

    async def _generate(self) -> None:
        """Call until the time is over and everything is answered. Raises Rejected if the nodes will never take it."""
        clients = [self.place.client() for _ in range(self._payers if self._is_apart else 1)]
        payers = [asyncio.create_task(self._pay(clients[n % len(clients)])) for n in range(self._payers)]
        try:
            await asyncio.gather(*payers)
        finally:
            for payer in payers:
                payer.cancel()
            for client in clients:
                await client.close()

    async def _run_to_completion(
        self, call: Callable[[AsyncClient, T], Awaitable[int]], client: AsyncClient, work: T, began_s: float
    ) -> bool:
        """Returns False if it was given up. call: returns how much it has done."""
        while True:
            try:
                self._note(began_s, await call(client, work))
                return True
            except (NotCommitted, OutcomeUnknown) as error:
                if not await self._tries_again(began_s, error):
                    return False

    async def _tries_again(self, began_s: float, error: Exception) -> bool:
        """The same again under the same ids, as a payer would: its customer waits for all of that."""
        if self._gives_up(began_s, error):
            return False
        await asyncio.sleep(_PAUSE_S)
        return True


def run_load(load: Coroutine[None, None, T], *, is_paced: bool = False) -> T:
    """Run a load on the event loop that the nodes and the blocking client use: uvloop where it is installed.

    is_paced: it has a rate. Then its timers have to be exact, and only this selector's are to less than a millisecond.
    """
    factory = (lambda: asyncio.SelectorEventLoop(selectors.SelectSelector())) if is_paced else new_loop
    with asyncio.Runner(loop_factory=factory) as runner:
        return runner.run(load)


ACCOUNTS: Final = 50
TASKS: Final = 8
BATCH: Final = 5
SILENCE_MAX_S: Final = 45.0
# As long as allowed, so that journals grow.
_REFERENCE: Final = "r" * 140
_OPEN: Final = 0
_REFUSED: Final = -1


class BackgroundLoad(LoadGenerator):
    """A load in a thread of its own, within the context or from `start` on.

    acks: each answered call; older ones than acks_max may be dropped. answered: how many payments.
    is_paced: see `run_load`.
    """

    def __init__(
        self,
        place: LoadTarget,
        schedule: CallSchedule,
        payers: int,
        *,
        acks_max: float = math.inf,
        is_paced: bool = False,
    ) -> None:
        super().__init__(place, schedule, payers)
        self._acks_max, self._is_paced = acks_max, is_paced
        self.acks: list[Ack] = []
        self.answered = 0
        self._progress = threading.Condition()
        self._ended: Future[None] = Future()
        self._abandoned: Future[None] = Future()
        # A daemon: whatever interrupts a drill, it does not keep the process from ending.
        self._thread = threading.Thread(target=self._live, name="raftpay-payers", daemon=True)

    def start(self) -> Self:
        self._thread.start()
        return self

    __enter__ = start

    def __exit__(self, *_: object) -> None:
        self.abandon()

    def wait_for_more(self, count: int, *, at_most_s: float = math.inf) -> None:
        """Wait until so many more payments are answered, or for so long. Raises LocalClusterError if there is no answer
        for a while.
        """
        now = time.monotonic()
        end_s, silent_s, seen = now + at_most_s, now + SILENCE_MAX_S, self.answered
        target = seen + count
        with self._progress:
            while self.answered < target and now < end_s and not self._ended.done():
                self._progress.wait(min(end_s, silent_s) - now)
                now = time.monotonic()
                if self.answered > seen:
                    seen, silent_s = self.answered, now + SILENCE_MAX_S
                elif now >= silent_s:
                    raise LocalClusterError(f"no payment was answered for {SILENCE_MAX_S:g} s")
        self.check()

    def finish(self) -> None:
        """Send nothing new, and wait until everything is answered. Raises LocalClusterError if it is not."""
        self.stop()
        try:
            self._ended.result(SILENCE_MAX_S)
        except TimeoutError as error:
            raise LocalClusterError(f"payments were still unanswered after {SILENCE_MAX_S:g} s") from error

    def abandon(self) -> None:
        """Give up: what is not answered yet may have happened or not."""
        self._abandoned.cancel()
        self._thread.join()

    def check(self) -> None:
        """Raises the error that has ended the payers, if one has."""
        if self._ended.done():
            self._ended.result()

    def _note(self, began_s: float, done: int) -> None:
        with self._progress:
            now_s = time.monotonic()
            self.acks.append(Ack(now_s, done, now_s - began_s))
            self.answered += done
            if len(self.acks) > 2 * self._acks_max:
                del self.acks[: len(self.acks) // 2]
            self._progress.notify_all()

    def _live(self) -> None:
        try:
            run_load(self._run(), is_paced=self._is_paced)
        except BaseException as error:  # noqa: BLE001 - whoever waits for the payers raises it
            self._ended.set_exception(error)
        else:
            self._ended.set_result(None)
        with self._progress:
            self._progress.notify_all()

    async def _run(self) -> None:
        work = asyncio.create_task(self._generate())
        asyncio.wrap_future(self._abandoned).add_done_callback(lambda _: work.cancel())
        with suppress(asyncio.CancelledError):
            await work


class Payers(BackgroundLoad):
    """Pay within the context, or from `start` on, each batch until it is answered. First the accounts are opened.

    What a transfer says follows from its number, so only answers have to be remembered.

    name: begins the ids of all accounts and transfers; None for one that no other drill has.
    per_s: payments a second, of all payers together; None for as many as the cluster answers.
    tasks: how many payers there are. batch: payments in each call.

    refused: how many payments. refusals: the first of each kind.
    _answers: by the transfer's number: its ledger time as the payer was told it, or one of the constants above.
    """

    def __init__(
        self,
        addresses: Iterable[str],
        *,
        name: str | None = None,
        currency: str = "EUR",
        per_s: float | None = None,
        tasks: int = TASKS,
        batch: int = BATCH,
        acks_max: float = math.inf,
        certificate: Path | None = None,
    ) -> None:
        schedule = CallSchedule(math.inf, None if per_s is None else per_s / batch, clock=time.monotonic)
        super().__init__(
            LoadTarget(list(addresses), certificate), schedule, tasks, acks_max=acks_max, is_paced=per_s is not None
        )
        self._name, self.currency = name or f"drill-{secrets.token_hex(4)}", currency
        self._batch, self.refused = batch, 0
        self.refusals: dict[str, str] = {}
        self._answers = array("q")

    # --- what was sent, and what was answered

    @property
    def accounts(self) -> list[str]:
        return [self._account(number) for number in range(ACCOUNTS)]

    def transfer(self, number: int) -> Transfer:
        """What the payers send under this number. Debit and credit differ, and all pairs occur."""
        debit, distance = number % ACCOUNTS, 1 + number // ACCOUNTS % (ACCOUNTS - 1)
        return Transfer(
            f"{self._name}:{number}",
            self._account(debit),
            self._account((debit + distance) % ACCOUNTS),
            1 + number * 7_919 % 99_991,
            reference=_REFERENCE,
        )

    @property
    def sent(self) -> int:
        """Transfers have the numbers from 0 up to this one."""
        return len(self._answers)

    def open(self, first: int = 0) -> list[int]:
        """The numbers of the transfers that were sent and not answered, so that they may be in the ledger or not."""
        return [number for number, answer in enumerate(self._answers[first:], first) if answer == _OPEN]

    def acknowledged_at(self, number: int) -> int | None:
        """The ledger time of a transfer that was answered as made, or a later one if it was sent again."""
        answer = self._answers[number]
        return None if answer in (_OPEN, _REFUSED) else answer

    def acknowledged(self) -> Iterator[int]:
        """The numbers of the transfers that were answered as made."""
        return (number for number, answer in enumerate(self._answers) if answer not in (_OPEN, _REFUSED))

    # --- on the payers' own loop

    async def _pay(self, client: AsyncClient) -> None:
        while (began_s := await self._schedule.turn()) is not None:
            self._answers.extend([_OPEN] * self._batch)
            await self._run_to_completion(self._create, client, range(self.sent - self._batch, self.sent), began_s)

    async def _create(self, client: AsyncClient, numbers: range) -> int:
        outcomes = await client.create_transfers([self.transfer(number) for number in numbers])
        for number, outcome in zip(numbers, outcomes, strict=True):
            self._answers[number] = outcome.timestamp if outcome.is_ok else _REFUSED
            if not outcome.is_ok:
                self.refused += 1
                self.refusals.setdefault(outcome.result.name, outcome.result.sentence)
        return len(numbers)

    def _account(self, number: int) -> str:
        return f"{self._name}:a{number}"

    async def _generate(self) -> None:
        async with self.place.client() as client:
            await client.create_accounts([Account(account, self.currency) for account in self.accounts])
        self._schedule.skip_backlog()
        await super()._generate()
