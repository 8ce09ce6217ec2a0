"""Hands leadership to another node (Raft thesis 3.10): on request, because this node cannot serve, its clock is wrong
or its books are in doubt, or because other nodes are preferred as leaders. Owned by raft/node.py.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from raftpay.errors import LeadershipLostError
from raftpay.raft.determinism import now
from raftpay.raft.engine import LEADER, Engine
from raftpay.raft.state_machine import RETRY_S

logger = logging.getLogger("raftpay.raft")

# A leader that cannot serve asks a follower to take over, and the next one after so long.
_CANNOT_SERVE_EVERY_S: Final = 5.0
# One with a wrong clock asks less often: it gives commands the right time all the same.
_WRONG_CLOCK_EVERY_S: Final = 60.0
# A member being filled asks again after RETRY_S if a file could not be had: each leader has time for that.
_DOUBT_EVERY_S: Final = RETRY_S + 1.0
# If all clocks are set at once, the leader learns of the others' a moment later.
_WRONG_CLOCK_MIN_S: Final = 0.5

# A leader that is not preferred hands over once all has been well for so long, and then not again for a while: if
# leadership does not stay with a preferred node, there is a reason.
_CALM_MIN_S: Final = 10.0
_PREFERRED_EVERY_S: Final = 600.0
# Entries that a follower may lack and be well: under load some are always in flight.
_LACKING_MAX: Final = 16

Until = Callable[[Callable[[], bool]], Awaitable[None]]


class Handover:
    """until: waits for a condition. successors: the connected voters that lack at most so many entries."""

    def __init__(self, engine: Engine, until: Until, successors: Callable[[int], Sequence[str]]) -> None:
        self._engine, self._until, self._successors = engine, until, successors
        # Since when all has been well; in the future after a handover to a preferred node.
        self._calm_s = now()
        self._moving: asyncio.Task[None] | None = None
        # The node asked last, and when the next may be asked.
        self._asked, self._next_s = "", float("-inf")
        self._pending_until_s = float("-inf")
        # Whether this node led at the last tick.
        self._is_leading = False
        # When its clock was last right, and when it last had no doubt about the books, while it has led.
        self._clock_right_s = self._no_doubt_s = now()

    @property
    def is_pending(self) -> bool:
        """Whether another node is about to take over, so that nothing new should start here."""
        return now() < self._pending_until_s

    def stop(self) -> None:
        if self._moving is not None:
            self._moving.cancel()

    async def to_another(self, timeout_s: float, *, is_for_preferred: bool = False) -> bool:
        """Hand over to a follower that has everything. Returns whether another node leads now.

        is_for_preferred: only to a preferred one; otherwise those are just the first choice.
        """
        engine = self._engine
        if engine.role != LEADER:
            return False

        def ready() -> Sequence[str]:
            preferred = [name for name in self._successors(0) if name in engine.options.preferred_leaders]
            return preferred if is_for_preferred else preferred or self._successors(0)

        # With new entries this node's log would stay ahead of the successor's, and nobody would vote for that one.
        self._pending_until_s = now() + timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                # Without a majority nobody can be elected: a whole cluster being stopped must not wait for itself.
                await self._until(lambda: bool(ready()) or not engine.stock.hasQuorum)
                for successor in ready()[:1]:
                    engine.hand_over(successor)
                await self._until(lambda: self._is_done() or not engine.stock.hasQuorum)
        except TimeoutError:
            return False
        finally:
            self._pending_until_s = float("-inf")
        return self._is_done()

    def _is_done(self) -> bool:
        return self._engine.leader not in (None, self._engine.options.name)

    def cannot_serve(self, why: str) -> None:
        """This node refuses writes for a reason that another one may not have."""
        self._ask(why, self._successors(0), _CANNOT_SERVE_EVERY_S)

    def tick(self) -> None:
        """Ask another node to lead if it is better suited."""
        if self._engine.stock.role != LEADER:
            self._is_leading = False
            return
        if not self._is_leading:
            self._is_leading = True
            self._clock_right_s = self._no_doubt_s = now()
            self._calm_s = max(self._calm_s, self._clock_right_s)
        self.look_at_clock()
        self.look_at_books()
        self.look_at_preference()

    def look_at_clock(self) -> None:
        """Hand over to a node whose clock is right, if this node's is wrong."""
        clocks, options = self._engine.notes.clocks, self._engine.options
        if not self._engine.is_ready or not clocks.is_off(options.name):
            self._clock_right_s = now()
            return
        if now() - self._clock_right_s < _WRONG_CLOCK_MIN_S:
            return
        right = [name for name in self._successors(0) if not clocks.is_off(name)]
        if self._ask("this machine's clock is wrong", right, _WRONG_CLOCK_EVERY_S):
            self._pending_until_s = now() + options.election_timeout_min_s

    def look_at_books(self) -> None:
        """Let another node lead while books differ and no majority agrees.

        If a member has yet to be filled, only a leader with the right books can do it, and then there is a majority.
        """
        engine = self._engine
        if not engine.notes.books.doubt:
            self._no_doubt_s = now()
        elif now() - self._no_doubt_s >= _DOUBT_EVERY_S:
            # Whether or not everything is committed: that may take the very members that have to be filled.
            connected = [name for name in engine.membership.other_voters if name in engine.stock.reached]
            level = [name for name in connected if engine.match_index(name) == engine.last_index]
            self._ask("this node's ledger may have diverged", level, _DOUBT_EVERY_S)

    def look_at_preference(self) -> None:
        """Hand over to a preferred node after a calm time: every voter is there and well, and so is the cluster."""
        engine, preferred = self._engine, self._engine.options.preferred_leaders
        if not preferred or engine.options.name in preferred:
            return
        well = [name for name in self._successors(_LACKING_MAX) if not engine.notes.clocks.is_off(name)]
        is_calm = engine.may_answer and not self.is_pending and len(well) == len(engine.membership.other_voters)
        if not is_calm or not set(well) & set(preferred):
            self._calm_s = max(self._calm_s, now())
        elif now() - self._calm_s >= _CALM_MIN_S:
            self._calm_s = now() + _PREFERRED_EVERY_S
            self._moving = asyncio.create_task(self._to_preferred())

    async def _to_preferred(self) -> None:
        with contextlib.suppress(LeadershipLostError):  # this node has stopped
            is_done = await self.to_another(self._engine.pace.election_timeout_min_s, is_for_preferred=True)
            logger.info("a preferred node was asked to lead leader=%s done=%s", self._engine.leader, is_done)

    def _ask(self, why: str, successors: Sequence[str], every_s: float) -> bool:
        """Returns whether a node was asked. If none does better, leadership comes back, and the next one is asked after
        a while.
        """
        if not successors or now() < self._next_s:
            return False
        self._next_s = now() + every_s
        self._asked = min((name for name in successors if name > self._asked), default=min(successors))
        logger.warning("%s, asking another node to lead node=%s", why, self._asked)
        self._engine.hand_over(self._asked)
        return True
