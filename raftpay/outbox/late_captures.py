"""Shows handlers a lost capture as a capture, even if it came back after its hold had expired.

The ledger then has the events `hold.expired` and `transfer.made`. A handler that believed them would cancel an order
that is paid. So it gets `hold.posted` instead, as if nothing had been lost. A paused outbox reads no events, so the
capture is back by the time that it reads the expiry.
"""

from msgspec.structs import replace

from raftpay import Change, ChangePage, TransferQuery
from raftpay.model import QUERY_LIMIT_MAX
from raftpay.model.late_captures import FINAL_CAPTURES, without_marks
from raftpay.outbox.binding import DEADLINE_S, AnyClient
from raftpay.outbox.store import result_of


async def with_late_captures(client: AnyClient, page: ChangePage) -> ChangePage:
    """Return the page with each late capture as `hold.posted`, and without the expiry of a hold that one has ended."""
    if not page.losses:
        return page
    times = [event.time for event in page.items if event.kind == "hold.expired"]
    captured = await _holds_captured_since(client, min(times)) if times else set()
    events = [
        _as_capture(event)
        for event in page.items
        if not (event.kind == "hold.expired" and event.transfer and event.transfer.hold_id in captured)
    ]
    return replace(page, items=events)


async def _holds_captured_since(client: AnyClient, time: int) -> set[str]:
    query = TransferQuery(metadata=FINAL_CAPTURES, time_from=time, limit=QUERY_LIMIT_MAX)
    hold_ids = set[str]()
    while True:
        page = await result_of(client.query_transfers(query, read="linearizable", deadline_s=DEADLINE_S))
        hold_ids.update(without_marks(record).hold_id for record in page.items)
        if not page.cursor:
            return hold_ids
        query = replace(query, cursor=page.cursor)


def _as_capture(event: Change) -> Change:
    if event.kind != "transfer.made" or event.transfer is None:
        return event
    transfer = without_marks(event.transfer)
    return replace(event, kind="hold.posted", transfer=transfer) if transfer.hold_id else event
