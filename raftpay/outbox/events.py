"""Copies the ledger's events into the outbox, in one transaction with the cursor. They are then handled like requests.

An event has the key of its hold, transfer or account, which is also a request's default key. So the expiry of a hold
is handled after the outcome of the request that placed it, and a handler that raises holds up only that key.
"""

import time
from collections.abc import Callable
from typing import Final, Literal, get_args

import msgspec

from raftpay import Change, ChangePage, CursorLost
from raftpay.outbox import statements
from raftpay.outbox.binding import DEADLINE_S, LedgerBinding
from raftpay.outbox.entries import OutboxError, check_key
from raftpay.outbox.store import OutboxState, OutboxStore, json_text, log, result_of

type EventsFrom = Literal["start", "end"]

# A kind that is misspelt would never be handled, and its events would be gone once the cursor has passed them.
KINDS: Final = (
    *("account.opened", "account.frozen", "account.unfrozen", "account.limit_set", "account.metadata_set"),
    *("transfer.made", "transfer.reversed", "transaction.made"),
    *("hold.placed", "hold.posted", "hold.voided", "hold.expired", "hold.adjusted", "hold.continued"),
)


def subject_of(event: Change) -> str:
    """Return the id of the hold, transfer, transaction or account that an event is about."""
    if transfer := event.transfer:
        return transfer.hold_id or transfer.id
    record = event.transaction or event.account
    return record.id if record else event.account_id


class EventHandlers:
    """The names of the handlers for each kind of event, each with the function that gives an event's key."""

    def __init__(self, events_from: EventsFrom) -> None:
        if events_from not in get_args(EventsFrom.__value__):
            raise OutboxError(f"events_from: found {events_from!r}, expected 'start' or 'end'")
        self.events_from = events_from
        self.by_kind: dict[str, dict[str, Callable[[Change], str]]] = {}

    def subscribe(self, kinds: tuple[str, ...], name: str, key: Callable[[Change], str]) -> None:
        if not kinds or any(kind not in KINDS for kind in kinds):
            raise OutboxError(f"on_event: found {list(kinds)}, expected one or more of {', '.join(KINDS)}")
        for kind in kinds:
            self.by_kind.setdefault(kind, {})[name] = key

    def begin_at_end(self) -> bool:
        return bool(self.by_kind) and self.events_from == "end"


class EventCopier[Tx]:
    def __init__(self, store: OutboxStore[Tx], binding: LedgerBinding[Tx], handlers: EventHandlers) -> None:
        self._store = store
        self._binding = binding
        self._handlers = handlers

    async def read(self, state: OutboxState) -> bool:
        """Copy one page of events, or rewind. Return whether there is more to do."""
        if not self._handlers.by_kind:
            return False
        try:
            page = await self._page(state.cursor or self._handlers.events_from)
        except CursorLost as lost:
            await self._rewind(state, *await self._rewind_point(state, lost))
            return True
        if page.cursor == state.cursor:
            return False
        rows = [
            (event.sequence, _key_of(event, key), event.cursor, json_text(event), name, event.time)
            for event in page.items
            for name, key in self._handlers.by_kind.get(event.kind, {}).items()
        ]
        forks = json_text([(loss.rewind_to, loss.sequence) for loss in page.losses])
        async with self._store.transaction() as tx:
            moved = await self._store.execute(
                tx, statements.MOVE_CURSOR, old=state.cursor, new=page.cursor, forks=forks
            )
            # If another worker has moved the cursor, that one has copied these events.
            if moved and rows:
                await self._store.execute(tx, statements.ADD_EVENTS, rows=rows, now=time.time_ns())
        return not page.is_end

    async def _page(self, cursor: str) -> ChangePage:
        client = self._binding.client
        return await result_of(client.changes_page(cursor, rewinds=True, internal=False, deadline_s=DEADLINE_S))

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
        values = {"sequence": sequence, "now": time.time_ns()}
        execute = self._store.execute
        async with self._store.transaction() as tx:
            if not await execute(tx, statements.MOVE_CURSOR, old=state.cursor, new=cursor, forks=state.forks):
                return
            # This statement waits for any handler that is at work, so that the next one sees its event as done.
            await execute(tx, statements.DROP_EVENTS, state="waiting", **values)
            await execute(tx, statements.ADD_UNDOING, **values)
            await execute(tx, statements.DROP_EVENTS, state="done", **values)
            await execute(tx, statements.WAKE_ALL)
        log.warning("the ledger has lost its events after number %d, so those that were handled are undone", sequence)


def _key_of(event: Change, key: Callable[[Change], str]) -> str:
    try:
        return check_key(key(event))
    except Exception:  # noqa: BLE001 - one event must not stop all later ones
        log.exception("the key function has failed for the event %s, which gets its default key", event.cursor)
        return subject_of(event)
