"""The engines' clock, which the simulator (raftpay/sim) replaces so that a run can be repeated from its seed.

Election and heartbeat times, which follow the round trip between the nodes. Owned by the engine.

An election takes two round trips, and must be over before the next node stands. So the configured times hold on short
links; on long ones all three grow in proportion, until a follower waits for `election_round_trips_min` round trips. The
leader measures them and uses the round trip of its nearest majority. It sends that with each heartbeat, so that all
nodes use the same times.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from pysyncobj import syncobj

from raftpay.raft.options import RaftOptions

# Read many times for each message. PySyncObj's own function is a slower way to such a clock.
syncobj.monotonicTime = time.monotonic


def now() -> float:
    """The engine's clock, in seconds: the one that PySyncObj reads, so that a simulation replaces both at once."""
    now_s: float = syncobj.monotonicTime()
    return now_s


@contextmanager
def clock_replaced(clock: Callable[[], float]) -> Iterator[None]:
    """Replace the clock of every engine in this process, and of PySyncObj in it, for a while."""
    real, syncobj.monotonicTime = syncobj.monotonicTime, clock
    try:
        yield
    finally:
        syncobj.monotonicTime = real


# The shortest recent round trip counts, because queueing makes others longer. Each longer measurement raises the known
# value only by this factor: at twenty heartbeats a second it doubles in 17 seconds.
RISE: Final = 1.002
# The times never grow by more than this factor, whatever was measured.
FACTOR_MAX: Final = 10.0


class AdaptiveTimeouts:
    """The times in force. round_trip_us: what they are based on; 0 if not known yet.

    distance_us: a leader's round trip to its nearest majority, which tells how many commands should be in flight.
        Unlike round_trip_us it follows at once when a link becomes slow, if no queue can be the reason.
    """

    def __init__(self, options: RaftOptions) -> None:
        self._options = options
        self.round_trip_us = self.distance_us = 0
        self.round_trips_us: dict[str, int] = {}
        self._scale(1.0)

    def _scale(self, factor: float) -> None:
        self.heartbeat_s = self._options.heartbeat_s * factor
        self.election_timeout_min_s = self._options.election_timeout_min_s * factor
        self.election_timeout_max_s = self._options.election_timeout_max_s * factor

    def measured(self, peer: str, round_trip_us: int) -> None:
        """A heartbeat and its reply took so long."""
        known = self.round_trips_us.get(peer, round_trip_us)
        self.round_trips_us[peer] = max(1, min(round_trip_us, int(known * RISE) + 1))

    def pinged(self, round_trip_s: float, *, is_quiet: bool) -> None:
        """The nearest majority answers pings so fast. is_quiet: too little is sent for a queue to build up."""
        round_trip_us = int(min(round_trip_s, 1.0) * 1e6)
        self.distance_us = round_trip_us if is_quiet else min(self.distance_us, round_trip_us)

    def follow(self, round_trip_us: int) -> None:
        """Use this round trip from now on; 0 changes nothing."""
        if round_trip_us in (0, self.round_trip_us):
            return
        self.round_trip_us = round_trip_us
        needed_s = self._options.election_round_trips_min * round_trip_us / 1e6
        self._scale(min(FACTOR_MAX, max(1.0, needed_s / self._options.election_timeout_min_s)))
