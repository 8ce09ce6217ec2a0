"""Measures each node's event loop, disk and links, and decides when an unhealthy ("sick") leader should step aside.

`HealthMonitor` takes the measurements. Every node pings every other, because only the links between followers can
distinguish a badly connected leader from a slow network. A ping carries the sender's statistics for the last second.

`HealthSurvey` and `StepAsidePolicy` judge these statistics for reasons.py, by these rules:
1. A node is sick if it performs clearly worse than another member, or than it did before. A node is not sick merely
   because it is far away or busy, or because the whole machine or network is slow.
2. A leader steps aside for a member that was healthy and clearly better in most of the last seconds.
3. No leader steps aside shortly after another has.
4. A leader that has been sick ever since it took over from a sick leader waits far longer, because leading itself may
   be what makes these nodes sick.
5. A node that has stepped aside "rests": it is the last choice as a successor, for longer each time. It may look
   healthy only because it has less to do.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import ceil, inf
from statistics import fmean, median_low
from typing import Final

from msgspec.structs import replace

from raftpay.raft.host import RaftHost
from raftpay.raft.leadership.client_traffic import ClientTraffic
from raftpay.raft.messages import HealthStats, LinkStats, Message, Ping, Pong
from raftpay.raft.rules.history_copies import HistoryCopies
from raftpay.raft.rules.timing import Clock

PING_EVERY_S: Final = 0.25
PINGS_PER_SECOND: Final = 4
# A peer's health statistics expire after this long.
FRESH_S: Final = 2.5
# A link's round trip is the fastest ping of this many seconds. That ping was the least delayed by the two processes.
SHORTEST_OF_S: Final = 2.0
ANSWERS_KEPT: Final = 16
# A link's "usual" round trip rises by at most this factor a second, or twofold an hour. So a link that stays slow
# eventually counts as normal.
USUAL_RISE: Final = 1.0002
# The resolution of the event loop's timers. A timer that is late by less than this does not count as a stall.
TIMER_S: Final = 0.001
# A disk's speed is the median of this many one-second readings, because an idle node makes only one fsync a second.
FSYNC_SECONDS: Final = 5


class Timings:
    """Collects durations in seconds. `last` holds those of the last complete second, sorted."""

    def __init__(self) -> None:
        self.last: list[float] = []
        self._current: list[float] = []
        self.add = self._current.append

    def renew(self) -> None:
        self.last = sorted(self._current)
        self._current.clear()


class HealthMonitor:
    """Measures this node's health, and collects the statistics of its peers.

    `tick` must be called every `tick_s`. `cpu_s` and `sent_bytes` return the CPU time used and the bytes sent so far.
    `pinged` returns the connected peers.
    """

    _host: RaftHost

    def __init__(
        self,
        tick_s: float,
        *,
        now: Clock,
        cpu_s: Callable[[], float],
        sent_bytes: Callable[[], int],
        pinged: Callable[[], list[str]],
        send: Callable[[str, Message], None],
        step_aside: "StepAsidePolicy",
        history: HistoryCopies,
    ) -> None:
        self._now = now
        self._tick_s = tick_s
        self._cpu_s = cpu_s
        self._sent_bytes = sent_bytes
        self._pinged = pinged
        self._send = send
        self.step_aside = step_aside
        self.history = history
        self.clients = ClientTraffic()
        # When this node, and when any of its peers, last asked a preferred leader to take over.
        self.returned_at_s = -inf
        self.peer_returned_at_s = -inf
        # This node's statistics for the last second.
        self.own = HealthStats()
        # Each of these is called once a second, after the statistics and timings have been updated.
        self.on_second: list[Callable[[], None]] = []
        # The durations of fsyncs, commits and timer delays. A commit runs from its oldest request to its result.
        self.fsyncs = Timings()
        self.commits = Timings()
        self.loop_delays = Timings()
        # The round trips of pings and heartbeats to each peer, including the time spent in both processes.
        self.round_trips: defaultdict[str, Timings] = defaultdict(Timings)
        # By peer: the latest health report in `_reported`, recent ping round trips in `_answers`, with arrival times.
        self._reported: dict[str, tuple[float, HealthStats]] = {}
        self._answers: dict[str, deque[tuple[float, float]]] = {}
        self._usual_s: dict[str, float] = {}
        self._fsyncs_s: deque[float] = deque(maxlen=FSYNC_SECONDS)
        self._ping_count = 0

    def start(self, host: RaftHost) -> None:
        self._host = host
        self._ticked_s = self._now()
        self._used_s = self._cpu_s()
        self._ping_due_s = self._ticked_s + PING_EVERY_S
        self._begin_second()

    def _begin_second(self) -> None:
        self._begun = self._ticked_s, self._used_s, self._sent_bytes()
        self._stalled_s = 0.0

    @property
    def peers(self) -> dict[str, HealthStats]:
        """Return the health statistics of the peers that have reported recently."""
        horizon_s = self._now() - FRESH_S
        return {peer: health for peer, (at_s, health) in self._reported.items() if at_s > horizon_s}

    @property
    def silent(self) -> list[str]:
        """Return the connected peers whose health report is overdue."""
        known = self.peers
        return [peer for peer in self._pinged() if peer not in known]

    def tick(self) -> None:
        now_s = self._now()
        used_s = self._cpu_s()
        late_s = max(0.0, now_s - self._ticked_s - self._tick_s)
        self.loop_delays.add(late_s)
        if late_s > TIMER_S:
            self._stalled_s += max(0.0, late_s - TIMER_S - (used_s - self._used_s))
        self._ticked_s = now_s
        self._used_s = used_s
        if now_s < self._ping_due_s:
            return
        self._ping_due_s = max(self._ping_due_s + PING_EVERY_S, now_s + PING_EVERY_S / 2)
        self._ping_count += 1
        if self._ping_count % PINGS_PER_SECOND == 0:
            self._end_second()
        health = replace(self.own, applied_index=self.history.applied_index())
        ping = Ping(int(self._now() * 1e6), health, self.history.own_index)
        for peer in self._pinged():
            self._send(peer, ping)

    def received(self, peer: str, message: Ping | Pong) -> None:
        now_s = self._now()
        if isinstance(message, Ping):
            self._send(peer, Pong(message.sent_us))
            self._reported[peer] = now_s, message.health
            self.history.note(peer, message.history_index)
            if message.health.returned_s is not None:
                self.peer_returned_at_s = max(self.peer_returned_at_s, now_s - message.health.returned_s)
        # Ignore implausible times: the pong may answer a ping from before a restart, with another clock.
        elif 0 < (took_s := now_s - message.sent_us / 1e6) < ANSWERS_KEPT * PING_EVERY_S:
            self._answers.setdefault(peer, deque(maxlen=ANSWERS_KEPT)).append((now_s, took_s))
            self.round_trips[peer].add(took_s)

    def _end_second(self) -> None:
        begun_s, used_s, sent_bytes = self._begun
        now_s = self._ticked_s
        lasted_s = now_s - begun_s
        aside_s, is_resting = self.step_aside.told(now_s)
        for timings in (self.fsyncs, self.commits, self.loop_delays, *self.round_trips.values()):
            timings.renew()
        if self.fsyncs.last:
            self._fsyncs_s.append(median_low(self.fsyncs.last))
        self.own = HealthStats(
            late_s=fmean(self.loop_delays.last),
            stalled=self._stalled_s / lasted_s,
            busy=(self._used_s - used_s) / lasted_s,
            fsync_s=median_low(self._fsyncs_s) if len(self._fsyncs_s) > FSYNC_SECONDS // 2 else 0.0,
            sent_bytes_s=int((self._sent_bytes() - sent_bytes) / lasted_s),
            links={peer: link for peer in self._answers if (link := self._link(peer)) is not None},
            aside_s=aside_s,
            is_resting=is_resting,
            is_refusing=self._host.is_refusing_writes(),
            has_seen_target=self._host.has_seen_target(),
            target=self._host.target_access(),
            has_lost_files=self._host.has_lost_files(),
            redirect_count=self.clients.redirect_count,
            returned_s=max(0.0, now_s - self.returned_at_s) if self.returned_at_s > -inf else None,
        )
        self._begin_second()
        for callback in self.on_second:
            callback()

    def _link(self, peer: str) -> LinkStats | None:
        answers = self._answers[peer]
        recent_s = [took_s for at_s, took_s in answers if at_s > self._ticked_s - SHORTEST_OF_S]
        if not recent_s:
            return None
        shortest_s = min(recent_s)
        self._usual_s[peer] = usual_s = min(shortest_s, self._usual_s.get(peer, shortest_s) * USUAL_RISE)
        return LinkStats(shortest_s, usual_s, sorted(took_s for _, took_s in answers)[(len(answers) - 1) * 3 // 4])


STARVED: Final = "it gets too little processor time"
SLOW_LINKS: Final = "its links have become slow"
SLOW_DISK: Final = "its disk is slow"

# A node is starved of CPU if it waits for a CPU for at least STALLED_MIN of the time. It must also wait
# STALLED_TIMES_PEER times as long as a peer does, and STALLED_TIMES_BUSY times as long as it runs.
STALLED_MIN: Final = 0.25
STALLED_TIMES_PEER: Final = 4
STALLED_TIMES_BUSY: Final = 2
# Links are slow if the round trip to a majority exceeds this many times the usual one, plus ROUND_TRIP_MORE_S.
ROUND_TRIP_TIMES: Final = 2
ROUND_TRIP_MORE_S: Final = 0.003
# A ping can take this much longer than the fastest ping by normal jitter. Any further delay counts as packet loss.
JITTER_S: Final = 0.005
FSYNC_MIN_S: Final = 0.015
FSYNC_TIMES_PEER: Final = 5
# A node that sends faster than this may be slowing down its own links and disk.
BULK_BYTES_S: Final = 256 * 1024

# A successor must have been healthier than the leader in at least this share of the recent seconds.
MOST: Final = 0.75
# These three are multiples of `step_aside_s`. GAP is the least time between two handovers. SICK_BACKOFF_FACTOR is the
# wait of a leader that was never healthy. REST is how long a node avoids leading after it has stepped aside.
GAP: Final = 2.5
SICK_BACKOFF_FACTOR: Final = 15
REST: Final = 4
# A node's waits (SICK_BACKOFF_FACTOR, REST) grow by this factor for each time it stepped aside in the last two hours.
GROWTH: Final = 4
REMEMBERED_S: Final = 7200.0
WAIT_MAX_S: Final = 3600.0
# A new leader that is healthy for this many seconds in a row has shown that leading does not overload it.
WELL_S: Final = 3


@dataclass(frozen=True, slots=True)
class HealthSurvey:
    """Compares the members' health. `health` maps each member that has reported to its statistics of one second."""

    health: Mapping[str, HealthStats]
    voters: Sequence[str]

    def sickness(self, name: str) -> str:
        """Return why a member is unhealthy, or "" if nothing is known to be wrong with it."""
        others = [other for other in self.voters if other != name and other in self.health]
        if name not in self.health:
            return ""
        if any(self._is_starved(name, beside=other) for other in others):
            return STARVED
        if inf > self.round_trip_s(name) > ROUND_TRIP_TIMES * self._usual_s(name) + ROUND_TRIP_MORE_S:
            return SLOW_LINKS
        faster = [other for other in others if self._has_slower_disk(name, beside=other)]
        return SLOW_DISK if len(faster) > len(others) / 2 else ""

    def better_than(self, name: str) -> list[str]:
        """Return the healthy voters that clearly do not share the named member's problem with CPU, disk or links."""
        sickness = self.sickness(name)
        if not sickness:
            return []
        well = [other for other in self.voters if other in self.health and not self.sickness(other)]
        if sickness == STARVED:
            return [other for other in well if self._is_starved(name, beside=other)]
        if sickness == SLOW_DISK:
            return [other for other in well if self._has_slower_disk(name, beside=other)]
        return [other for other in well if ROUND_TRIP_TIMES * self.round_trip_s(other) < self.round_trip_s(name)]

    def round_trip_s(self, name: str) -> float:
        """Return how long the member needs to reach a majority and hear back, or infinity if that is unknown."""
        return self._to_majority([self._delay_s(name, other) for other in self.voters if other != name])

    def _usual_s(self, name: str) -> float:
        ends = (self._ends(name, other) for other in self.voters if other != name)
        return self._to_majority([min((link.usual_s for link in links), default=inf) for links in ends])

    def _to_majority(self, times_s: list[float]) -> float:
        return sorted([0.0, *times_s])[len(self.voters) // 2]

    def _ends(self, one: str, other: str) -> list[LinkStats]:
        """Return the statistics of a link from both of its ends, or an empty list unless both have reported."""
        ways = (one, other), (other, one)
        links = [self.health[a].links[b] for a, b in ways if a in self.health and b in self.health[a].links]
        return links if len(links) == len(ways) else []

    def _delay_s(self, one: str, other: str) -> float:
        """Estimate a link's round trip, including the cost of packet loss but not the delays in the two processes."""
        ends = self._ends(one, other)
        if not ends:
            return inf
        late_s = self.health[one].late_s + self.health[other].late_s
        shortest_s = min(link.round_trip_s for link in ends)
        answer_s = min(link.answer_s for link in ends)
        return max(0.0, shortest_s - late_s, answer_s - 3 * late_s - JITTER_S)

    def _is_starved(self, name: str, *, beside: str) -> bool:
        own = self.health[name]
        other = self.health[beside]
        return own.stalled >= max(STALLED_MIN, STALLED_TIMES_BUSY * own.busy, STALLED_TIMES_PEER * other.stalled)

    def _has_slower_disk(self, name: str, *, beside: str) -> bool:
        own = self.health[name]
        other = self.health[beside]
        is_comparable = other.fsync_s > 0 and own.sent_bytes_s < BULK_BYTES_S
        return is_comparable and own.fsync_s - own.late_s >= max(FSYNC_MIN_S, FSYNC_TIMES_PEER * other.fsync_s)


class StepAsidePolicy:
    """Decides when the node `name` gives up leadership, after it has been unhealthy for `sick_s` seconds.

    It implements rules 2 to 5 of this module. All times are monotonic.
    """

    def __init__(self, name: str, sick_s: float) -> None:
        self._name = name
        self._sick_s = sick_s
        # For each recent second of this term, the members that were clearly healthier than this node.
        self._better: deque[list[str]] = deque(maxlen=max(1, ceil(sick_s)))
        self._own_asides_s: list[float] = []
        self._latest_aside_s = -inf
        self._led_since_s = self._postponed_until_s = self._rests_until_s = -inf
        self._well_s = 0
        # True if this node has already asked another to take over in this term, and still leads.
        self._has_asked = False

    def told(self, now_s: float) -> tuple[float | None, bool]:
        """Return how long ago this node gave up leadership for bad health, and whether it should avoid leading yet."""
        return now_s - self._own_asides_s[-1] if self._own_asides_s else None, now_s < self._rests_until_s

    def begin_term(self, now_s: float) -> None:
        """Forget the health observations of earlier terms, because this node has just become the leader."""
        self._better.clear()
        self._led_since_s = now_s
        self._well_s = 0
        self._has_asked = False

    def successors(self, survey: HealthSurvey, now_s: float) -> list[str]:
        """Return the members to which this leader should hand over now, best first. Call it once a second."""
        for health in survey.health.values():
            if health.aside_s is not None:
                self._latest_aside_s = max(self._latest_aside_s, now_s - health.aside_s)
        better = survey.better_than(self._name)
        self._better.append(better)
        if self._well_s < WELL_S:
            self._well_s = 0 if survey.sickness(self._name) else self._well_s + 1
        if len(self._better) < self._sick_s or now_s < self._not_before_s(now_s):
            return []
        steady = [name for name in better if sum(name in then for then in self._better) >= MOST * len(self._better)]
        return sorted(steady, key=lambda name: (survey.health[name].is_resting, survey.round_trip_s(name)))

    def may_step_aside(self, now_s: float) -> bool:
        """Return whether the last handover for a fault, by any member, is long enough ago (rule 3)."""
        return now_s >= self._not_before_s(now_s)

    def _not_before_s(self, now_s: float) -> float:
        gap_end_s = self._latest_aside_s + GAP * self._sick_s
        is_sick_successor = self._well_s < WELL_S and self._led_since_s < gap_end_s and not self._has_asked
        end_s = self._latest_aside_s + self._grown_s(SICK_BACKOFF_FACTOR, now_s) if is_sick_successor else gap_end_s
        return max(end_s, self._postponed_until_s)

    def begin_attempt(self) -> None:
        """Forget the health observations, so that another attempt to step aside needs `sick_s` seconds of new ones."""
        self._better.clear()

    def stepped_aside(self, now_s: float) -> None:
        """Record that this node has asked another to take over. It then avoids leading for a while."""
        self._rests_until_s = now_s + self._grown_s(REST, now_s)
        self._own_asides_s = [*self._remembered(now_s), now_s]
        self._latest_aside_s = now_s
        self._has_asked = True

    def postpone(self, now_s: float) -> None:
        """Postpone the next attempt to step aside, because this node's own traffic had made its links look slow."""
        self._postponed_until_s = now_s + SICK_BACKOFF_FACTOR * self._sick_s

    def _remembered(self, now_s: float) -> list[float]:
        return [at_s for at_s in self._own_asides_s if at_s > now_s - REMEMBERED_S]

    def _grown_s(self, times: float, now_s: float) -> float:
        return min(WAIT_MAX_S, times * self._sick_s * float(GROWTH ** min(len(self._remembered(now_s)), 10)))
