"""Finds the last event that the outbox and a recovered ledger share.

A recovery tells readers how far to rewind. If it cannot tell when its loss began, that is the start of the ledger, and
rewinding so far would undo and repeat the work of all events. So the stored events are compared first.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final, NamedTuple

from raftpay import Change, ChangePage
from raftpay.model.change_feed import order_of
from raftpay.outbox import statements
from raftpay.outbox.store import OutboxState, OutboxStore
from raftpay.outbox.subscriptions import is_about

_PAGE: Final = 1000


class FeedPlace(NamedTuple):
    """A cursor, and the sequence number after which the stored events are lost."""

    cursor: str
    sequence: int


class _StoredEvent(NamedTuple):
    sequence: int
    time: int
    handler: str


async def last_shared[Tx](
    store: OutboxStore[Tx], state: OutboxState, rewound: FeedPlace, read: Callable[[str], Awaitable[ChangePage]]
) -> FeedPlace:
    """Return how far from `rewound` on the ledger has exactly the events that the outbox has copied."""
    subscriptions = await store.run(statements.SUBSCRIPTIONS)
    first_stored = await anext(_stored_events(store, rewound.sequence), None)
    # Nothing was copied before this time, or else it is pruned.
    times = [added_at for *_, added_at in subscriptions] + ([first_stored.time] if first_stored else [])
    begin = f"@{max(state.pruned_until + 1, min(times, default=0))}"
    first = next(iter((await read(begin)).items), None)
    is_shortcut = first is not None and order_of(rewound.cursor) < order_of(first.cursor) <= order_of(state.cursor)
    place = FeedPlace(begin, first.sequence - 1) if first and is_shortcut else rewound
    stored_events = _stored_events(store, place.sequence)
    stored = await anext(stored_events, None)
    async for event in _events(read, place.cursor):
        handlers = set[str]()
        while stored is not None and stored.sequence <= event.sequence:
            if (stored.sequence, stored.time) != (event.sequence, event.time):
                return place
            handlers.add(stored.handler)
            stored = await anext(stored_events, None)
        # The outbox may have read on across a rollback, and so have passed over this event.
        wanting = {name for name, topic, added_at in subscriptions if added_at < event.time and is_about(event, topic)}
        is_unseen = event.time > state.pruned_until and not wanting <= handlers
        if is_unseen or order_of(event.cursor) > order_of(state.cursor):
            return place
        if not event.is_linked:
            place = FeedPlace(event.cursor, event.sequence)
    return place


async def _events(read: Callable[[str], Awaitable[ChangePage]], cursor: str) -> AsyncIterator[Change]:
    while True:
        page = await read(cursor)
        for event in page.items:
            yield event
        if page.is_end:
            return
        cursor = page.cursor


async def _stored_events[Tx](store: OutboxStore[Tx], after: int) -> AsyncIterator[_StoredEvent]:
    number = 0
    while rows := await store.run(statements.KEPT_EVENTS, number=number, sequence=after, limit=_PAGE):
        for _, *fields in rows:
            yield _StoredEvent(*fields)
        number = rows[-1][0]
