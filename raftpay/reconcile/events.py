"""Reads the events of a ledger in memory, and groups those that one request has made."""

from collections.abc import Iterable, Iterator
from typing import Final

from raftpay.ledger import (
    Change,
    Ledger,
)
from raftpay.ledger.change_feed import Lineages, try_position
from raftpay.ledger.slices import run_slices
from raftpay.reconcile.admin_changes import (
    ACCOUNT_ACTIONS,
)

_PAGE_EVENTS: Final = 400


def events_since(ledger: Ledger, time: int) -> Iterator[Change]:
    """Yield the ledger's events from `time` onwards, as `Client.changes` does for the cursor "@time"."""
    feed = ledger.changes
    position = run_slices(feed.before(time))
    while not feed.is_end(position):
        # Only the positions in the cursors matter here, so the lineage has a dummy name.
        page = run_slices(feed.page(position, limit=_PAGE_EVENTS, lineages=Lineages("0"), since=time))
        next_position = try_position(page.cursor) or feed.extent
        # The parts of a position add up to the number of events before it.
        passed_count = sum(next_position) - sum(position)
        assert time or len(page.items) == passed_count, "an event that is skipped here would be permanently lost"
        yield from page.items
        position = next_position
        # The cursor names the time until the feed has reached it. From then on, a time of 0 skips no event.
        has_reached_time = "@" not in page.cursor
        if has_reached_time:
            time = 0


def replay_units(events: Iterable[Change]) -> Iterator[list[Change]]:
    """Group the events that are replayed together: a chain, a transaction, or a change and its audit event.

    Expiries and the ledger's own accounts (whose ids contain a space) are skipped: the new ledger creates them itself.
    """
    unit: list[Change] = []
    for event in events:
        if event.kind == "hold.expired" or " " in event.account_id:
            continue
        if unit and not _belong_together(unit[-1], event):
            yield unit
            unit = []
        unit.append(event)
    if unit:
        yield unit


def _belong_together(previous: Change, event: Change) -> bool:
    is_its_audit_event = bool(event.act) and previous.kind in ACCOUNT_ACTIONS and event.time == previous.time
    return previous.is_linked or is_its_audit_event
