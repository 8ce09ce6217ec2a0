"""Which handlers want which events: in this process, and in all processes that share the database.

A process stores its subscriptions when it adds an entry or does a worker's round. They stay until a person removes
them, because a worker cannot tell a handler that was removed from one that is newer than its own code.
"""

import time
from collections.abc import Callable
from typing import Final, Literal, get_args

from raftpay import Change
from raftpay.outbox import statements
from raftpay.outbox.entries import OutboxError
from raftpay.outbox.store import OutboxStore

type EventsFrom = Literal["start", "end"]

# A kind that is misspelt would never be handled, and its events would be gone once the cursor has passed them.
KINDS: Final = (
    *("account.opened", "account.frozen", "account.unfrozen", "account.limit_set", "account.metadata_set"),
    *("transfer.made", "transfer.reversed", "transaction.made"),
    *("hold.placed", "hold.posted", "hold.voided", "hold.expired", "hold.adjusted", "hold.continued"),
)
_RENEW_S: Final = 5.0
# For this long after a caller's transaction has stored subscriptions, it may still be rolled back.
_DOUBT_S: Final = 60.0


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

    @property
    def pairs(self) -> list[tuple[str, str]]:
        """Each handler's name with each of its kinds. They are sorted, so that two processes lock them in one order."""
        return sorted((name, kind) for kind, names in self.by_kind.items() for name in names)


class Subscriptions[Tx]:
    def __init__(self, store: OutboxStore[Tx], handlers: EventHandlers) -> None:
        self._store = store
        self._handlers = handlers
        self._next_renewal_s = 0.0
        self._doubt_ends_s = 0.0

    async def renew(self) -> list[str]:
        """Store this process's subscriptions, and return the stored ones that it lacks, as text for a message."""
        own = self._handlers.pairs
        stored = {(name, kind) for name, kind, _ in await self._store.run(statements.SUBSCRIPTIONS)}
        if not stored.issuperset(own):
            await self._store.run(statements.SUBSCRIBE, rows=own)
        return [f"{name} for {kind}" for name, kind in sorted(stored.difference(own))]

    async def renew_with(self, tx: Tx) -> None:
        """Store them together with a caller's entry, whose events may come before any new worker has started."""
        if not self._handlers.by_kind or (now_s := time.monotonic()) < self._next_renewal_s:
            return
        if await self._store.execute(tx, statements.SUBSCRIBE, rows=self._handlers.pairs):
            self._doubt_ends_s = now_s + _DOUBT_S
        elif now_s >= self._doubt_ends_s:
            self._next_renewal_s = now_s + _RENEW_S

    async def remove(self, name: str) -> list[str]:
        """Remove the handler's subscriptions that this process lacks, and return their kinds."""
        async with self._store.transaction() as tx:
            rows = await self._store.execute(tx, statements.UNSUBSCRIBE, handler=name, rows=self._handlers.pairs)
            if rows:
                await self._store.execute(tx, statements.END_STALL)
        if not rows and (lacking := await self.renew()):
            raise OutboxError(f"nothing was unsubscribed: found {name!r}, but this program lacks {', '.join(lacking)}")
        return sorted(kind for (kind,) in rows)
