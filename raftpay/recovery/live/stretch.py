"""Counts for how long a condition has held without a break, from checks of the backup target that repeat every second.

A target that hangs gives no error, and neither does a machine that was frozen. But a target may also be slow all the
time, and must not hold a promotion back for ever. So:
1. The count starts again after a gap of GAP_S between two successful checks.
2. From then on, gaps of up to twice that length are expected, but never one of SLOW_GAP_S.
3. No gap counts for more than GAP_S, because a slow target delays the other cluster's log too.

Gaps are measured by the lease clock, which may run ahead. Time is counted by the monotonic clock, which may lag.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

GAP_S: Final = 5.0
# A check has about six requests, and S3 gets four seconds for each.
SLOW_GAP_S: Final = 30.0


class SilenceTimer:
    """The time from the end of the first successful check to the beginning of the latest one."""

    def __init__(self, monotonic_s: Callable[[], float], lease_now_s: Callable[[], float]) -> None:
        self._monotonic_s, self._lease_now_s = monotonic_s, lease_now_s
        self._counted_s = self._counted_until_s = 0.0
        # When the latest check ended, by the lease clock.
        self._checked_s = -math.inf
        self._gap_limit_s = GAP_S
        self._was_too_slow = False

    @property
    def length_s(self) -> float:
        """Zero if the next check is overdue."""
        return self._counted_s if self._gap_s() < self._gap_limit_s else 0.0

    @property
    def is_too_slow(self) -> bool:
        """Whether the latest check, or the one under way, has taken too long to count."""
        return self._was_too_slow or SLOW_GAP_S <= self._gap_s() < math.inf

    def extend(self, *, began_s: float) -> None:
        """Record that a check has just succeeded. It began at that time of the monotonic clock."""
        gap_s, now_s = self._gap_s(), self._monotonic_s()
        if gap_s < self._gap_limit_s:
            self._counted_s += min(GAP_S, began_s - self._counted_until_s)
            self._counted_until_s = began_s
        else:
            self._counted_s, self._counted_until_s = 0.0, now_s
        self._gap_limit_s = min(SLOW_GAP_S, max(self._gap_limit_s, 2 * gap_s)) if gap_s < SLOW_GAP_S else GAP_S
        self._checked_s, self._was_too_slow = self._lease_now_s(), now_s - began_s >= SLOW_GAP_S

    def end(self) -> None:
        self._checked_s = -math.inf

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Leave out the time of work that is expected to take long: it neither counts nor makes a gap."""
        began_s = self._monotonic_s()
        yield
        took_s = self._monotonic_s() - began_s
        self._counted_until_s += took_s
        self._checked_s += took_s

    def _gap_s(self) -> float:
        return self._lease_now_s() - self._checked_s
