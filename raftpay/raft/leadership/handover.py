"""Transfers leadership (Raft thesis 3.10) when an operator asks, the node stops, or one of reasons.py applies.

Every transfer goes through `Handover.to_one_of`, which pauses writes until a successor has caught up and taken over.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from itertools import takewhile
from math import inf
from typing import Final

from raftpay.errors import LeadershipLostError, MembershipError, NotLeaderError
from raftpay.raft.engine import LEADER, Engine
from raftpay.raft.leadership.leader_view import Flaw, LeaderView
from raftpay.raft.leadership.node_health import BULK_BYTES_S, SLOW_LINKS, HealthMonitor
from raftpay.raft.leadership.reasons import REASONS, Reason, not_preferred, sick, unreached

logger = logging.getLogger("raftpay.raft")

# A node that was asked for the same reason within this time comes last, so that each candidate gets its turn.
_TURN_S: Final = 120.0
# A handover's timeout allows this many round trips: for the last entries, a new measurement, and the election.
_ROUND_TRIPS: Final = 3

Until = Callable[[Callable[[], bool]], Awaitable[None]]
Confirm = Callable[[str], Awaitable[bool]]


class Handover:
    """Owns the pause of writes, the timeout, and each reason's cooldown. `until` waits for a condition."""

    def __init__(self, engine: Engine, until: Until, health: HealthMonitor) -> None:
        self._engine = engine
        self._until = until
        self._now = engine.now
        self._health = health
        self.view = LeaderView(engine, health)
        # Each of these is called when this node asks another node to take over because this one is unhealthy.
        self.on_step_aside: list[Callable[[], None]] = []
        self._task: asyncio.Task[None] | None = None
        # The calls of `to_one_of` in progress. A node may be told to stop while it hands over for another reason.
        self._running_count = 0
        # For each reason: since when it holds, when its cooldown ends, and when each node was last asked for it.
        self._since_s: dict[Reason, float] = {}
        self._next_s: dict[Reason, float] = {}
        self._asked_s: dict[tuple[Reason, str], float] = {}

    @property
    def is_pending(self) -> bool:
        """Return whether another node is about to take over, so that this node should accept no new requests."""
        return self._running_count > 0

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def check_successor(self, name: str) -> None:
        """Raise NotLeaderError or MembershipError unless `name` is this leader or a node that can take over from it."""
        engine = self._engine
        if not engine.is_ready or self.is_pending:
            raise NotLeaderError(engine.leader)
        members = engine.membership.members
        if name not in members:
            raise MembershipError(f"{name} is not a member; the members are {', '.join(members)}")
        if members[name].is_spare:
            raise MembershipError(f"{name} is a spare: it has no vote, so it cannot lead")
        if not members[name].is_voter:
            raise MembershipError(f"{name} is a learner: it can lead once it has caught up and votes")
        if name != engine.options.name and name not in engine.state.reached:
            raise MembershipError(f"{name} is not connected to the leader: start it, or check its network")
        if engine.membership.history.is_known_partial(name) and not engine.membership.history.is_partial:
            raise MembershipError(f"{name} is still fetching history: it can lead once `raftpay status` shows it done")

    async def to_another(self, timeout_s: float) -> bool:
        """Hand over to any voter that catches up, the fittest first. Return whether it worked."""
        return await self.to_one_of(self.view.ranked(self._engine.membership.other_voters, Flaw.BEHIND), timeout_s)

    async def to_one_of(self, names: Sequence[str], timeout_s: float, try_confirm: Confirm | None = None) -> bool:
        """Hand over to the first of `names` that has the whole log. Return whether another node leads now.

        For half of the time, a node with which payments would wait does not overtake a fitter one.

        `try_confirm` is awaited with the successor's name once it has caught up. False cancels the handover.
        """
        engine = self._engine
        term = engine.term
        if engine.role != LEADER:
            return False
        fit = list(takewhile(lambda name: self.view.flaw(name) < Flaw.BACKLOG, names))
        half_time_s = self._now() + timeout_s / 2

        def ready() -> str | None:
            candidates = fit if fit and self._now() < half_time_s else names
            return next(filter(self.view.is_caught_up, candidates), None)

        # Pause writes. New entries would keep the successor's log behind, and then it could not win the election.
        self._running_count += 1
        try:
            async with asyncio.timeout(timeout_s):
                # Wait until a successor has caught up. Stop waiting if no majority is connected, since none could win.
                await self._until(lambda: bool(ready()) or not engine.state.hasQuorum or engine.term != term)
                if engine.term == term and (successor := ready()):
                    if try_confirm is not None and not await try_confirm(successor):
                        return False
                    engine.hand_over(successor)
                await self._until(lambda: self._is_done() or not engine.state.hasQuorum)
        except TimeoutError:
            return False
        finally:
            self._running_count -= 1
        return self._is_done()

    def _is_done(self) -> bool:
        return self._engine.leader not in (None, self._engine.options.name)

    def tick(self) -> None:
        """Start a handover for the first reason that is due and has a successor, unless one is under way."""
        view = self.view
        if self._engine.state.role != LEADER:
            view.is_leading = False
            return
        if not view.is_leading:
            view.begin_term()
            self._since_s.clear()
        if self.is_pending:
            return
        now_s = self._now()
        holding = {reason: names for reason in REASONS if (names := reason(view))}
        self._since_s = {reason: self._since_s.get(reason, now_s) for reason in holding}
        for reason, names in holding.items():
            policy = REASONS[reason]
            due_s = max(self._since_s[reason] + policy.after_s, self._next_s.get(reason, now_s))
            if now_s >= due_s and (successors := view.ranked(names, policy.tolerated)):
                self._next_s[reason] = now_s + policy.every_s
                self._task = asyncio.create_task(self._attempt(reason, successors, view.complaint))
                break
        view.complaint = None
        view.applied_before = self._engine.applied_index

    async def _attempt(self, reason: Reason, successors: list[str], complaint: str | None) -> None:
        engine = self._engine
        policy = REASONS[reason]
        sickness = self.view.survey.sickness(engine.options.name)
        why = policy.message.format(complaint=complaint, sickness=sickness, next_index=engine.applied_index + 1)
        long_ago_s = self._now() - _TURN_S
        successors.sort(key=lambda name: max(long_ago_s, self._asked_s.get((reason, name), -inf)))

        async def announce(successor: str) -> bool:
            logger.log(policy.log_level, "%s, asking another node to lead node=%s", why, successor)
            self._asked_s[reason, successor] = self._now()
            self.view.last_asked = successor, engine.term, self._now()
            return True

        if reason is not_preferred:
            self._health.returned_at_s = self._now()
        elif reason is unreached:
            # This node now rests, so it does not get leadership back merely because it is in the preferred zone.
            self._health.step_aside.stepped_aside(self._now())
        with contextlib.suppress(LeadershipLostError):  # Raised if this node stops during the handover.
            if reason is sick:
                await self._step_aside(successors, sickness, announce)
            else:
                await self.to_one_of(successors, engine.timeouts.election_timeout_min_s, announce)
            logger.info("another node was asked to lead leader=%s done=%s", engine.leader, self._is_done())

    async def _step_aside(self, successors: Sequence[str], sickness: str, announce: Confirm) -> None:
        """Hand over for sickness. If this node's own traffic may slow its links, measure them again in the pause."""
        step_aside = self._health.step_aside
        slow_s = self.view.survey.round_trip_s(self._engine.options.name) if sickness == SLOW_LINKS else 0.0
        may_be_saturated = slow_s > 0 and self._health.own.sent_bytes_s >= BULK_BYTES_S

        async def try_confirm(successor: str) -> bool:
            if may_be_saturated and await self._quiet_round_trip_s() < slow_s / 2:
                return False
            step_aside.stepped_aside(self._now())
            for listener in self.on_step_aside:
                listener()
            return await announce(successor)

        step_aside.begin_attempt()
        # Allow extra time, because the election timeouts have not adapted to a link that just became slow.
        timeout_s = 2 * self._engine.timeouts.election_timeout_max_s + _ROUND_TRIPS * slow_s
        if not await self.to_one_of(successors, timeout_s, try_confirm) and may_be_saturated:
            step_aside.postpone(self._now())

    async def _quiet_round_trip_s(self) -> float:
        """Measure the round trip to a majority once no entries are in flight. Return 0 if leadership was lost."""
        engine = self._engine
        errors = list[Exception | None]()
        connected = engine.replication.connected()
        await self._until(lambda: all(engine.match_index(peer) == engine.last_index for peer in connected))
        begun_s = self._now()
        engine.request_read(errors.append)
        await self._until(lambda: bool(errors))
        return 0.0 if errors[0] else self._now() - begun_s
