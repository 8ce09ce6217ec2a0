"""Which handlers want which events: in this process, and in all processes that share the database.

A process stores its subscriptions when it adds an entry or does a worker's round. They stay until a person removes
them, because a worker cannot tell a handler that was removed from one that is newer than its own code.
"""

import time
from collections.abc import Callable, Iterator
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


def is_about(event: Change, topic: str) -> bool:
    kind, _, prefix = topic.partition(" ")
    return event.kind == kind and any(id_.startswith(prefix) for id_ in (event.account_id, *_accounts_of(event)))


def _accounts_of(event: Change) -> list[str]:
    legs = event.transaction.legs if event.transaction else filter(None, [event.transfer])
    return [id_ for leg in legs for id_ in (leg.debit_account, leg.credit_account)]


class EventHandlers:
    """This process's handlers. A *topic* is a kind of event, which a space and a prefix of accounts may follow."""

    def __init__(self, events_from: EventsFrom) -> None:
        if events_from not in get_args(EventsFrom.__value__):
            raise OutboxError(f"events_from: found {events_from!r}, expected 'start' or 'end'")
        self.events_from = events_from
        # For each kind, the names of its handlers, each with its topics and the function that gives an event's key.
        self.by_kind: dict[str, dict[str, tuple[list[str], Callable[[Change], str]]]] = {}

    def subscribe(
        self, kinds: tuple[str, ...], name: str, key: Callable[[Change], str], prefixes: tuple[str, ...]
    ) -> None:
        if not kinds or any(kind not in KINDS for kind in kinds):
            raise OutboxError(f"on_event: found {list(kinds)}, expected one or more of {', '.join(KINDS)}")
        for kind in kinds:
            self.by_kind.setdefault(kind, {})[name] = [f"{kind} {prefix}".rstrip() for prefix in prefixes], key

    def wanting(self, event: Change) -> Iterator[tuple[str, Callable[[Change], str]]]:
        """Yield the name and key function of each handler that wants the event."""
        for name, (topics, key) in self.by_kind.get(event.kind, {}).items():
            if any(is_about(event, topic) for topic in topics):
                yield name, key

    def begin_at_end(self) -> bool:
        return bool(self.by_kind) and self.events_from == "end"

    @property
    def pairs(self) -> list[tuple[str, str]]:
        """Each handler's name with each of its topics. They are sorted, so that all processes lock them in order."""
        return sorted(
            (name, topic) for names in self.by_kind.values() for name, (topics, _) in names.items() for topic in topics
        )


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
