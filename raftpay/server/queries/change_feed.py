"""Serves the change feed: checks a reader's cursor, returns the events after it, and waits if there are none yet.

A node keeps no state for a reader between two requests, and only a timer for a reader that is waiting.

A request's `after` is "start", "end", "@NANOSECONDS" for a time, or a cursor such as `7f3a-1200-35`. A cursor has the
lineage in which its event happened, and then the position after the event: the numbers of the next row and account.
If a recovery has lost that event, a reader that can *rewind* is told from which earlier cursor to go on. Other readers
can use only cursors of the newest lineage. model/change_feed.py has the exact rules.
"""

import asyncio
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from raftpay.config import LimitsConfig
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.slices import UNLIMITED_MEMORY, QueryMemory, Slices
from raftpay.core.replica.epochs import Epoch
from raftpay.errors import CursorLost, NotCommitted, Rejected
from raftpay.model import TIME_MAX, ChangePage, Loss
from raftpay.model.change_feed import LedgerPosition, Lineages, PackedPage, lineage_of, order_of, try_position
from raftpay.model.protocol import ChangesRequest, PackedChangesRequest, PartedChangesRequest
from raftpay.server.rpc.calls import OVERLOADED, UNAVAILABLE, Call
from raftpay.support.wire.fair_share import FairShare
from raftpay.support.wire.rpc import encode_in_slices

# ReplicatedLedger is imported only for type checking, so that the in-memory test ledger needs no server libraries.
if TYPE_CHECKING:
    from raftpay.core.replica.replica import ReplicatedLedger

# A list with more items is encoded in parts, so that it does not delay heartbeats. Only a linked chain is that long.
_ITEMS_AT_ONCE: Final = 1000
_SINCE: Final = re.compile(r"@([0-9]{1,19})\Z")
_UNOPENED: Final = "this ledger was restored, and nobody has opened it yet"


def _valid_lineages(lineages: Lineages, request: ChangesRequest) -> Lineages:
    """Return the versions of the ledger's history (lineages) whose cursors this request may use."""
    return lineages if isinstance(request, PackedChangesRequest) and request.rewinds else lineages.newest


def _cursor_lost(after: str, loss: Loss, valid: Lineages, since: int) -> CursorLost:
    """Return the error that tells a reader whose cursor `loss` has invalidated where to continue.

    That is the last event which survived the loss, or the reader's own position if that is earlier. A `since` other
    than 0 is the time at the end of the reader's cursor, which the new cursor keeps.
    """
    position = try_position(min(loss.rewind_to, after, key=order_of))
    assert position is not None
    rewind_to = f"{valid.cursor_at(position)}@{since}" if since else valid.cursor_at(position)
    return CursorLost(
        f"after: {after!r} is from before the ledger was restored. Undo the events that you have read with a "
        f"sequence above {loss.sequence}, then continue after {rewind_to}",
        rewind_to=rewind_to,
        sequence=loss.sequence,
    )


def _position(ledger: Ledger, after: str, lineages: Lineages) -> LedgerPosition | None:
    """Return the position that the cursor `after` points to, or None if this node's ledger does not contain it."""
    if after in ("start", "end"):
        return ledger.changes.start if after == "start" else ledger.changes.end
    position = try_position(after)
    if position is None or not lineages.knows(after) or lineages.loss_that_dropped(after):
        return None
    return position if ledger.changes.has(position) else None


def _translate_early_cursor(after: str, epoch: Epoch, founding_id: int, lineages: Lineages) -> str:
    """Return the cursor `after`, renamed to the current lineage if it names one that the opening has dropped.

    A restore begins a new lineage, which is named after the new cluster's founding id. If nothing turns out to be
    lost, `raftpay open` drops it, and goes back to the old lineage. But readers may already have cursors in the dropped
    one. Before the opening, a node uses the old lineage only if it was restored from a synchronous backup without a
    chosen end point (cursor_epoch.py).

    Such cursors are valid up to `epoch.fork`, the position up to which this ledger equals the one that was backed up.
    """
    own_lineage = f"{founding_id:x}"
    is_unknown_own = lineage_of(after) == own_lineage and not lineages.knows(after)
    # Positions are ordered by the sum of their two numbers, because each event adds either a row or an account.
    if is_unknown_own and epoch.fork is not None and order_of(after) <= sum(epoch.fork):
        return lineages.newest.first + after.removeprefix(own_lineage)
    return after


def _reported_losses(lineages: Lineages, epoch: Epoch, founding_id: int) -> list[Loss]:
    """Return the data losses that a reader may learn of.

    The loss of a restore is withheld until an operator opens the ledger, because the restore could be abandoned.
    """
    # A ledger with a successor is closed because another cluster has taken over, so it awaits no opening.
    if epoch.is_open or epoch.successor:
        return list(lineages.losses)
    return [loss for loss in lineages.losses if loss.lineage != f"{founding_id:x}"]


def _since_of(after: str) -> int:
    """Return the time in the "@NANOSECONDS" with which a cursor may end, or 0."""
    timed = _SINCE.search(after)
    return min(int(timed[1]), TIME_MAX) if timed else 0


def changes_after(
    ledger: Ledger,
    request: ChangesRequest,
    epoch: Epoch,
    founding_id: int,
    prefix: str = "",
    *,
    memory: QueryMemory = UNLIMITED_MEMORY,
) -> Slices[ChangePage]:
    """Return the page of events after the request's cursor, limited to accounts that start with `prefix`.

    Raises Rejected for a bad cursor, or NotCommitted if another node may be able to answer.
    """
    since = _since_of(request.after)
    lineages = epoch.lineages(founding_id, ledger.changes.start.row)
    losses = _reported_losses(lineages, epoch, founding_id)
    valid = _valid_lineages(lineages, request)
    if _SINCE.match(request.after):  # It is a time without a cursor.
        position: LedgerPosition | None = yield from ledger.changes.before(since)
    else:
        position = _position(ledger, _translate_early_cursor(request.after, epoch, founding_id, lineages), valid)
    if position is None:
        raise _cursor_error(ledger, request, epoch, founding_id, lineages)
    part = request.part if isinstance(request, PartedChangesRequest) else "whole"
    packed = yield from ledger.changes.packed_page(
        position, limit=request.limit, lineages=valid, prefix=prefix, since=since, part=part, memory=memory
    )
    page = packed if isinstance(request, PackedChangesRequest) else packed.unpacked()
    if any(lineage_of(page.cursor) == loss.lineage for loss in valid.losses if loss not in losses):
        # Withhold a cursor from after an unreported data loss, or its reader would never learn of the loss.
        raise NotCommitted(_UNOPENED)
    return replace(page, losses=losses, is_copy=epoch.is_copy)


def _cursor_error(
    ledger: Ledger, request: ChangesRequest, epoch: Epoch, founding_id: int, lineages: Lineages
) -> Exception:
    """Return the error that says why the request's cursor names no position in this node's ledger."""
    # The text is repeated in the error messages, so its length is limited.
    after = request.after[:80]
    # The feed has no end until the first command of version 4 has fixed the order of the account openings.
    if after == "end":
        return Rejected(
            "the end of the events is not known until this ledger, whose data is old, has had its first write. "
            "Open it and wait ten seconds, or read from the start",
            code="unsupported",
        )
    if try_position(request.after) is None:
        return Rejected(
            f"after: found {after!r}, expected the cursor of a change, 'start', 'end' or '@NANOSECONDS'", field="after"
        )
    valid = _valid_lineages(lineages, request)
    # In a lineage that this reader may use, only a lost event makes a cursor invalid. In any other, the loss that ended
    # that lineage does.
    loss = lineages.loss_that_dropped(after) if valid.knows(after) else lineages.loss_that_ended_lineage(after)
    if loss is not None:
        if loss not in _reported_losses(lineages, epoch, founding_id):
            return NotCommitted(_UNOPENED)
        return _cursor_lost(after, loss, valid, _since_of(request.after))
    # A local read does not catch up with the leader first, so this node may only be behind. If its ledger has no time
    # yet, it has applied no command, and cannot even judge the cursor's lineage.
    if request.read == "local" and (lineages.knows(after) or not ledger.time):
        return NotCommitted(f"this node has not come as far as {after} yet; ask another one")
    is_unopened = not epoch.is_open and not epoch.successor
    if lineages.knows(after) and is_unopened and epoch.lineage != founding_id:
        # An unopened ledger whose lineage is not its own founding id has kept the old cluster's, because it expects
        # to lose nothing. Yet it lacks this event. If the event is still missing at the opening, the loss is reported.
        return NotCommitted(_UNOPENED)
    return CursorLost(
        f"after: {after!r} belongs to another ledger, or to this one before it was restored, so events that you have "
        "read may be gone. Read again from the start, or from a time before the loss, and compare with what you have"
    )


def pre_encode(page: ChangePage) -> Slices[ChangePage]:
    """Return the page with its long lists already encoded. The work is done in parts, so it does not block the loop."""
    if len(page.items) > _ITEMS_AT_ONCE:
        page = replace(page, items=(yield from encode_in_slices(page.items, 64)))
    if isinstance(page, PackedPage) and sum(len(part.id) for part in page.columns) > _ITEMS_AT_ONCE:
        page = replace(page, columns=(yield from encode_in_slices(page.columns, 1)))
    return page


class ChangeWaiters:
    """Implements long polling: holds change feed requests until a new event arrives or their wait time ends.

    `answer` then handles the request like any other query.
    """

    def __init__(
        self,
        replica: ReplicatedLedger,
        limits: LimitsConfig,
        cursor_epoch: Callable[[], Epoch],
        answer: Callable[[Call, ChangesRequest], None],
    ) -> None:
        self._cursor_epoch = cursor_epoch
        self._replica = replica
        self._answer = answer
        self._waiting_max = limits.queue_requests_max
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[Call, tuple[ChangesRequest, asyncio.TimerHandle]] = {}
        # The number of waiting requests of each caller.
        self._shares = FairShare()
        # The end of the change feed when the current readers began to wait. They are woken when the end moves.
        self._end = replica.ledger.changes.extent
        replica.machine.on_applied.append(self._wake_if_changed)

    def submit(self, call: Call, request: ChangesRequest) -> None:
        """Answer the request now, unless it is at the end of the feed and asks to wait for new events."""
        replica = self._replica
        valid = _valid_lineages(self._cursor_epoch().lineages(replica.raft.founding_id), request)
        position = _position(replica.ledger, request.after, valid)
        if position is None:
            # The cursor is unknown, but this node may only be behind. A linearizable read makes it catch up first.
            self._answer(call, request if request.read == "local" else replace(request, read="linearizable"))
        elif not request.wait_s or request.after == "end" or not replica.ledger.changes.is_end(position):
            self._answer(call, request)
        elif not self._shares.has_room(call.caller.name, 1, self._waiting_max):
            call.refuse(OVERLOADED, f"{len(self._waiting)} readers are waiting already (queue_requests_max)")
        else:
            self._wake_if_changed()
            self._end = replica.ledger.changes.extent
            self._shares.add(call.caller.name, 1)
            self._waiting[call] = request, self._loop.call_later(request.wait_s, self._wake, call)

    def close(self) -> None:
        while self._waiting:
            call, (_, timer) = self._waiting.popitem()
            timer.cancel()
            call.refuse(UNAVAILABLE, "this node is stopping, ask another one")

    def _wake_if_changed(self) -> None:
        if self._waiting and self._end != self._replica.ledger.changes.extent:
            for call in list(self._waiting):
                self._wake(call)

    def _wake(self, call: Call) -> None:
        request, timer = self._waiting.pop(call)
        self._shares.add(call.caller.name, -1)
        timer.cancel()
        self._answer(call, request)
