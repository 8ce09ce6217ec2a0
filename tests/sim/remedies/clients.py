"""Removals: what the client library says of a transfer that ended without an answer, and the order of a list."""

from typing import Final

from raftpay.client.creating import Creation
from raftpay.client.doubts import Doubts
from raftpay.client.lanes import Lane, SharedRequest
from tests.sim.remedies.mutations import AtOnce, Given, ReadAs
from tests.sim.remedies.removal import Removal

REMOVALS: Final = (
    Removal(
        "outcome-over-calls",
        "outcomes",
        "a client forgets with each call that what it sends again may have happened",
        (Given(Doubts.has_any, {"ids": ()}),),
        faults=("partition", "exile"),
    ),
    Removal(
        "outcome-over-restarts",
        "outcomes",
        "a program that was started again does not say that the one before may have sent it",
        (Given(Creation.check_denial, {"sent_before": False}),),
        faults=("partition", "exile"),
    ),
    Removal(
        "parts-wait",
        "order",
        "a client sends a part of a list again before the one before has its results",
        (ReadAs(SharedRequest, "turn", lambda shared: shared.turn and AtOnce(), within=Lane._carry),),
    ),
)
