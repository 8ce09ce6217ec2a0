"""Removals: what the client library says of a transfer that ended without an answer, and the order of a list."""

from typing import Final

from raftpay.client.creating import EventCreation
from raftpay.client.doubts import InDoubtIds
from raftpay.client.lanes import Batcher, SharedRequest
from tests.sim.remedies.mutations import AtOnce, Given, ReadAs
from tests.sim.remedies.removal import Mutant

MUTANTS: Final = (
    Mutant(
        "outcome-over-calls",
        "outcomes",
        "a client forgets with each call that what it sends again may have happened",
        (Given(InDoubtIds.has_any, {"ids": ()}),),
        faults=("partition", "exile"),
    ),
    Mutant(
        "outcome-over-restarts",
        "outcomes",
        "a program that was started again does not say that the one before may have sent it",
        (Given(EventCreation.check_not_in_doubt, {"sent_before": False}),),
        faults=("partition", "exile"),
    ),
    Mutant(
        "parts-wait",
        "order",
        "a client sends a part of a list again before the one before has its results",
        (ReadAs(SharedRequest, "turn", lambda shared: shared.turn and AtOnce(), within=Batcher._carry),),
    ),
)
