"""Copies the ledger's events into the outbox, in one transaction with the cursor. They are then handled like requests.

An event has the key of its hold, transfer or account, which is also a request's default key. So the expiry of a hold
is handled after the outcome of the request that placed it, and a handler that raises holds up only that key.

All handlers share one cursor, which keeps that order among them. So only a worker that has every subscribed handler may
move it. During a rolling deployment, an old worker leaves the events to a new one.
"""

import contextlib
import json
import time
from collections.abc import Callable
from typing import Final

import msgspec

from raftpay import Change, ChangePage, CursorLost
from raftpay.client.changes import PAGE_EVENTS
from raftpay.outbox import statements
from raftpay.outbox.binding import DEADLINE_S, LedgerBinding
from raftpay.outbox.entries import OutboxError, check_key
from raftpay.outbox.late_captures import with_late_captures
from raftpay.outbox.recording import error_text, is_outage
from raftpay.outbox.rewinding import FeedPlace, last_shared
from raftpay.outbox.store import OutboxState, OutboxStore, json_text, log, result_of
from raftpay.outbox.subscriptions import EventHandlers, Subscriptions

# A worker that lacks a handler reports that once no other worker has moved the cursor for this long.
_STALL_S: Final = 5.0


def subject_of(event: Change) -> str:
    """Return the id of the hold, transfer, transaction or account that an event is about."""
    if transfer := event.transfer:
        return transfer.hold_id or transfer.id
    record = event.transaction or event.account
    return record.id if record else event.account_id


class EventCopier[Tx]:
    def __init__(
        self,
        store: OutboxStore[Tx],
        binding: LedgerBinding[Tx],
        handlers: EventHandlers,
        subscriptions: Subscriptions[Tx],
    ) -> None:
        self._store = store
        self._binding = binding
        self._handlers = handlers
        self.subscriptions = subscriptions
        # The cursor after which this worker has seen an event that it may not copy, and since when.
        self._left_at: tuple[str, float] | None = None

    async def read(self, state: OutboxState, lacking: list[str]) -> bool:
        """Copy one page of events, or rewind, unless this worker is `lacking` handlers. Return whether more is left."""
        if lacking:
            await self._watch(state, lacking)
        if lacking or not self._handlers.by_kind:
            return False
        try:
            return await self._copy(state)
        except Exception as error:
            if not (is_outage(error) or state.stalled):
                await self._store.run(statements.STALL, stalled=error_text(error), cursor=state.cursor)
            raise

    async def _watch(self, state: OutboxState, lacking: list[str]) -> None:
        """Record a stall if events wait, and no worker with all handlers copies them."""
        if state.stalled:
            return
        if self._left_at is None or self._left_at[0] != state.cursor:
            with contextlib.suppress(CursorLost):
                if (await self._page(state.cursor or self._handlers.events_from, limit=1)).cursor == state.cursor:
                    return
            self._left_at = state.cursor, time.monotonic()
        if time.monotonic() - self._left_at[1] >= _STALL_S:
            stalled = (
                f"No worker has all handlers of events: one lacks {', '.join(lacking)}. Start a worker with the newest "
                "code. If you have removed or narrowed such a handler, run the command `unsubscribe` with its name."
            )
            await self._store.run(statements.STALL, stalled=stalled, cursor=state.cursor)
            log.error("the ledger's events wait. %s", stalled)

    async def _copy(self, state: OutboxState) -> bool:
        try:
            page = await self._page(state.cursor or self._handlers.events_from)
        except CursorLost as lost:
            rewound = FeedPlace(*await self._rewind_point(state, lost))
            await self._rewind(state, *await last_shared(self._store, state, rewound, self._page))
            return True
        if page.cursor == state.cursor and not state.stalled:
            return False
        if await self._is_ahead_of_repeats(state, page):
            return False
        rows = [
            (event.sequence, _key_of(event, key), event.cursor, _ascii_json(event), name, event.time)
            for event in page.items
            for name, key in self._handlers.wanting(event)
        ]
        forks = json_text([(loss.rewind_to, loss.sequence) for loss in page.losses])
        # A handler that was subscribed before any of these events happened is seen by now.
        if await self.subscriptions.renew():
            return False
        async with self._store.transaction() as tx:
            moved = await self._store.execute(
                tx, statements.MOVE_CURSOR, old=state.cursor, new=page.cursor, forks=forks
            )
            # If another worker has moved the cursor, that one has copied these events.
            if moved and rows:
                await self._store.execute(tx, statements.ADD_EVENTS, rows=rows)
        return not page.is_end

    async def _is_ahead_of_repeats(self, state: OutboxState, page: ChangePage) -> bool:
        """Return whether the page has an expiry from a recovered ledger, for which the outbox has yet to pause."""
        if not page.losses or all(event.kind != "hold.expired" for event in page.items):
            return False
        return f"{(await self._binding.describe(state.ledger_id)).lineage:x}" != state.lineage

    async def _page(self, cursor: str, limit: int = PAGE_EVENTS) -> ChangePage:
        client = self._binding.client
        read = client.changes_page(cursor, limit=limit, rewinds=True, internal=False, deadline_s=DEADLINE_S)
        return await with_late_captures(client, await result_of(read))

    async def _rewind_point(self, state: OutboxState, lost: CursorLost) -> tuple[str, int]:
        """Return the cursor and the sequence number of the last event that the ledger still has."""
        if lost.rewind_to:
            return lost.rewind_to, lost.sequence
        await self._binding.describe(state.ledger_id)
        # A restore to a time before an earlier recovery knows nothing of the lineage which that recovery began.
        for cursor, sequence in reversed(msgspec.json.decode(state.forks, type=list[tuple[str, int]])):
            try:
                await self._page(cursor)
            except CursorLost as earlier:
                if earlier.rewind_to:
                    return earlier.rewind_to, earlier.sequence
            else:
                return cursor, sequence
        raise OutboxError(
            f"the outbox's cursor of events, {state.cursor}, belongs to another ledger than the one that this program "
            "has reached, so it is unknown which events have been handled. Check the addresses of the cluster and of "
            "the database. If they are right, compare the events with your data, and store the cursor of the last one "
            "that was handled in the table raftpay_state"
        ) from lost

    async def _rewind(self, state: OutboxState, cursor: str, sequence: int) -> None:
        """Drop the lost events that are not handled yet, and add an entry that undoes each other one, newest first."""
        execute = self._store.execute
        async with self._store.transaction() as tx:
            if not await execute(tx, statements.MOVE_CURSOR, old=state.cursor, new=cursor, forks=state.forks):
                return
            # This statement waits for any handler that is at work, so that the next one sees its event as done.
            await execute(tx, statements.DROP_EVENTS, state="waiting", sequence=sequence)
            await execute(tx, statements.ADD_UNDOING, sequence=sequence)
            await execute(tx, statements.DROP_EVENTS, state="done", sequence=sequence)
            await execute(tx, statements.WAKE_ALL)
        log.warning("the ledger has lost its events after number %d, so those that were handled are undone", sequence)


def _ascii_json(event: Change) -> str:
    """Any program can put any character into an event, and a database in LATIN1 would refuse most of them."""
    text = json_text(event)
    return text if text.isascii() else json.dumps(json.loads(text), separators=(",", ":"))


def _key_of(event: Change, key: Callable[[Change], str]) -> str:
    try:
        return check_key(key(event))
    except Exception:  # noqa: BLE001 - one event must not stop all later ones
        log.exception("the key function has failed for the event %s, which gets its default key", event.cursor)
        return subject_of(event)
