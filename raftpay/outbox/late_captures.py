"""Shows handlers a lost capture as a capture, even if it came back after its hold had expired.

The ledger then has the events `hold.expired` and `transfer.made`. A handler that believed them would cancel an order
that is paid. So it gets `hold.posted` instead, as if nothing had been lost. A paused outbox reads no events, so the
capture is back by the time that it reads the expiry.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from raftpay import Change, ChangePage, TransferFlag, TransferQuery, TransferRecord
from raftpay.model import QUERY_LIMIT_MAX
from raftpay.model.late_captures import LATE_CAPTURE_PAIRS, without_marks
from raftpay.outbox.binding import DEADLINE_S, AnyClient
from raftpay.outbox.store import result_of

type _CapturesByHold = Mapping[str, Sequence[TransferRecord]]


async def with_late_captures(client: AnyClient, page: ChangePage) -> ChangePage:
    """Return the page with each late capture as `hold.posted`, and without the expiries that they overtake."""
    if not page.losses:
        return page
    times = [event.time for event in page.items if event.kind == "hold.expired"]
    captures = await _captures_since(client, min(times)) if times else {}
    return replace(page, items=[_as_capture(event) for event in page.items if not _is_overtaken(event, captures)])


async def _captures_since(client: AnyClient, time: int) -> _CapturesByHold:
    captures = defaultdict[str, list[TransferRecord]](list)
    for pair in LATE_CAPTURE_PAIRS:
        query = TransferQuery(metadata=pair, time_from=time, limit=QUERY_LIMIT_MAX)
        while True:
            page = await result_of(client.query_transfers(query, read="linearizable", deadline_s=DEADLINE_S))
            for record in map(without_marks, page.items):
                captures[record.hold_id].append(record)
            if not page.cursor:
                break
            query = replace(query, cursor=page.cursor)
    return captures


def _is_overtaken(event: Change, by_hold: _CapturesByHold) -> bool:
    """Return whether this is the expiry of a hold of which late captures have left nothing."""
    hold = event.transfer
    if event.kind != "hold.expired" or hold is None or not (captures := by_hold.get(hold.hold_id)):
        return False
    has_final = any(not capture.flags & TransferFlag.KEEP_REST for capture in captures)
    return has_final or sum(capture.amount for capture in captures) >= hold.amount


def _as_capture(event: Change) -> Change:
    if transaction := event.transaction:
        return replace(event, transaction=replace(transaction, legs=[*map(without_marks, transaction.legs)]))
    if event.kind != "transfer.made" or event.transfer is None:
        return event
    transfer = without_marks(event.transfer)
    return replace(event, kind="hold.posted", transfer=transfer) if transfer.hold_id else event
