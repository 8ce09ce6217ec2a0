"""The cluster's time: what a majority of the members' clocks show, whatever a single one says. Owned by notes.py.

A follower reads its clock between receiving a leader's message and answering it, so the leader knows that clock to
within the round trip, however asymmetric the link is and wherever a process was delayed. The time of a command must
certainly be within `reach_ns` of the clocks of a majority. No messages and no PySyncObj; wall clock and monotonic clock
are passed in, both in nanoseconds.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from raftpay.errors import ClockError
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
