"""What a leader knows of itself and its peers, and the one rule for who is fit to lead (`LeaderView.flaw`)."""

from collections import deque
from collections.abc import Iterable, Mapping
from enum import IntEnum
from math import ceil, inf
from typing import Final

from raftpay.raft.configurations import voters
from raftpay.raft.engine import Engine
from raftpay.raft.leadership.node_health import BULK_BYTES_S, HealthMonitor, HealthSurvey
from raftpay.raft.messages import HealthStats, TargetAccess

# A voter keeps up if it lacks at most this many entries. Under load, a distant one lacks those of a whole round trip.
_LACKING_MAX: Final = 1000
# A peer does better with the backup target if it passes this many probes in a row while the leader passes none. After
# an outage that all nodes shared, the leader's probe may hang for a few seconds longer than another node's.
_PROBES_AHEAD: Final = 4


class Flaw(IntEnum):
    """What speaks against a voter as the next leader, from the least to the worst."""

    NONE = 0
    UNWELL = 1
    LACKS_HISTORY = 2
    WRONG_CLOCK = 3
    # From here on, payments would wait. This node stores the log, but is late in applying it.
    BACKLOG = 4
    # It has lost files, or cannot use the backup target.
    UNABLE = 5
    NO_SPACE = 6
    BEHIND = 7


class TargetComparison:
    """Finds the peers that can use the backup target while this leader cannot."""

    def __init__(self) -> None:
        # How many probes this node and each peer had passed when this leader was last free of doubt, and how many
        # seconds ago that was.
        self._own_count = 0
        self._counts: dict[str, int] = {}
        self._doubted_s = 0

    def better_peers(self, own: TargetAccess, peers: Mapping[str, HealthStats]) -> list[str]:
        """Return the peers that have shown that they do better. Call it once a second."""
        counts = {name: health.target.passed_count for name, health in peers.items() if health.target is not None}
        has_passed = own.passed_count > 0 and (own.passed_count != self._own_count or not own.is_in_doubt)
        self._own_count = own.passed_count
        if has_passed or not own.is_awaited:
            self._counts = counts
            self._doubted_s = 0
            return []
        self._doubted_s += 1
        self._counts = {name: min(count, self._counts.get(name, count)) for name, count in counts.items()}
        better = [name for name, count in counts.items() if count - self._counts[name] >= _PROBES_AHEAD]
        # A peer of 0.5.0 does not probe. It can only be tried, after the others have had time to show what they can do.
        untested = [name for name, health in peers.items() if health.target is None and health.has_seen_target]
        return better or (untested if self._doubted_s > 2 * _PROBES_AHEAD else [])


def _has_lost_target(health: HealthStats) -> bool:
    """Return whether a node could not acknowledge as a leader: its probes fail, or it has not seen the target yet."""
    if health.target is None:
        return False
    return health.has_seen_target is False or (health.target.is_in_doubt and not health.target.passed_count)


class LeaderView:
    """Collects the facts from which reasons.py decides."""

    def __init__(self, engine: Engine, health: HealthMonitor) -> None:
        self.engine = engine
        self.health = health
        self.is_leading = False
        # Since the reasons were last checked: why the server could not serve, and the entry that was applied before.
        self.complaint: str | None = None
        self.applied_before = 0
        # The node that was last asked to take over for any of the reasons, with the term and the time.
        self.last_asked = "", 0, -inf
        self._target_comparison = TargetComparison()
        # The findings of the last second.
        self.survey = HealthSurvey({}, [])
        self.healthier: list[str] = []
        self.better_with_target: list[str] = []
        self.reached_by_clients: list[str] = []
        self._unwell: list[str] = []
        # How far the quickest node had applied the log in each recent second. Followers note this too. The oldest index
        # is overdue: a second and an election timeout are both over, so heartbeats and pings have carried the news.
        kept_count = 1 + ceil(engine.options.election_timeout_min_s)
        self._due_indexes = deque([0] * kept_count, maxlen=kept_count)

    def begin_term(self) -> None:
        self.is_leading = True
        self.complaint = None
        for findings in (self.healthier, self.better_with_target, self.reached_by_clients, self._unwell):
            findings.clear()
        self.health.step_aside.begin_term(self.engine.now())
        self.engine.timeouts.distance_us = 0

    def end_second(self) -> None:
        engine = self.engine
        own = self.health.own
        peers = self.health.peers
        self.better_with_target = self._target_comparison.better_peers(own.target or TargetAccess(), peers)
        self.reached_by_clients = sorted(self.health.clients.end_second(peers, is_leading=self.is_leading))
        furthest_index = max(map(self.applied_index, [engine.options.name, *peers]))
        self._due_indexes.append(min(furthest_index, engine.commit_index))
        if not self.is_leading or not engine.is_ready:
            return
        self.survey = HealthSurvey(peers | {engine.options.name: own}, voters(engine.membership.members))
        sick = [name for name, health in peers.items() if health.is_resting or self.survey.sickness(name)]
        self._unwell = sick + self.health.silent
        self.healthier = self.health.step_aside.successors(self.survey, engine.now())
        if (round_trip_s := self.survey.round_trip_s(engine.options.name)) < inf:
            engine.timeouts.pinged(round_trip_s, is_quiet=own.sent_bytes_s < BULK_BYTES_S)

    def flaw(self, name: str) -> Flaw:
        """Return the worst that is known of a peer as the next leader."""
        membership = self.engine.membership
        disks = self.engine.full_disks
        clocks = self.engine.cross_checks.clocks
        if not membership.counts(name) or not self._is_within(name, _LACKING_MAX):
            return Flaw.BEHIND
        if name in disks.followers or (disks.blocking and not disks.has_majority_with_space):
            return Flaw.NO_SPACE
        peers = self.health.peers
        if name in peers and (_has_lost_target(peers[name]) or peers[name].has_lost_files):
            return Flaw.UNABLE
        if self.has_backlog(name):
            return Flaw.BACKLOG
        if clocks.is_off(name):
            return Flaw.WRONG_CLOCK
        if membership.history.is_known_partial(name):
            return Flaw.LACKS_HISTORY
        if name not in peers or name in self._unwell or membership.members[name].is_spare:
            return Flaw.UNWELL
        # Its pings must be answered by a majority that keeps up, and whose clocks are right.
        linked = [other for other in peers[name].links if other in peers and self._is_within(other, _LACKING_MAX)]
        supporters = [other for other in linked if not clocks.is_off(other)]
        return Flaw.NONE if membership.is_majority([name, *supporters]) else Flaw.UNWELL

    def ranked(self, names: Iterable[str], tolerated: Flaw) -> list[str]:
        """Return the named peers that have no worse flaw: the fittest first, and among equals the preferred leaders."""
        preferred = self.engine.membership.preferred_leaders
        flaws = {name: flaw for name in names if (flaw := self.flaw(name)) <= tolerated}
        return sorted(flaws, key=lambda name: (flaws[name], self._overdue_count(name), name not in preferred))

    def applied_index(self, name: str) -> int:
        """Return the last entry that this node or a peer has applied, or 0 if the peer has not said so recently."""
        if name == self.engine.options.name:
            return self.engine.applied_index
        # Releases up to 0.8.0 renew the first number only once a second.
        reported = self.health.peers.get(name, HealthStats()).applied_index
        return max(reported, self.engine.membership.history.reported_index(name))

    def has_backlog(self, name: str) -> bool:
        """Return whether this node or a peer has yet to apply what another node had applied a second or two ago."""
        return self._overdue_count(name) > 0

    def _overdue_count(self, name: str) -> int:
        applied_index = self.applied_index(name)
        return max(0, self._due_indexes[0] - applied_index) if applied_index else 0

    def is_caught_up(self, name: str) -> bool:
        """Return whether a voter has the whole log, and no write would be left in doubt if it took over now."""
        engine = self.engine
        # While the ledgers differ, a commit may need empty members that only another leader can refill.
        is_settled = engine.commit_index == engine.last_index or bool(engine.cross_checks.divergence.dispute)
        return is_settled and name in engine.membership.other_voters and self._is_within(name, 0)

    def _is_within(self, name: str, lacking_max: int) -> bool:
        index = self.engine.match_index(name)
        return name in self.engine.state.reached and index is not None and index >= self.engine.last_index - lacking_max
