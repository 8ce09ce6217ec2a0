"""Removals: what the client library says of a transfer that ended without an answer, and the order of a list."""

from typing import Final

from tests.sim.remedies.edits import Edit
from tests.sim.remedies.removal import Removal

REMOVALS: Final = (
    Removal(
        "outcome-over-calls",
        "outcomes",
        "a client forgets with each call that what it sends again may have happened",
        (
            Edit(
                "return self._has_lost_count or not self._ids.isdisjoint(ids)",
                "return self._has_lost_count",
            ),
        ),
        faults=("partition", "exile"),
    ),
    Removal(
        "outcome-over-restarts",
        "outcomes",
        "a program that was started again does not say that the one before may have sent it",
        (Edit("if not (sent_before or is_under_way or", "if not (is_under_way or"),),
        faults=("partition", "exile"),
    ),
    Removal(
        "parts-wait",
        "order",
        "a client sends a part of a list again before the one before has its results",
        (Edit("await shared.turn", "pass"),),
    ),
)
