"""Reads the events of a ledger in memory, and groups those that one request has made.

Events are the items of the ledger's change feed. planner.py reads those of the old ledger to find what to replay, and
rollback_plan.py compares those of two ledgers.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.slices import run_slices
from raftpay.model import Change
from raftpay.model.change_feed import Lineages, try_position
from raftpay.recovery.reconcile.admin_changes import (
    ACCOUNT_ACTIONS,
)

_PAGE_EVENTS: Final = 400


def events_since(ledger: Ledger, time: int) -> Iterator[Change]:
    """Yield the ledger's events from `time` onwards, as `Client.changes` does for the cursor "@time"."""
    feed = ledger.changes
    position = run_slices(feed.before(time))
    while not feed.is_end(position):
        # A cursor consists of a lineage and a position. Only the position matters here, so the lineage is a dummy.
        page = run_slices(feed.page(position, limit=_PAGE_EVENTS, lineages=Lineages("0"), since=time))
        # If the cursor holds no position, continue at the end of the feed.
        next_position = try_position(page.cursor) or feed.extent
        # A position counts the rows and the accounts before it, and each of those is one event.
        passed_count = sum(next_position) - sum(position)
        # While `time` is set, the feed leaves out the earlier events on purpose, so the counts may differ.
        assert time or len(page.items) == passed_count, "an event that is skipped here would be permanently lost"
        yield from page.items
        position = next_position
        # While the feed is still skipping events from before `time`, its cursor ends in "@time". After that, `time` is
        # set to 0, which turns the filter off.
        has_reached_time = "@" not in page.cursor
        if has_reached_time:
            time = 0


def replay_units(events: Iterable[Change]) -> Iterator[list[Change]]:
    """Group the events that are replayed together: a chain, a transaction, or a change and its audit event.

    The ledger's own accounts (whose ids contain a space) are skipped: the new ledger creates them itself.
    """
    unit: list[Change] = []
    for event in events:
        if " " in event.account_id:
            continue
        if unit and not _belong_together(unit[-1], event):
            yield unit
            unit = []
        unit.append(event)
    if unit:
        yield unit


def _belong_together(previous: Change, event: Change) -> bool:
    """Return whether `event` continues the chain or transaction of `previous`, or is the audit event for it."""
    is_its_audit_event = bool(event.act) and previous.kind in ACCOUNT_ACTIONS and event.time == previous.time
    return previous.is_linked or is_its_audit_event
