"""The one load generator: payers call a cluster on a schedule, and send each call again until it is answered.

Subclasses say what is sent and what is noted: bench/loads.py measures speed, and payers.py remembers every payment.

A latency counts from when the call was to begin. Without a rate that is when it did: each payer calls again once it has
its answer, so a pause of the cluster delays one call of each payer. With a rate the calls are planned beforehand, and
those that a pause holds up count from their planned time, whether they could be sent by then or not.
"""

import asyncio
import selectors
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeVar

from raftpay.client import AsyncClient, NotCommitted, OutcomeUnknown
from raftpay.wire.loops import new_loop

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
