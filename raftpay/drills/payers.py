"""The load of a drill: payers that never give up, and remember what they were told.

They run on an event loop in a thread of their own, so that a drill can break things and wait meanwhile. `judge`
compares what they were told with the books.
"""

import asyncio
import math
import secrets
import threading
import time
from array import array
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from raftpay.client import AsyncClient, NotCommitted, OutcomeUnknown
from raftpay.drills.picture.timeline import Ack
from raftpay.errors import LocalClusterError
from raftpay.ledger import Account, Transfer

ACCOUNTS: Final = 50
TASKS: Final = 8
BATCH: Final = 5
SILENCE_MAX_S: Final = 45.0
# As long as allowed, so that journals grow.
_REFERENCE: Final = "r" * 140
_DEADLINE_S: Final = 30.0
# After an error that came at once.
_PAUSE_S: Final = 0.02
_OPEN: Final = 0
_REFUSED: Final = -1


class Payers:
    """Pay within the context, each batch until it is answered. Before that the accounts are opened.

    What a transfer says follows from its number, so only answers have to be remembered.

    name: begins the ids of all accounts and transfers; None for one that no other drill has.
    pause_s: how long each payer waits between two batches, to leave room for others.

    acks: each answered batch. refusals: the first of each kind.
    _answers: by the transfer's number: its ledger time as the payer was told it, or one of the constants above.
    """

    def __init__(
        self,
        addresses: Iterable[str],
        *,
        name: str | None = None,
        currency: str = "EUR",
        pause_s: float = 0.0,
        certificate: Path | None = None,
    ) -> None:
        self._addresses, self._certificate = list(addresses), certificate
        self._name, self.currency = name or f"drill-{secrets.token_hex(4)}", currency
        self._pause_s = pause_s
        self.acks: list[Ack] = []
        self.refusals: dict[str, str] = {}
        self._answers = array("q")
        self._progress = threading.Condition()
        self._is_over = threading.Event()
        self._ended: Future[None] = Future()
        # A daemon: whatever interrupts a drill, it does not keep the process from ending.
        self._thread = threading.Thread(target=self._live, name="raftpay-payers", daemon=True)
        # Set by that thread; None before it has begun and after its end.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._work: asyncio.Task[None] | None = None

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.abandon()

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

    def open(self) -> list[int]:
        """The numbers of the transfers that were sent and not answered, so that they may be in the books or not."""
        return [number for number, answer in enumerate(self._answers) if answer == _OPEN]

    def acknowledged_at(self, number: int) -> int | None:
        """The ledger time of a transfer that was answered as made, or a later one if it was sent again."""
        answer = self._answers[number]
        return None if answer in (_OPEN, _REFUSED) else answer

    def acknowledged(self) -> Iterator[int]:
        """The numbers of the transfers that were answered as made."""
        return (number for number, answer in enumerate(self._answers) if answer not in (_OPEN, _REFUSED))

    # --- for the drill

    def wait_for_more(self, count: int, *, at_most_s: float = math.inf) -> None:
        """Wait until so many more payments are answered, or for so long. Raises LocalClusterError if there is no answer
        for a while.
        """
        now = time.monotonic()
        end_s, silent_s, seen = now + at_most_s, now + SILENCE_MAX_S, self._answered()
        target = seen + count
        with self._progress:
            while self._answered() < target and now < end_s and not self._ended.done():
                self._progress.wait(min(end_s, silent_s) - now)
                now = time.monotonic()
                if self._answered() > seen:
                    seen, silent_s = self._answered(), now + SILENCE_MAX_S
                elif now >= silent_s:
                    raise LocalClusterError(f"no payment was answered for {SILENCE_MAX_S:g} s")
        if self._ended.done():
            self._ended.result()

    def finish(self) -> None:
        """Send nothing new, and wait until everything is answered. Raises LocalClusterError if it is not."""
        self._is_over.set()
        try:
            self._ended.result(SILENCE_MAX_S)
        except TimeoutError as error:
            raise LocalClusterError(f"payments were still unanswered after {SILENCE_MAX_S:g} s") from error

    def abandon(self) -> None:
        """Give up: what is not answered yet may have happened or not."""
        self._is_over.set()
        if self._loop is not None and self._work is not None:
            self._loop.call_soon_threadsafe(self._work.cancel)
        self._thread.join()

    # --- on the payers' own loop

    def _account(self, number: int) -> str:
        return f"{self._name}:a{number}"

    def _answered(self) -> int:
        return len(self.acks) * BATCH

    def _live(self) -> None:
        try:
            asyncio.run(self._run())
        except BaseException as error:  # noqa: BLE001 - whoever waits for the payers raises it
            self._ended.set_exception(error)
        else:
            self._ended.set_result(None)
        with self._progress:
            self._progress.notify_all()

    async def _run(self) -> None:
        self._loop, self._work = asyncio.get_running_loop(), asyncio.create_task(self._pay_all())
        if self._is_over.is_set():
            self._work.cancel()
        try:
            await self._work
        except asyncio.CancelledError:
            assert self._is_over.is_set()
        finally:
            self._loop = None

    async def _pay_all(self) -> None:
        async with AsyncClient(self._addresses, deadline_s=_DEADLINE_S, certificate=self._certificate) as client:
            await client.create_accounts([Account(account, self.currency) for account in self.accounts])
            await asyncio.gather(*(self._pay(client) for _ in range(TASKS)))

    async def _pay(self, client: AsyncClient) -> None:
        while not self._is_over.is_set():
            first, sent_s, outcomes = len(self._answers), time.monotonic(), None
            self._answers.extend([_OPEN] * BATCH)
            batch = [self.transfer(number) for number in range(first, first + BATCH)]
            while outcomes is None:
                try:
                    outcomes = await client.create_transfers(batch)
                except (NotCommitted, OutcomeUnknown):
                    # The same batch under the same ids, for as long as it takes: that is what the errors promise.
                    await asyncio.sleep(_PAUSE_S)
            for number, outcome in enumerate(outcomes, first):
                self._answers[number] = outcome.timestamp if outcome.is_ok else _REFUSED
                if not outcome.is_ok:
                    self.refusals.setdefault(outcome.result.name, outcome.result.sentence)
            with self._progress:
                now_s = time.monotonic()
                self.acks.append(Ack(now_s, BATCH, now_s - sent_s))
                self._progress.notify_all()
            await asyncio.sleep(self._pause_s)
