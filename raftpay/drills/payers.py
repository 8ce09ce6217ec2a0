"""The load of a drill or of the dashboard: payers that never give up, and remember what they were told.

They run on an event loop in a thread of their own, so that a drill can break things and wait meanwhile. `judge`
compares what they were told with the ledger.
"""

import asyncio
import math
import secrets
import threading
import time
from array import array
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

from raftpay.client import AsyncClient
from raftpay.drills.load import CallSchedule, LoadGenerator, LoadTarget, run_load
from raftpay.drills.picture.timeline import Ack
from raftpay.errors import LocalClusterError
from raftpay.ledger import Account, Transfer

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
