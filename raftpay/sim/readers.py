"""A program that follows the ledger's events through all faults, and keeps nothing but its cursor over a restart.

Its events must be exactly those of the log, without a gap or a double, and must rebuild every account (mirror.py). Its
cursor may be refused only after a recovery with loss; it then starts again. Called by workload.py and run.py.
"""

import asyncio
from collections.abc import Iterator
from typing import Final

from raftpay.errors import CursorLost, NotCommitted
from raftpay.ledger import QUERY_LIMIT_MAX, AccountsQuery, Change, Ledger
from raftpay.ledger.slices import at_once
from raftpay.operations import ChangesAfter
from raftpay.recovery.comparing import pages
from raftpay.service.tails import changes_after
from raftpay.sim.clients import AGAIN_S, DEADLINES_S, Program
from raftpay.sim.history import timeline_in
from raftpay.sim.mirror import Mirror, WrongChangeError
from raftpay.sim.trace import Trace

LIMITS: Final = (1, 7, 100)
WAITS_S: Final = (0.0, 0.3, 3.0)
_NAME: Final = "the events are those of the log"


class Reader:
    """is_done: it has reached the end after `catch_up`."""

    def __init__(self, program: Program, trace: Trace) -> None:
        self.program, self._trace = program, trace
        self._mirror = Mirror()
        self._seen: list[Change] = []
        self._is_hurried = self.is_done = False

    def catch_up(self) -> None:
        """Read to the end, and stop there."""
        self._is_hurried = True

    async def live(self) -> None:
        rng = self.program.rng
        while not self.is_done:
            is_last = self._is_hurried
            limit, wait_s = (QUERY_LIMIT_MAX, 0.0) if is_last else (rng.choice(LIMITS), rng.choice(WAITS_S))
            try:
                page = await self.program.client.changes_page(
                    self._mirror.cursor, limit=limit, wait_s=wait_s, deadline_s=rng.choice(DEADLINES_S)
                )
            except CursorLost as error:
                if not self.program.told.is_torn:
                    raise self._trace.violated(_NAME, f"nothing was lost, but a reader is told: {error}") from error
                self._mirror, self._seen = Mirror(), []
            except NotCommitted:
                pass
            else:
                self._take(page.items)
                self.is_done = is_last and page.is_end
            await asyncio.sleep(rng.uniform(*AGAIN_S))

    def _take(self, changes: list[Change]) -> None:
        if changes and changes[-1].is_linked:
            raise self._trace.violated(_NAME, f"a page ends inside a chain, with {changes[-1]}")
        try:
            for change in changes:
                self._mirror.add(change)
        except WrongChangeError as error:
            raise self._trace.violated(_NAME, str(error)) from error
        self._seen += changes

    def check(self, ledger: Ledger) -> None:
        """ledger: with everything that was committed. Only expiries can have come since the reader stopped."""
        logged, count = list(_all_of(ledger, timeline_in(self._mirror.cursor))), len(self._seen)
        if logged[:count] != self._seen or any(change.kind != "hold.expired" for change in logged[count:]):
            wrong = next((one for one, other in zip(self._seen, logged, strict=False) if one != other), None)
            raise self._trace.violated(_NAME, f"of {len(logged)} it has read {count}; the first wrong one: {wrong}")
        self._take(logged[count:])
        try:
            self._mirror.check(one for page in pages(ledger.list_accounts, AccountsQuery()) for one in page)
        except WrongChangeError as error:
            raise self._trace.violated(_NAME, str(error)) from error


def _all_of(ledger: Ledger, timeline: str) -> Iterator[Change]:
    after, is_end = "start", False
    while not is_end:
        page = at_once(changes_after(ledger, ChangesAfter(after), timeline))
        yield from page.items
        after, is_end = page.cursor, page.is_end
