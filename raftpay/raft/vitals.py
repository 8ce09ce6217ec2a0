"""How well each member runs: its event loop, its disk and its links. Owned by raft/node.py.

Every node pings every other, followers too, because only their links to each other tell a badly linked leader from a
slow network. A ping carries the sender's figures of the last second, so each node knows those of all. Nothing is judged
here: see fitness.py.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from statistics import fmean, median_low
from typing import Final

from raftpay.raft.determinism import now
from raftpay.raft.messages import HealthStats, LinkStats, Message, Ping, Pong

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
