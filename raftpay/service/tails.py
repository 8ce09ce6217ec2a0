"""Readers of the ledger's events: their cursors, and their waits at the end.

A node keeps nothing for a reader between two requests, and only a timer for one that waits. A cursor names a position
(ledger/changes.py) and the *timeline* that it belongs to: the bootstrap id of the cluster since which nothing was lost.
A standby shares it, and keeps it over a switch. Every restore, promotion and copy begins a new one.
"""

import asyncio
import re
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from raftpay.config import LimitsConfig
from raftpay.errors import CursorLost, NotCommitted, Rejected
from raftpay.ledger import TIME_MAX, ChangePage, Ledger
from raftpay.ledger.changes import Position
from raftpay.ledger.slices import Slices
from raftpay.operations import ChangesAfter
from raftpay.replica.epochs import Epoch
from raftpay.replica.replica import Replica
from raftpay.service.calls import OVERLOADED, UNAVAILABLE, Call

_CURSOR: Final = re.compile(
    r"((?P<timeline>[0-9a-f]{1,16}-)(?P<row>[0-9]{1,19})-(?P<account>[0-9]{1,19}))?(@(?P<time>[0-9]{1,19}))?"
)


def timeline_of(epoch: Epoch, founding_id: int) -> str:
    """What the cursors of this cluster begin with."""
    # Lineage 0 is that of every new ledger, and would not tell them apart.
    while not epoch.lineage and epoch.origin is not None:
        epoch, founding_id = epoch.origin, epoch.origin_id
    return f"{epoch.lineage or founding_id:x}-"


def _position(ledger: Ledger, after: str, timeline: str) -> Position | None:
    """None if this ledger does not have it, or not yet."""
    if after in ("start", "end"):
        return ledger.changes.start if after == "start" else ledger.changes.end
    found = _CURSOR.fullmatch(after)
    if found is None or found["timeline"] != timeline:
        return None
    position = Position(int(found["row"]), int(found["account"]))
    return position if ledger.changes.has(position) else None


def changes_after(ledger: Ledger, asked: ChangesAfter, timeline: str, prefix: str = "") -> Slices[ChangePage]:
    """The answer. prefix: of the caller's accounts. Raises Rejected, or NotCommitted if another node may know."""
    after, found = asked.after[:80], _CURSOR.fullmatch(asked.after)
    since = min(int(found["time"] or 0), TIME_MAX) if found else 0
    if found and after.startswith("@"):
        position: Position | None = yield from ledger.changes.before(since)
    else:
        position = _position(ledger, asked.after, timeline)
    if position is not None:
        return (
            yield from ledger.changes.page(position, limit=asked.limit, timeline=timeline, prefix=prefix, since=since)
        )
    if after == "end":
        raise Rejected(
            "the end of the events is not known while a node has an older release: upgrade all nodes, then wait ten "
            "seconds. Until then, read from the start",
            code="unsupported",
        )
    if not found or not after:
        raise Rejected(
            f"after: found {after!r}, expected the cursor of a change, 'start', 'end' or '@NANOSECONDS'", field="after"
        )
    if asked.read == "local" and (after.startswith(timeline) or not ledger.time):
        raise NotCommitted(f"this node has not come as far as {after} yet; ask another one")
    raise CursorLost(
        f"after: {after!r} belongs to another ledger, or to this one before it was restored, so events that you have "
        "read may be gone. Read again from the start, or from a time before the loss, and compare with what you have"
    )


class Tails:
    """Holds back the calls that have nothing to read yet. answer: treats a call as any other query."""

    def __init__(self, replica: Replica, limits: LimitsConfig, answer: Callable[[Call, ChangesAfter], None]) -> None:
        self._replica, self._answer = replica, answer
        self._waiting_max = limits.queue_requests_max
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[Call, tuple[ChangesAfter, asyncio.TimerHandle]] = {}
        # Where they wait.
        self._end = replica.ledger.changes.extent
        replica.machine.on_applied.append(self._look)

    def submit(self, call: Call, asked: ChangesAfter) -> None:
        replica = self._replica
        position = _position(replica.ledger, asked.after, timeline_of(replica.machine.epoch, replica.raft.founding_id))
        if position is None:
            # This node may only be behind: it must be up to date before it calls a cursor lost.
            self._answer(call, asked if asked.read == "local" else replace(asked, read="linearizable"))
        elif not asked.wait_s or asked.after == "end" or not replica.ledger.changes.is_end(position):
            self._answer(call, asked)
        elif len(self._waiting) >= self._waiting_max:
            call.refuse(OVERLOADED, f"{len(self._waiting)} readers are waiting already (queue_requests_max)")
        else:
            self._look()
            self._end = replica.ledger.changes.extent
            self._waiting[call] = asked, self._loop.call_later(asked.wait_s, self._wake, call)

    def close(self) -> None:
        """Refuse the calls that wait."""
        while self._waiting:
            call, (_, timer) = self._waiting.popitem()
            timer.cancel()
            call.refuse(UNAVAILABLE, "this node is stopping, ask another one")

    def _look(self) -> None:
        if self._waiting and self._end != self._replica.ledger.changes.extent:
            for call in list(self._waiting):
                self._wake(call)

    def _wake(self, call: Call) -> None:
        asked, timer = self._waiting.pop(call)
        timer.cancel()
        self._answer(call, asked)
