"""Hands leadership to another node (Raft thesis 3.10): on request, because this node cannot serve, is sick, its clock
is wrong or its books are in doubt, or because other nodes are preferred as leaders. Owned by raft/node.py.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from math import inf
from typing import Final

from raftpay.errors import LeadershipLostError, MembershipError, NotLeaderError
from raftpay.raft.configurations import voters
from raftpay.raft.engine import LEADER, Engine
from raftpay.raft.node_health import BULK_BYTES_S, SLOW_LINKS, HealthMonitor, HealthSurvey, StepAsidePolicy
from raftpay.raft.state_machine import RETRY_S
from raftpay.raft.timing import now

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
# A handover takes so many at most: the last entries, another measurement, the request and the news of its success.
_ROUND_TRIPS: Final = 3

Until = Callable[[Callable[[], bool]], Awaitable[None]]


class Handover:
    """until: waits for a condition. successors: the connected voters that lack at most so many entries.

    on_step_aside: called when this node asks another to take over because it is sick.
    """

    def __init__(
        self,
        engine: Engine,
        until: Until,
        successors: Callable[[int], Sequence[str]],
        health: HealthMonitor,
        step_aside_policy: StepAsidePolicy,
    ) -> None:
        self._engine, self._until, self._successors = engine, until, successors
        self._health, self._step_aside_policy = health, step_aside_policy
        self.on_step_aside: Callable[[], None] = lambda: None
        # The members that should not lead, as of the last second of this term.
        self._unfit: list[str] = []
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

    async def to_another(self, timeout_s: float) -> bool:
        """Hand over to a follower that has everything, at best a healthy and preferred one. Returns whether another
        node leads now.
        """
        others, preferred = self._engine.membership.other_voters, self._engine.membership.preferred_leaders
        ranked = sorted(others, key=lambda name: (name in self._unfit, name not in preferred))
        return await self.to_one_of(ranked, timeout_s)

    def check_successor(self, name: str) -> None:
        """Raises NotLeaderError or MembershipError unless this node can hand over to that one, or is it."""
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

    async def to_one_of(
        self, names: Sequence[str], timeout_s: float, may_go: Callable[[], Awaitable[bool]] | None = None
    ) -> bool:
        """Hand over to the first of these that has everything. Returns whether another node leads now.

        may_go: has the last word, when nothing is in flight any more.
        """
        engine, term = self._engine, self._engine.term
        if engine.role != LEADER:
            return False

        def ready() -> Sequence[str]:
            level = self._successors(0)
            return [name for name in names if name in level]

        # With new entries this node's log would stay ahead of the successor's, and nobody would vote for that one.
        self._pending_until_s = now() + timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                # Without a majority nobody can be elected: a whole cluster being stopped must not wait for itself.
                await self._until(lambda: bool(ready()) or not engine.state.hasQuorum or engine.term != term)
                successors = ready()[:1] if engine.term == term else []
                if may_go is not None and not (successors and await may_go()):
                    return False
                for successor in successors:
                    engine.hand_over(successor)
                await self._until(lambda: self._is_done() or not engine.state.hasQuorum)
        except TimeoutError:
            return False
        finally:
            self._pending_until_s = float("-inf")
        return self._is_done()

    def _is_done(self) -> bool:
        return self._engine.leader not in (None, self._engine.options.name)

    def cannot_serve(self, why: str) -> None:
        """This node refuses writes for a reason that another one may not have."""
        disks = self._engine.full_disks
        if not disks.blocking or disks.has_majority_with_space:
            self._ask(why, [name for name in self._successors(0) if name not in disks.followers], _CANNOT_SERVE_EVERY_S)

    def tick(self) -> None:
        """Ask another node to lead if it is better suited."""
        if self._engine.state.role != LEADER:
            self._is_leading = False
            return
        if not self._is_leading:
            self._is_leading = True
            self._clock_right_s = self._no_doubt_s = now()
            self._calm_s = max(self._calm_s, self._clock_right_s)
            self._step_aside_policy.begin_term(self._clock_right_s)
            self._unfit, self._engine.timeouts.distance_us = [], 0
        self._hand_over_if_clock_wrong()
        self._hand_over_if_disputed()
        self.hand_over_if_not_preferred()
        self._hand_over_if_replaced()

    def _hand_over_if_replaced(self) -> None:
        """Hand over if another member has taken this node's place: only the next leader can take its vote."""
        if self._engine.membership.is_spare and not self.is_pending and now() >= self._next_s:
            self._next_s = now() + _CANNOT_SERVE_EVERY_S
            self._moving = asyncio.create_task(self._to_preferred(self._engine.membership.other_voters))

    def _hand_over_if_clock_wrong(self) -> None:
        """Hand over to a node whose clock is right, if this node's is wrong."""
        clocks, options = self._engine.cross_checks.clocks, self._engine.options
        if not self._engine.is_ready or not clocks.is_off(options.name):
            self._clock_right_s = now()
            return
        if now() - self._clock_right_s < _WRONG_CLOCK_MIN_S:
            return
        right = [name for name in self._successors(0) if not clocks.is_off(name)]
        if self._ask("this machine's clock is wrong", right, _WRONG_CLOCK_EVERY_S):
            self._pending_until_s = now() + options.election_timeout_min_s

    def _hand_over_if_disputed(self) -> None:
        """Let another node lead while books differ and no majority agrees.

        If a member has yet to be filled, only a leader with the right books can do it, and then there is a majority.
        """
        engine = self._engine
        if not engine.cross_checks.divergence.doubt:
            self._no_doubt_s = now()
        elif now() - self._no_doubt_s >= _DOUBT_EVERY_S:
            # Whether or not everything is committed: that may take the very members that have to be filled.
            connected = [name for name in engine.membership.other_voters if name in engine.state.reached]
            level = [name for name in connected if engine.match_index(name) == engine.last_index]
            self._ask("this node's ledger may have diverged", level, _DOUBT_EVERY_S)

    def step_aside_if_sick(self) -> None:
        """Step aside if this leader is clearly worse than a healthy node. Called once a second."""
        engine, name, own = self._engine, self._engine.options.name, self._health.own
        if not self._is_leading or not engine.is_ready:
            return
        survey = HealthSurvey(self._health.peers | {name: own}, voters(engine.membership.members))
        sick = [other for other, health in survey.health.items() if health.is_resting or survey.sickness(other)]
        self._unfit = sick + self._health.silent + sorted(engine.full_disks.followers)
        is_quiet = own.sent_bytes_s < BULK_BYTES_S
        if (round_trip_s := survey.round_trip_s(name)) < inf:
            engine.timeouts.pinged(round_trip_s, is_quiet=is_quiet)
        better = self._step_aside_policy.successors(survey, now())
        if not better or not engine.options.steps_aside or self.is_pending:
            return
        near = self._successors(_LACKING_MAX + engine.last_index - engine.commit_index)
        able = [other for other in better if other in near and not engine.cross_checks.clocks.is_off(other)]
        able.sort(key=lambda other: (other in self._unfit, other not in engine.membership.preferred_leaders))
        sickness = survey.sickness(name)
        if able:
            slow_s = round_trip_s if sickness == SLOW_LINKS else 0.0
            self._moving = asyncio.create_task(self._step_aside(able, sickness, slow_s, is_quiet=is_quiet))

    async def _step_aside(self, successors: Sequence[str], sickness: str, slow_s: float, *, is_quiet: bool) -> None:
        """slow_s: the round trip if that is what is wrong, else 0. is_quiet: this node's traffic is not the reason."""
        is_doubted = slow_s > 0 and not is_quiet

        async def may_go() -> bool:
            if is_doubted and await self._quiet_round_trip_s() < slow_s / 2:
                return False
            logger.warning("this leader steps aside: %s", sickness)
            self._step_aside_policy.stepped_aside(now())
            self.on_step_aside()
            return True

        with contextlib.suppress(LeadershipLostError):  # this node has stopped
            # Writes pause during each attempt: one that fails must not be repeated every second.
            self._step_aside_policy.begin_attempt()
            # The election times have yet to follow a link that has just become slow.
            timeout_s = 2 * self._engine.timeouts.election_timeout_max_s + _ROUND_TRIPS * slow_s
            if not await self.to_one_of(successors, timeout_s, may_go) and is_doubted:
                self._step_aside_policy.was_busy(now())

    async def _quiet_round_trip_s(self) -> float:
        """How long a majority takes to answer once the links are empty; 0 if this node no longer leads."""
        engine, errors = self._engine, list[Exception | None]()
        connected = engine.replication.connected()
        await self._until(lambda: all(engine.match_index(peer) == engine.last_index for peer in connected))
        begun_s = now()
        engine.request_read(errors.append)
        await self._until(lambda: bool(errors))
        return 0.0 if errors[0] else now() - begun_s

    def hand_over_if_not_preferred(self) -> None:
        """Hand over to a preferred node after a calm time: every voter is there and well, and so is the cluster."""
        engine, preferred = self._engine, self._engine.membership.preferred_leaders
        if not preferred or engine.options.name in preferred:
            return
        well = [name for name in self._successors(_LACKING_MAX) if not engine.cross_checks.clocks.is_off(name)]
        is_calm = engine.may_answer and not self.is_pending and len(well) == len(engine.membership.other_voters)
        fit = [name for name in well if name in preferred and name not in self._unfit]
        if not is_calm or not fit:
            self._calm_s = max(self._calm_s, now())
        elif now() - self._calm_s >= _CALM_MIN_S:
            self._calm_s = now() + _PREFERRED_EVERY_S
            self._moving = asyncio.create_task(self._to_preferred(fit))

    async def _to_preferred(self, preferred: Sequence[str]) -> None:
        with contextlib.suppress(LeadershipLostError):  # this node has stopped
            is_done = await self.to_one_of(preferred, self._engine.timeouts.election_timeout_min_s)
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
