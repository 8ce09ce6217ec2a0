"""The cluster's time: what a majority of the members' clocks show, whatever a single one says. Owned by cross_checks.py.

A follower reads its clock between receiving a leader's message and answering it, so the leader knows that clock to
within the round trip, however asymmetric the link is and wherever a process was delayed. The time of a command must
certainly be within `reach_ns` of the clocks of a majority. No messages and no PySyncObj; wall clock and monotonic clock
are passed in, both in nanoseconds.

Checks that all members keep the same books. Owned by cross_checks.py.

Each node takes a sample of its books after the same entries (machine.py) and reports the latest with its heartbeat
replies. From these the leader learns what a majority has, and tells everybody; a node with different books stops. Here
digests are just numbers.

What the members tell each other besides the log, with every heartbeat and its reply: their clocks and their books.

The engine passes the notes on; cross_checks.py and cross_checks.py draw the conclusions.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftpay.errors import ClockError, DivergedLedgerError
from raftpay.raft.membership import Membership
from raftpay.raft.messages import FollowerCrossCheck, HeartbeatReply, LeaderCrossCheck
from raftpay.raft.options import RaftOptions
from raftpay.raft.timing import now
from raftpay.times import utc_text

# How far a monotonic clock may drift: one part in so many of the time since it was compared. Crystals do ten times
# better.
_DRIFT_PARTS: Final = 1000
# The log has no room for later times, from the year 2262 on.
_CLOCK_MAX: Final = 2**63 - 1

IsMajority = Callable[[Iterable[str]], bool]


class ClockOffset(NamedTuple):
    """How far a peer's clock is ahead of our monotonic one: between low and high, at that moment of the latter."""

    low: int
    high: int
    at_ns: int

    def at(self, now_ns: int) -> tuple[int, int]:
        """Low and high later on, when it is less certain."""
        drift = (now_ns - self.at_ns) // _DRIFT_PARTS
        return self.low - drift, self.high + drift


def agreed_time(own: int, clocks: Mapping[str, tuple[int, int]], reach: int, is_majority: IsMajority) -> int | None:
    """A time within reach of the clocks of a majority: `own` if it is one, else one from among them, or None.

    clocks: the least and the most that each may show.
    """

    def is_agreed(time: int) -> bool:
        return is_majority([name for name, (low, high) in clocks.items() if high - reach <= time <= low + reach])

    if is_agreed(own):
        return own
    borders = [border for low, high in clocks.values() for border in (high - reach, low + reach)]
    agreed = sorted(filter(is_agreed, [*borders, *((low + high) // 2 for low, high in clocks.values())]))
    return agreed[len(agreed) // 2] if agreed else None


class ClusterClock:
    """What one node knows of all members' clocks. name: this node."""

    def __init__(self, name: str, reach_ns: int, wall_ns: Callable[[], int], steady_ns: Callable[[], int]) -> None:
        self._name, self.reach_ns, self._wall_ns, self._steady_ns = name, reach_ns, wall_ns, steady_ns
        self._readings: dict[str, ClockOffset] = {}
        # The cluster's time minus our monotonic clock when a majority last agreed, as far as this node has heard.
        self._agreed: int | None = None

    def wall_ns(self) -> int:
        """This node's own clock, clamped to what fits into the log (1970 to 2262)."""
        return min(max(self._wall_ns(), 0), _CLOCK_MAX)

    # ---- messages between the members

    def told(self, time_ns: int) -> None:
        """The leader has sent the cluster's time."""
        self._agreed = time_ns - self._steady_ns()

    def answered(self, peer: str, sent_ns: int, clock_ns: int) -> None:
        """A peer's reply to a message sent at sent_ns of our monotonic clock. clock_ns: the peer's own clock."""
        now_ns = self._steady_ns()
        if not 0 < sent_ns <= now_ns:
            return
        reading = ClockOffset(clock_ns - now_ns, clock_ns - sent_ns, now_ns)
        if peer in self._readings:
            # Both readings hold, unless the clock was set in between.
            low, high = self._readings[peer].at(now_ns)
            both = ClockOffset(max(low, reading.low), min(high, reading.high), now_ns)
            reading = both if both.low <= both.high else reading
        self._readings[peer] = reading

    def forget(self, peer: str) -> None:
        """The peer is gone: its clock may be set while nobody can ask it."""
        self._readings.pop(peer, None)

    # ---- conclusions

    @property
    def known(self) -> list[str]:
        """Members whose clocks are known here."""
        return [self._name, *self._readings]

    def time_ns(self, is_majority: IsMajority) -> int:
        """The cluster's time: this node's own clock, unless the clocks of a majority say that it is wrong.

        If no majority agrees, because members are down and the others' clocks differ, it continues at the pace of this
        node's monotonic clock from when one last did. Raises ClockError if that is not known either.
        """
        steady_ns, clocks = self._steady_ns(), self._shown()
        time = agreed_time(clocks[self._name][0], clocks, self.reach_ns, is_majority)
        if time is not None:
            self._agreed = time - steady_ns
        elif self._agreed is None:
            shown = ", ".join(f"{name} {_shown_utc(low, high)}" for name, (low, high) in sorted(clocks.items()))
            raise ClockError(
                f"the time is not known: the clocks of a majority do not agree ({shown}). Correct the wrong one, or "
                "start the nodes that are down"
            )
        return steady_ns + self._agreed

    @property
    def agreed_ns(self) -> int | None:
        """The cluster's time, on a follower too; None while it is not known."""
        return None if self._agreed is None else self._steady_ns() + self._agreed

    def offsets_ns(self) -> dict[str, int]:
        """How far each known clock is ahead of the cluster's time; empty while that is not known."""
        if self._agreed is None:
            return {}
        time_ns = self._steady_ns() + self._agreed
        return {name: (low + high) // 2 - time_ns for name, (low, high) in self._shown().items()}

    def is_off(self, name: str) -> bool:
        """Whether that member's clock is known to be out of reach of the cluster's time."""
        if name == self._name and self._agreed is not None:
            # Asked with every tick of a leader.
            return abs(self.wall_ns() - self._steady_ns() - self._agreed) > self.reach_ns
        return abs(self.offsets_ns().get(name, 0)) > self.reach_ns

    def _shown(self) -> dict[str, tuple[int, int]]:
        """The least and the most that each clock may show now."""
        now_ns, wall_ns = self._steady_ns(), self.wall_ns()
        shown = {self._name: (wall_ns, wall_ns)}
        for peer, reading in self._readings.items():
            low, high = reading.at(now_ns)
            shown[peer] = now_ns + low, now_ns + high
        return shown


def _shown_utc(low: int, high: int) -> str:
    return utc_text((low + high) // 2, "T") + "Z"


_KEPT: Final = 64
# Followers apply an entry a moment after the leader, and report it with the next heartbeat.
_DOUBT_S: Final = 1.0


@dataclass(slots=True)
class DigestDispute:
    """Members differ, and no majority agrees. left: how many later samples must agree, so that everything is
    compared. replaced: those of them that have lost their disks since.
    """

    index: int
    names: list[str]
    since_s: float
    left: int
    replaced: set[str] = field(default_factory=set)


class DivergenceDetector:
    """What one node knows of the samples, by index of their entry; the newest _KEPT. name: this node."""

    def __init__(self, name: str, is_majority: IsMajority) -> None:
        self._name, self._is_majority = name, is_majority
        # This node's samples, those of a majority, and, on a leader, what each member reported.
        self._own: dict[int, int] = {}
        self._right: dict[int, int] = {}
        self._told: dict[int, dict[str, int]] = {}
        # How many samples it takes to cover everything once.
        self._turns = 1
        self._doubt: DigestDispute | None = None
        self._is_leader_in_doubt = False

    def record_sample(self, index: int, digest: int, turns: int = 1) -> None:
        """This node has applied that entry. The sample is compared with the next heartbeat sent or received."""
        self._turns = turns
        _keep(self._own, index, digest)

    def to_followers(self) -> tuple[int, int, bool]:
        """For heartbeats: the newest entry on which a majority agrees, its digest, and whether there is a doubt."""
        return *next(reversed(self._right.items()), (0, 0)), self._doubt is not None

    def from_leader(self, index: int, digest: int, is_in_doubt: bool) -> None:
        """Raises DivergedLedgerError if a majority has other books than this node."""
        self._doubt, self._is_leader_in_doubt = None, is_in_doubt
        self._told.clear()
        if index:
            _keep(self._right, index, digest)
        self._check()

    def to_leader(self) -> tuple[int, int]:
        """For heartbeat replies: this node's newest sample."""
        return next(reversed(self._own.items()), (0, 0))

    def from_follower(self, peer: str, index: int, digest: int) -> None:
        """Raises DivergedLedgerError if a majority has other books than this node."""
        self._is_leader_in_doubt = False
        if index in self._own and index not in self._right:
            told = self._told.setdefault(index, {})
            told[peer] = digest
            self._decide(index, told | {self._name: self._own[index]})
            _forget(self._told)
        self._check()

    def note_replaced(self, peer: str) -> None:
        """The peer has come back with another disk, and so without the books that it reported."""
        if self._doubt is not None:
            self._doubt.replaced.add(peer)

    def _decide(self, index: int, digests: dict[str, int]) -> None:
        doubt = self._doubt
        for digest in set(digests.values()):
            if self._is_majority([name for name, other in digests.items() if other == digest]):
                _keep(self._right, index, digest)
                del self._told[index]
                if doubt is not None and index >= doubt.index:
                    doubt.left -= 1
                    self._doubt = doubt if doubt.left > 0 and index != doubt.index else None
                return
        if len(set(digests.values())) > 1 and (doubt is None or index > doubt.index):
            since_s = now() if doubt is None else doubt.since_s
            self._doubt = DigestDispute(index, sorted(digests), since_s, self._turns)

    def _check(self) -> None:
        for index, digest in self._right.items():
            if self._own.get(index, digest) != digest:
                raise DivergedLedgerError(
                    f"the ledger of {self._name} has diverged from the majority after entry {index}, so the node "
                    f"stops. Test its memory and disk, then run `raftpay node rebuild --name {self._name}`"
                )

    @property
    def may_have_diverged(self) -> bool:
        """Whether members differ and this node may be the wrong one: then it must not write its state into a
        snapshot.
        """
        return self._doubt is not None or self._is_leader_in_doubt

    @property
    def has_last_disputed_copy(self) -> bool:
        """Whether of all the books that differed, only this leader's still exist."""
        return self._doubt is not None and set(self._doubt.names) <= {self._name, *self._doubt.replaced}

    @property
    def doubt(self) -> str:
        """Why this leader must not answer, "" if it may: members differ, and nobody can tell who is right."""
        doubt = self._doubt
        if doubt is None or now() - doubt.since_s <= _DOUBT_S:
            return ""
        differing = ", ".join(doubt.names)
        return (
            f"the ledgers of {differing} differ after entry {doubt.index}, and no majority agrees: start the members "
            f"that are down. If you cannot, restart {differing} to reload their ledgers from disk, except a node that "
            "has logged a corrupt snapshot or log"
        )


def _keep(samples: dict[int, int], index: int, digest: int) -> None:
    samples[index] = digest
    _forget(samples)


def _forget(by_index: dict[int, Any]) -> None:  # Any: values of any kind
    while len(by_index) > _KEPT:
        del by_index[next(iter(by_index))]


logger = logging.getLogger("raftpay.raft")

# Not for each command: in between, the cluster's time goes on with the monotonic clock.
_COMPARE_EVERY_NS: Final = 10_000_000


class CrossChecks:
    """The notes that one node sends and receives. wall_ns: its wall clock."""

    def __init__(self, options: RaftOptions, membership: Membership, wall_ns: Callable[[], int]) -> None:
        self._name, self._membership = options.name, membership
        self.clocks = ClusterClock(options.name, int(options.clock_error_max_s * 5e8), wall_ns, _steady_ns)
        self._has_heard = False
        # When the clocks were last compared, by the monotonic clock, and how far the cluster's time was ahead of that.
        self._compared: tuple[int, int] | None = None
        self.divergence = DivergenceDetector(options.name, self._is_majority)
        self._doubt = ""

    def to_followers(self) -> LeaderCrossCheck:
        if self.divergence.doubt != self._doubt:
            self._doubt = self.divergence.doubt
            logger.critical("all requests blocked: %s", self._doubt or "no longer; the ledgers agree again")
        try:
            time_ns = self.time_ns()
        except ClockError:
            time_ns = 0
        return LeaderCrossCheck(time_ns, *self.divergence.to_followers())

    def from_leader(self, note: LeaderCrossCheck) -> None:
        if note.time_ns:
            self.clocks.told(note.time_ns)
        self.divergence.from_leader(note.sample_index, note.sample_digest, note.is_in_doubt)

    def to_leader(self) -> FollowerCrossCheck:
        return FollowerCrossCheck(self.clocks.wall_ns(), *self.divergence.to_leader())

    def from_follower(self, peer: str, reply: HeartbeatReply) -> None:
        self.clocks.answered(peer, reply.sent_us * 1000, reply.note.clock_ns)
        self.divergence.from_follower(peer, reply.note.sample_index, reply.note.sample_digest)

    def time_ns(self) -> int:
        """The cluster's time, for a leader. Raises ClockError."""
        steady_ns = _steady_ns()
        if self._compared is None or steady_ns - self._compared[0] > _COMPARE_EVERY_NS:
            time_ns = self.clocks.time_ns(self._is_majority)
            self._compared = steady_ns, time_ns - steady_ns
            return time_ns
        return steady_ns + self._compared[1]

    @property
    def has_heard(self) -> bool:
        """Whether the clocks of a majority are known here: true soon after a node becomes leader, and from then on."""
        self._has_heard = self._has_heard or self._is_majority(self.clocks.known)
        return self._has_heard

    def _is_majority(self, names: Iterable[str]) -> bool:
        """Whether these members are a majority of the voters. This node counts only if it is named."""
        reached = dict.fromkeys(names, 1)
        return self._membership.reached_by_majority(reached.pop(self._name, 0), reached.items()) > 0


def _steady_ns() -> int:
    return int(now() * 1e9)
