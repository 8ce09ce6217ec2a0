"""Answers to queries that waited for the disk while their node applied commands. history.py calls it.

Such an answer must be that of one state in between. Only the status of a hold, which is read last, may be of another.
"""

from typing import Any, Final

import msgspec

from raftpay.ledger import Ledger

_STATUS: Final = "pending_status"


class Spanning:
    """answer: as it was sent."""

    def __init__(self, answer: bytes) -> None:
        self._unseen = set[tuple[str, str]]()
        self._rest = _without_statuses(msgspec.msgpack.decode(answer), self._unseen)
        self._is_rest_seen = False

    @property
    def is_explained(self) -> bool:
        return self._is_rest_seen and not self._unseen

    def compare(self, ledger: Ledger, answer: bytes) -> None:
        """Called with each of those states, and its answer."""
        self._is_rest_seen |= _without_statuses(msgspec.msgpack.decode(answer), set()) == self._rest
        holds = ledger.lookup_transfers(sorted(id_ for id_, _ in self._unseen))
        self._unseen -= {(hold.id, hold.pending_status) for hold in holds if hold is not None}


def _without_statuses(part: Any, statuses: set[tuple[str, str]]) -> object:  # Any: of any answer
    if isinstance(part, list):
        return [_without_statuses(item, statuses) for item in part]
    if not isinstance(part, dict):
        return part
    if "sequence" in part:
        return part  # An event never changes.
    if part.get(_STATUS):
        statuses.add((part["id"], part[_STATUS]))
    return {name: _without_statuses(value, statuses) for name, value in part.items() if name != _STATUS}
