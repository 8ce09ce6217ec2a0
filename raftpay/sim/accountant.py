"""A program that sums balances through all faults, in parts so small that payments and elections come between them.

Each answer must be what the ledger's events add up to at its position (mirror.py), and no older than what payers had
been told. A past time must give what was answered then. Called by workload.py and run.py.
"""

import asyncio
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from raftpay.client.sums import BalanceAggregator
from raftpay.errors import CursorLost, NotCommitted
from raftpay.ledger import BalanceSheet, BalancesQuery, GroupTotals, Ledger
from raftpay.ledger.cursors import Lineages
from raftpay.operations import Operations
from raftpay.sim.clients import DEADLINES_S, RETRY_AFTER_S, ClientProcess
from raftpay.sim.mirror import LedgerMirror
from raftpay.sim.readers import all_changes
from raftpay.sim.trace import SimTrace

# A line for each of the payers' accounts. Those whose balances a fault alters begin with another letter.
_PER_ACCOUNT_QUERY: Final = BalancesQuery("a", depth=9)
_SUMS_MAX: Final = 24
_SUMS_PROPERTY: Final = "sums are exact"


class BalanceSheetReader:
    """sheets: its answers about the present."""

    def __init__(self, program: ClientProcess, trace: SimTrace) -> None:
        self.program, self._trace = program, trace
        self.sheets: list[BalanceSheet] = []

    async def live(self) -> None:
        rng, client_history = self.program.rng, self.program.client_history
        while len(self.sheets) < _SUMS_MAX:
            await asyncio.sleep(rng.uniform(0.05, 0.5))
            try:
                known = client_history.latest_time
                self.sheets.append(await self._sum(_PER_ACCOUNT_QUERY))
                earlier = rng.choice(self.sheets)
                again = await self._sum(replace(_PER_ACCOUNT_QUERY, at=earlier.time))
            except CursorLost as error:
                if not client_history.has_lost_writes:
                    raise self._trace.violated(
                        _SUMS_PROPERTY, f"nothing was lost, but a sum is told: {error}"
                    ) from error
            if client_history.has_lost_writes:
                return
            if self.sheets[-1].time < known:
                raise self._trace.violated(
                    _SUMS_PROPERTY, f"{self.sheets[-1]} lacks a payment that was answered at {known}"
                )
            if again.items != earlier.items:
                raise self._trace.violated(
                    _SUMS_PROPERTY, f"{earlier} was answered, and later for the same time {again}"
                )

    async def _sum(self, query: BalancesQuery) -> BalanceSheet:
        aggregator, rng = BalanceAggregator(query), self.program.rng
        while True:
            request = replace(aggregator.request, work_max=rng.choice((2, 5, 20, 500)))
            with suppress(NotCommitted):
                part = await self.program.client._ask(Operations.balances, request, deadline_s=rng.choice(DEADLINES_S))
                if sheet := aggregator.take(part):
                    return sheet
            await asyncio.sleep(rng.uniform(*RETRY_AFTER_S))

    def check(self, ledger: Ledger) -> None:
        """ledger: with everything that was committed. After a loss, it may lack what was summed."""
        if self.program.client_history.has_lost_writes:
            return
        mirror, waiting = LedgerMirror(), [sheet for sheet in self.sheets if sheet.items]
        for change in all_changes(ledger, Lineages("0")):
            mirror.add(change)
            while waiting and waiting[0].position.split("-")[1:3] == change.cursor.split("-")[1:3]:
                expected = [
                    GroupTotals(
                        id_, a.currency, 1, a.debits_pending, a.debits_posted, a.credits_pending, a.credits_posted
                    )
                    for id_, a in sorted(mirror.accounts.items())
                    if id_.startswith(_PER_ACCOUNT_QUERY.prefix)
                ]
                if (sheet := waiting.pop(0)).items != expected or change.is_linked:
                    raise self._trace.violated(_SUMS_PROPERTY, f"{sheet} was answered; the events give {expected}")
        if waiting:
            raise self._trace.violated(_SUMS_PROPERTY, f"the ledger never was at the position of {waiting[0]}")
