"""Sends the missing entries again, without their handlers, and in turns with the other outboxes of the ledger.

The leader hands out the turns, and applies the requests by the rules of model/lost_requests.py. Nothing is sent after a
refused request, because a later one could take the money that it needs.
"""

import time
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import msgpack

from raftpay import Account, CreateAccountResult, CreateTransferResult, OperatorResult, Transaction, Transfer
from raftpay.model import TIME_MAX
from raftpay.model.protocol import LostRequests, OperateRequest
from raftpay.model.results import Result
from raftpay.outbox import statements
from raftpay.outbox.binding import DEADLINE_S
from raftpay.outbox.entries import Freeze
from raftpay.outbox.missing import LostEntry, MissingEntries
from raftpay.outbox.store import OutboxStore, result_of

OTHERS_FIRST: Final = (
    "Another application's lost payments must come back first, and its outbox has yet to repeat them. If this lasts, "
    "end that outbox's pause."
)
# A worker asks again every 5 seconds, so with this it waits for its turn all the time.
_PATIENCE_S: Final = 5.0
_ANNOUNCE_S: Final = 5.0
_WEIGHT_MAX: Final = 1000
_RESULTS: Final[dict[type, type[Result]]] = {Account: CreateAccountResult, Freeze: OperatorResult}


class Repeater[Tx]:
    """`sender` is this outbox's name for the leader. `is_open` says that the loss is open."""

    def __init__(self, store: OutboxStore[Tx], missing: MissingEntries[Tx], sender: str, *, is_open: bool) -> None:
        self._store = store
        self._missing = missing
        self._sender = sender
        self._is_open = is_open
        self._next_announcement_s = 0.0

    async def announce(self, next_time: int | None = None) -> None:
        """Tell the other outboxes that they must wait from this time on, by default that of the first missing row."""
        if next_time is None:
            next_time = await self._missing.first_time()
        client = await self._missing.client_for()
        await result_of(client.repeat_turn(self._sender, next_time, waits=False, deadline_s=DEADLINE_S))
        self._next_announcement_s = time.monotonic() + _ANNOUNCE_S

    async def keep_place(self) -> None:
        """Call this during long work, because the leader forgets an outbox that falls silent."""
        if time.monotonic() >= self._next_announcement_s:
            await self.announce()

    async def repeat(self) -> str:
        """Return "" once no outbox has anything left to repeat. Otherwise return OTHERS_FIRST, or a refusal."""
        client = await self._missing.client_for()
        patience_ends_s = time.monotonic() + _PATIENCE_S
        while True:
            next_time = await self._missing.first_time()
            if next_time == TIME_MAX and not self._is_open:
                return ""
            turn = await result_of(client.repeat_turn(self._sender, next_time, waits=True, deadline_s=DEADLINE_S))
            if not turn.is_due:
                if not turn.is_gathering and time.monotonic() >= patience_ends_s:
                    return OTHERS_FIRST
                continue
            if next_time == TIME_MAX:
                return ""
            if next_time > turn.now and await self._store.run(statements.DROP_EXPIRIES, time=turn.now):
                continue
            async for page in self._missing.pages(until=min(turn.until, max(turn.now, next_time))):
                for batch in _batches(page):
                    if refusal := await self._send(batch):
                        await self.announce()
                        return refusal
                    await self.keep_place()
            patience_ends_s = time.monotonic() + _PATIENCE_S

    async def _send(self, rows: Sequence[LostEntry]) -> str:
        """Repeat rows of one kind, and return the first refusal, or ""."""
        first = rows[0]
        client = await self._missing.client_for(first.request)
        while rows:
            at, count, result = await result_of(client.repeat_lost(_as_lost_requests(rows), deadline_s=DEADLINE_S))
            if first.request is None or isinstance(first.request, Freeze):
                # These pass even if the ledger has them already, and a lookup may not find them afterwards.
                await self._missing.unmark({row.entry.number: at for row in rows[:count]})
                return f"{rows[count].entry.request_id}: {_name_of_result(first, result)}" if result else ""
            # The refused request may be one that another process has just brought back, and the next ones too.
            absent = await self._missing.compare(rows)
            if absent and count < len(rows) and absent[0] is rows[count]:
                return f"{absent[0].entry.request_id}: {_name_of_result(first, result)}"
            rows = absent
        return ""


def _batches(page: Sequence[LostEntry]) -> Iterator[list[LostEntry]]:
    batch: list[LostEntry] = []
    weight = 0
    for row in page:
        # A transfer weighs one, and so does each further 512 bytes. A reversal of version 1 does not list its legs.
        leg_count = row.request.weight if isinstance(row.request, Transaction) else 1
        row_weight = leg_count + len(msgpack.encode(row.request)) // 512
        if batch and (weight + row_weight > _WEIGHT_MAX or type(row.request) is not type(batch[0].request)):
            yield batch
            batch, weight = [], 0
        batch.append(row)
        weight += row_weight
    yield batch


def _as_lost_requests(rows: Sequence[LostEntry]) -> LostRequests:
    requests = [row.request for row in rows]
    return LostRequests(
        [row.entry.ledger_time for row in rows],
        accounts=[request for request in requests if isinstance(request, Account)],
        transfers=[request for request in requests if isinstance(request, Transfer)],
        transactions=[request for request in requests if isinstance(request, Transaction)],
        freezes=[
            OperateRequest(freeze.action, freeze.id, 0, freeze.only, freeze.reason, freeze.freeze_id)
            for freeze in requests
            if isinstance(freeze, Freeze)
        ],
        expiries=[(row.entry.request_id, row.entry.body) for row in rows if row.request is None],
    )


def _name_of_result(row: LostEntry, number: int) -> str:
    results = _RESULTS.get(type(row.request), CreateTransferResult)
    return results(number).wire_name if number in results else "it is malformed, or dated after the nodes' clocks"
