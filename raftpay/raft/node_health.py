"""How well each member runs: its event loop, its disk and its links. Owned by raft/node.py.

Every node pings every other, followers too, because only their links to each other tell a badly linked leader from a
slow network. A ping carries the sender's figures of the last second, so each node knows those of all. Nothing is judged
here: see node_health.py.

Which members are sick, and when a leader should step aside. Pure: handover.py feeds it the figures of node_health.py.

1. Sick means clearly worse than another member, or than the node's own past. A machine or network that is slow as a
   whole makes nobody sick, and neither does distance or work.
2. A leader steps aside for a member that was well and clearly better in most of the last seconds.
3. Nobody steps aside shortly after another node has.
4. A leader that has been sick ever since it took over from a sick one waits far longer: it is the leading that makes
   these nodes sick, or leadership has come back for a reason.
5. A node that has stepped aside rests, for longer each time. It may look well only because it has less to do.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import ceil, inf
from statistics import fmean, median_low
from typing import Final

from raftpay.raft.messages import HealthStats, LinkStats, Message, Ping, Pong
from raftpay.raft.timing import now

PING_EVERY_S: Final = 0.25
PINGS_PER_SECOND: Final = 4
# A peer's figures are believed for so long.
FRESH_S: Final = 2.5
# A link's round trip is the shortest of this time, in which some ping will have found both processes awake.
SHORTEST_OF_S: Final = 2.0
ANSWERS_KEPT: Final = 16
# A link that stays slow becomes its own normal: each second the usual round trip may grow so much, twofold in an hour.
USUAL_RISE: Final = 1.0002
# Timers are this coarse.
TIMER_S: Final = 0.001
# A disk is judged by so many seconds with fsyncs, since an idle node makes only one in each.
FSYNC_SECONDS: Final = 5


class Timings:
    """Durations in seconds. last: those of the last second, sorted."""

    def __init__(self) -> None:
        self.last: list[float] = []
        self._current: list[float] = []
        self.add = self._current.append

    def renew(self) -> None:
        self.last = sorted(self._current)
        self._current.clear()


class HealthMonitor:
    """Measures this node and collects the figures of its peers.

    tick_s: how often `tick` is due. cpu_s, sent_bytes: used by this process, and sent to peers, since the start.
    pinged: the connected peers whose release knows pings. asides: `Fitness.told`.
    own: the figures of the last second. on_second: called when they and all timings are renewed.
    commits: from the arrival of a command's oldest request to its result. loop_delays: of each tick.
    round_trips: by peer, of pings and heartbeats, including the time in both processes.
    refusal: why this node takes no payments although it leads; set by whoever knows, as is has_seen_target.
    """

    def __init__(
        self,
        tick_s: float,
        *,
        cpu_s: Callable[[], float],
        sent_bytes: Callable[[], int],
        pinged: Callable[[], list[str]],
        send: Callable[[str, Message], None],
        asides: Callable[[float], tuple[float | None, bool]],
    ) -> None:
        self._tick_s, self._cpu_s, self._sent_bytes = tick_s, cpu_s, sent_bytes
        self._pinged, self._send, self._asides = pinged, send, asides
        self.own = HealthStats()
        self.refusal: Callable[[], str] = lambda: ""
        self.has_seen_target: Callable[[], bool | None] = lambda: False
        self.on_second: list[Callable[[], None]] = []
        self.fsyncs, self.commits, self.loop_delays = Timings(), Timings(), Timings()
        self.round_trips: defaultdict[str, Timings] = defaultdict(Timings)
        # By peer: its latest figures and when they came; when its latest pongs came, and how long they took.
        self._told: dict[str, tuple[float, HealthStats]] = {}
        self._answers: dict[str, deque[tuple[float, float]]] = {}
        self._usual_s: dict[str, float] = {}
        self._fsyncs_s: deque[float] = deque(maxlen=FSYNC_SECONDS)
        self._ping_count = 0
        self.start()

    def start(self) -> None:
        """Ticks are due from now on."""
        self._ticked_s, self._used_s = now(), self._cpu_s()
        self._ping_due_s = self._ticked_s + PING_EVERY_S
        self._begin_second()

    def _begin_second(self) -> None:
        self._begun = self._ticked_s, self._used_s, self._sent_bytes()
        self._stalled_s = 0.0

    @property
    def peers(self) -> dict[str, HealthStats]:
        """The figures of the peers that have told them just now."""
        horizon_s = now() - FRESH_S
        return {peer: health for peer, (at_s, health) in self._told.items() if at_s > horizon_s}

    @property
    def silent(self) -> list[str]:
        """The connected peers that should have told their figures, and have not."""
        known = self.peers
        return [peer for peer in self._pinged() if peer not in known]

    def tick(self) -> None:
        now_s, used_s = now(), self._cpu_s()
        late_s = max(0.0, now_s - self._ticked_s - self._tick_s)
        self.loop_delays.add(late_s)
        if late_s > TIMER_S:
            self._stalled_s += max(0.0, late_s - TIMER_S - (used_s - self._used_s))
        self._ticked_s, self._used_s = now_s, used_s
        if now_s < self._ping_due_s:
            return
        self._ping_due_s = max(self._ping_due_s + PING_EVERY_S, now_s + PING_EVERY_S / 2)
        self._ping_count += 1
        if self._ping_count % PINGS_PER_SECOND == 0:
            self._end_second()
        ping = Ping(int(now() * 1e6), self.own)
        for peer in self._pinged():
            self._send(peer, ping)

    def received(self, peer: str, message: Ping | Pong) -> None:
        now_s = now()
        if isinstance(message, Ping):
            self._send(peer, Pong(message.sent_us))
            self._told[peer] = now_s, message.health
        # The answer may be meant for an earlier process, with another clock.
        elif 0 < (took_s := now_s - message.sent_us / 1e6) < ANSWERS_KEPT * PING_EVERY_S:
            self._answers.setdefault(peer, deque(maxlen=ANSWERS_KEPT)).append((now_s, took_s))
            self.round_trips[peer].add(took_s)

    def _end_second(self) -> None:
        begun_s, used_s, sent_bytes = self._begun
        now_s = self._ticked_s
        lasted_s = now_s - begun_s
        aside_s, is_resting = self._asides(now_s)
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
            is_refusing=bool(self.refusal()),
            has_seen_target=self.has_seen_target(),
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

# A starved node is stalled for at least this share of the time, for so many times as long as another, and for so many
# times as long as it runs. A node that runs more is busy.
STALLED_MIN: Final = 0.25
STALLED_TIMES_PEER: Final = 4
STALLED_TIMES_BUSY: Final = 2
# Slow links take so many times as long to a majority as usual, and this much on top.
ROUND_TRIP_TIMES: Final = 2
ROUND_TRIP_MORE_S: Final = 0.003
# Answers that come this much later than the fastest one are no sign of lost packets.
JITTER_S: Final = 0.005
FSYNC_MIN_S: Final = 0.015
FSYNC_TIMES_PEER: Final = 5
# A node that sends more may fill the queues of its own links and disk.
BULK_BYTES_S: Final = 256 * 1024

# The share of the last seconds in rule 2.
MOST: Final = 0.75
# As multiples of `step_aside_s`: the gap of rule 3, and the first wait of rule 4 and rest of rule 5.
GAP: Final = 2.5
SICK_BACKOFF_FACTOR: Final = 15
REST: Final = 4
# Waits and rests grow by this factor with each time that the node has stepped aside in the last two hours.
GROWTH: Final = 4
REMEMBERED_S: Final = 7200.0
WAIT_MAX_S: Final = 3600.0
# So many seconds in a row show that a node can lead.
WELL_S: Final = 3


@dataclass(frozen=True, slots=True)
class HealthSurvey:
    """One second of the cluster. vitals: by name, of those members whose figures are known."""

    health: Mapping[str, HealthStats]
    voters: Sequence[str]

    def sickness(self, name: str) -> str:
        """What is wrong with a member; "" if nothing is known to be."""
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
        """The voters that are well, and clearly better at what ails this member."""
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
        """What the links add to each commit if this member leads; infinite if that is not known."""
        return self._to_majority([self._delay_s(name, other) for other in self.voters if other != name])

    def _usual_s(self, name: str) -> float:
        ends = (self._ends(name, other) for other in self.voters if other != name)
        return self._to_majority([min((link.usual_s for link in links), default=inf) for links in ends])

    def _to_majority(self, times_s: list[float]) -> float:
        return sorted([0.0, *times_s])[len(self.voters) // 2]

    def _ends(self, one: str, other: str) -> list[LinkStats]:
        """A link as both of its ends see it; empty unless both do."""
        ways = (one, other), (other, one)
        links = [self.health[a].links[b] for a, b in ways if a in self.health and b in self.health[a].links]
        return links if len(links) == len(ways) else []

    def _delay_s(self, one: str, other: str) -> float:
        """The round trip with the cost of lost packets, less what the two processes may have added."""
        ends = self._ends(one, other)
        if not ends:
            return inf
        late_s = self.health[one].late_s + self.health[other].late_s
        shortest_s, answer_s = min(link.round_trip_s for link in ends), min(link.answer_s for link in ends)
        return max(0.0, shortest_s - late_s, answer_s - 3 * late_s - JITTER_S)

    def _is_starved(self, name: str, *, beside: str) -> bool:
        own, other = self.health[name], self.health[beside]
        return own.stalled >= max(STALLED_MIN, STALLED_TIMES_BUSY * own.busy, STALLED_TIMES_PEER * other.stalled)

    def _has_slower_disk(self, name: str, *, beside: str) -> bool:
        own, other = self.health[name], self.health[beside]
        is_comparable = other.fsync_s > 0 and own.sent_bytes_s < BULK_BYTES_S
        return is_comparable and own.fsync_s - own.late_s >= max(FSYNC_MIN_S, FSYNC_TIMES_PEER * other.fsync_s)


class StepAsidePolicy:
    """Rules 2 to 5 for one node. sick_s: for how long it is sick before it steps aside. Times are monotonic."""

    def __init__(self, name: str, sick_s: float) -> None:
        self._name, self._sick_s = name, sick_s
        # The better members in each of the last seconds of this term.
        self._better: deque[list[str]] = deque(maxlen=max(1, ceil(sick_s)))
        self._own_asides_s: list[float] = []
        self._latest_aside_s = -inf
        self._led_since_s = self._patient_until_s = self._rests_until_s = -inf
        self._well_s = 0
        # It has asked another node to take over in this term, in vain.
        self._has_asked = False

    def told(self, now_s: float) -> tuple[float | None, bool]:
        """For the peers: how long ago this node stepped aside, and whether it rests."""
        return now_s - self._own_asides_s[-1] if self._own_asides_s else None, now_s < self._rests_until_s

    def begin_term(self, now_s: float) -> None:
        """This node leads."""
        self._better.clear()
        self._led_since_s, self._well_s, self._has_asked = now_s, 0, False

    def successors(self, survey: HealthSurvey, now_s: float) -> list[str]:
        """For whom this leader should step aside now, the best first. Call it once a second."""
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

    def _not_before_s(self, now_s: float) -> float:
        gap_end_s = self._latest_aside_s + GAP * self._sick_s
        is_sick_successor = self._well_s < WELL_S and self._led_since_s < gap_end_s and not self._has_asked
        end_s = self._latest_aside_s + self._grown_s(SICK_BACKOFF_FACTOR, now_s) if is_sick_successor else gap_end_s
        return max(end_s, self._patient_until_s)

    def begin_attempt(self) -> None:
        """This leader tries to step aside. Another attempt needs new evidence."""
        self._better.clear()

    def stepped_aside(self, now_s: float) -> None:
        """This node has asked another to take over."""
        self._rests_until_s = now_s + self._grown_s(REST, now_s)
        self._own_asides_s = [*self._remembered(now_s), now_s]
        self._latest_aside_s, self._has_asked = now_s, True

    def was_busy(self, now_s: float) -> None:
        """This leader's links turned out to be full rather than slow."""
        self._patient_until_s = now_s + SICK_BACKOFF_FACTOR * self._sick_s

    def _remembered(self, now_s: float) -> list[float]:
        return [at_s for at_s in self._own_asides_s if at_s > now_s - REMEMBERED_S]

    def _grown_s(self, times: float, now_s: float) -> float:
        return min(WAIT_MAX_S, times * self._sick_s * float(GROWTH ** min(len(self._remembered(now_s)), 10)))
