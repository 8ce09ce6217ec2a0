"""The time that a leader gives to a command: the cluster's, and always later than every time before it.

The ledger may be ahead of the cluster's time: slightly if another node led before, far if a majority's clocks were
wrong. It cannot go back. So it runs a tenth slower than real time until that has caught up: holds continue to expire,
but last a ninth longer meanwhile. Called by group_commit.py.
"""

from collections.abc import Callable
from typing import Final

from raftpay.errors import ClockError
from raftpay.ledger import TIME_MAX, Ledger

_PACE: Final = 0.9
# When to check again whether the time is known.
_UNKNOWN_S: Final = 1.0


class CommandTime:
    """One node's. cluster_ns: the cluster's time; raises ClockError. steady_s: a clock that is never set."""

    def __init__(self, ledger: Ledger, cluster_ns: Callable[[], int], steady_s: Callable[[], float]) -> None:
        self._ledger, self._cluster_ns, self._steady_s = ledger, cluster_ns, steady_s
        # The latest time given here or found in the ledger, and when.
        self._last, self._last_s = 0, steady_s()

    def now(self) -> int:
        """The time that a command would get now. Raises ClockError."""
        if self._ledger.time > self._last:
            # Another node has led since.
            self._last, self._last_s = self._ledger.time, self._steady_s()
        passed_ns = int((self._steady_s() - self._last_s) * _PACE * 1e9)
        return max(self._cluster_ns(), self._last + 1 + passed_ns)

    def wait_s(self, until: int) -> float:
        """How long, at least, until a command can have that time; a moment while no time is known."""
        try:
            return (until - self.now()) / 1e9
        except ClockError:
            return _UNKNOWN_S

    def take(self, events: int, *, is_still: bool = False) -> int:
        """The time of a command with `events` events, each of which takes a nanosecond. Raises ClockError.

        is_still: no time has passed since the last one.
        """
        time = self.now()
        if is_still:
            time = self._last + 1
        if time > TIME_MAX - events:
            raise ClockError(
                f"the time is {time} ns after 1970, but the ledger's limit is {TIME_MAX} (the year 2262): correct the "
                "nodes' clocks"
            )
        self._last, self._last_s = time + max(1, events) - 1, self._steady_s()
        return time
