"""For how long something has held without a break, by checks that repeat every second."""

import math
from typing import Final

# A target that hangs gives no error, and neither does a process that was frozen.
GAP_S_MAX: Final = 5.0


class Stretch:
    """since_s: when its first check ended. until_s: when its last one began. Times of the monotonic clock."""

    def __init__(self) -> None:
        self.end()

    def extend(self, *, began_s: float, now_s: float) -> None:
        """A check has just succeeded."""
        if not self.is_current(now_s):
            self.since_s = now_s
        self.until_s = began_s

    def end(self) -> None:
        self.since_s, self.until_s = math.inf, -math.inf

    def is_current(self, now_s: float) -> bool:
        return now_s - self.until_s < GAP_S_MAX


def overlap_s(now_s: float, *stretches: Stretch) -> float:
    """For how long all of them have held, if they still do; else 0."""
    if not all(one.is_current(now_s) for one in stretches):
        return 0.0
    return max(0.0, min(one.until_s for one in stretches) - max(one.since_s for one in stretches))
