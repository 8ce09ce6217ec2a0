"""Cursors of recovered books name their lineage. A row number from before a loss means another row now, or none: a
reader who continued there would miss what has been entered since.
"""

from msgspec.structs import replace

from raftpay.errors import CursorLost
from raftpay.ledger import Page
from raftpay.operations import (
    AccountsRequest,
    HistoryRequest,
    HoldsRequest,
    Request,
    TransfersRequest,
    ValueDatesRequest,
)

RESTART_ADVICE = "Start again at the first page, and compare it with what you have"
_LINEAGE_END = "."


def strip_lineage(asked: Request, lineage: int) -> Request:
    """The request with the ledger's own cursor. Raises CursorLost for a cursor from before the books lost rows."""
    if (
        not isinstance(asked, HistoryRequest | AccountsRequest | HoldsRequest | TransfersRequest | ValueDatesRequest)
        or not asked.query.cursor
    ):
        return asked
    found, _, cursor = asked.query.cursor.rpartition(_LINEAGE_END)
    if found != _lineage_text(lineage):
        raise CursorLost(
            f"query.cursor: {asked.query.cursor!r} belongs to another lineage: the ledger was restored, so rows may "
            f"be missing. {RESTART_ADVICE}"
        )
    return replace(asked, query=replace(asked.query, cursor=cursor))


def with_lineage(reply: object, lineage: int) -> object:
    """The reply with a cursor that names the lineage, if it has one."""
    if lineage and isinstance(reply, Page) and reply.cursor:
        return replace(reply, cursor=f"{_lineage_text(lineage)}{_LINEAGE_END}{reply.cursor}")
    return reply


def _lineage_text(lineage: int) -> str:
    return f"{lineage:x}" if lineage else ""
