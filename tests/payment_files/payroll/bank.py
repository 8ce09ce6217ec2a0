"""A real ledger, into which the real `PayRun` pays through stand-ins for the client and the worker pool.

Without sockets and processes, a seed decides everything: where a command is killed, how the requests of two commands
interleave, and how many days pass.
"""

import asyncio
import csv
import random
from collections.abc import Callable
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple
from unittest.mock import patch

from raftpay.client.outcomes import ACCOUNT_RESULTS, TRANSFER_RESULTS, Outcomes
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.slices import run_slices
from raftpay.errors import ConfigError
from raftpay.model import (
    Account,
    AccountFlag,
    Command,
    CreateAccounts,
    CreateTransferResult,
    CreateTransfers,
    Transfer,
)
from raftpay.model.protocol import LedgerClock
from raftpay.payment_files import PayOptions, PayRun, Summary
from raftpay.payment_files.worker_pool import PoolEnding

MINUTE_NS = 60 * 10**9
DAY_NS = 24 * 60 * MINUTE_NS
# A morning at the end of January 2027.
START_NS = 20_846 * DAY_NS + 9 * 60 * MINUTE_NS
AMPLE_CENTS = 10**12


class Bank:
    """The ledger and its clock. The account `firm` pays the wages, and cannot be overdrawn. `firm2` can."""

    def __init__(self):
        self.ledger = Ledger()
        self.now_ns = START_NS
        firm = Account("firm", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
        self.apply(CreateAccounts([Account("bank", "EUR"), Account("firm2", "EUR"), firm]))
        self.set_funds(AMPLE_CENTS)

    def apply(self, request):
        self.now_ns = max(self.now_ns, self.ledger.time) + 1000
        (answer,) = self.ledger.apply(Command(self.now_ns, [request]))
        return [(answer.timestamp, bytes(answer.results))]

    def open_accounts(self, names):
        self.apply(CreateAccounts([Account(name, "EUR") for name in dict.fromkeys(names)]))

    def set_funds(self, cents):
        (firm,) = self.ledger.lookup_accounts(["firm"])
        missing = cents - (firm.credits_posted - firm.debits_posted)
        if missing:
            parties = ("bank", "firm") if missing > 0 else ("firm", "bank")
            self.apply(CreateTransfers([Transfer(f"funds-{self.now_ns}", *parties, abs(missing))]))


class Phase(Enum):
    # The command reads and writes the register.
    SET_UP = auto()
    SENDING = auto()


class Kill(NamedTuple):
    """A command dies before its write number `count` of the set-up, or after it has sent `count` batches."""

    phase: Phase
    count: int


@dataclass
class Process:
    """One `raftpay pay`."""

    bank: Bank
    on_payment: Callable[[Transfer], None]
    kill: Kill | None = None
    # If another command runs at the same time, this decides how long each request waits.
    pace: random.Random | None = None
    phase: Phase = Phase.SET_UP
    write_count: int = 0


class Finished(NamedTuple):
    """The result of a command that had every line answered."""

    summary: Summary
    # The result of each rejected line, by its number.
    rejected: dict[int, str]


class _KilledError(Exception):
    pass


_PROCESS = ContextVar("process")


class _Client:
    """The methods of AsyncClient that `pay` calls."""

    def __init__(self, *_, **__):
        self.process = _PROCESS.get()
        self._bank = self.process.bank

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        pass

    async def _let_the_other_command_run(self):
        if self.process.pace:
            for _ in range(self.process.pace.choice((0, 1, 1, 2, 9))):
                await asyncio.sleep(0)

    async def units(self):
        return {}

    async def losses(self, **_):
        return []

    async def clock(self):
        return LedgerClock(self._bank.now_ns, 0, has_offset=True)

    async def create_accounts(self, accounts, **_):
        await self._let_the_other_command_run()
        return Outcomes(ACCOUNT_RESULTS, self._bank.apply(CreateAccounts(list(accounts))))

    async def create_transfers(self, transfers, **_):
        process = self.process
        process.write_count += 1
        if process.phase is Phase.SET_UP and process.kill == (Phase.SET_UP, process.write_count):
            raise _KilledError
        await self._let_the_other_command_run()
        outcomes = Outcomes(TRANSFER_RESULTS, self._bank.apply(CreateTransfers(list(transfers))))
        for transfer, number in zip(transfers, outcomes.numbers, strict=True):
            if number == CreateTransferResult.CREATED and transfer.amount:
                process.on_payment(transfer)
        return outcomes

    async def lookup_accounts(self, ids, **_):
        await self._let_the_other_command_run()
        return self._bank.ledger.lookup_accounts(ids)

    async def lookup_refusals(self, ids, **_):
        await self._let_the_other_command_run()
        return run_slices(self._bank.ledger.queries.lookup_refusals(list(ids)))

    async def lookup_transfers(self, ids, **_):
        await self._let_the_other_command_run()
        return self._bank.ledger.lookup_transfers(list(ids))

    async def account_transfers(self, query):
        await self._let_the_other_command_run()
        return self._bank.ledger.account_transfers(query)

    async def query_transfers(self, query):
        await self._let_the_other_command_run()
        return self._bank.ledger.query_transfers(query)


class _Pool:
    """Sends the batches in turn, as a WorkerPool with one worker does."""

    may_have_happened = False
    trouble = ""

    def __init__(self, options, submit, *, on_answer, on_notice):
        self._submit = submit
        self._on_answer = on_answer

    async def run(self, batches):
        process = _PROCESS.get()
        process.phase = Phase.SENDING
        for sent_count, batch in enumerate(batches):
            if process.kill == (Phase.SENDING, sent_count):
                raise _KilledError
            self._on_answer(batch, await self._submit(batch, 1) if batch.items else b"")
        if process.kill:
            raise _KilledError
        return PoolEnding.DONE


@contextmanager
def stand_ins():
    """Let `run_pay` work while the block runs."""
    with (
        patch("raftpay.payment_files.run.AsyncClient", _Client),
        patch("raftpay.payment_files.run.WorkerPool", _Pool),
        patch("os.fsync", lambda _: None),
    ):
        yield


async def run_pay(process, path, **options):
    """Return a `Finished`, or the message with which `pay` sent nothing, or None if the command was killed."""
    _PROCESS.set(process)
    try:
        summary = await PayRun(PayOptions(path, ["nowhere"], **options)).pay()
    except ConfigError as error:
        return str(error).replace(f"{path.parent}/", "")
    except _KilledError:
        return None
    rows = csv.DictReader(summary.report.read_text().splitlines()) if summary.report else ()
    return Finished(summary, {int(row["line"]): row["result"] for row in rows})
