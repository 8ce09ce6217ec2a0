"""Answers to queries that waited for the disk while their node applied commands. history.py calls it.

Such an answer must be that of one state in between. Only what has become of a transfer, which is read last, may be of
another.
"""

from typing import Any, Final

import msgspec

from raftpay.ledger import Ledger, TransferQuery

_STATUS: Final = ("pending_status", "captured", "remaining", "expires_at", "refunded")
# The id of a transfer, and those fields.
_Status = tuple[str, tuple[object, ...]]


class SpanningAnswer:
    """answer: as it was sent."""

    def __init__(self, answer: bytes) -> None:
        self._unseen = set[_Status]()
        self._rest = _without_statuses(msgspec.msgpack.decode(answer), self._unseen)
        self._is_rest_seen = False

    @property
    def is_explained(self) -> bool:
        return self._is_rest_seen and not self._unseen

    def compare(self, ledger: Ledger, answer: bytes) -> None:
        """Called with each of those states, and its answer."""
        self._is_rest_seen |= _without_statuses(msgspec.msgpack.decode(answer), set()) == self._rest
        for found in filter(None, ledger.lookup_transfers(sorted(id_ for id_, _ in self._unseen))):
            listed = ledger.query_transfers(TransferQuery(time_from=found.timestamp, time_to=found.timestamp)).items
            self._unseen -= {(one.id, tuple(getattr(one, name) for name in _STATUS)) for one in (found, *listed)}


def _without_statuses(part: Any, statuses: set[_Status]) -> object:  # Any: of any answer
    if isinstance(part, list):
        return [_without_statuses(item, statuses) for item in part]
    if not isinstance(part, dict):
        return part
    if "sequence" in part:
        return part  # An event never changes.
    if part.get("pending_status") or "refunded" in part:
        statuses.add((part["id"], tuple(map(part.get, _STATUS))))
    return {name: _without_statuses(value, statuses) for name, value in part.items() if name not in _STATUS}
