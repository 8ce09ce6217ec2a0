"""Rate limit for log lines that anybody can cause: the first event is logged at once, the others are counted.

Used wherever a stranger's behaviour would write to the log.
"""

from typing import Final

TOLD_EVERY_S: Final = 60.0


class LogThrottle:
    """Events of one kind. Times are on the caller's clock, in seconds."""

    def __init__(self) -> None:
        self._next_s = float("-inf")
        self._untold = 0

    def should_log(self, now_s: float) -> bool:
        """Count an event. Returns whether to log it by itself."""
        if now_s >= self._next_s and not self._untold:
            self._next_s = now_s + TOLD_EVERY_S
            return True
        self._untold += 1
        return False

    def take_suppressed_count(self, now_s: float) -> int:
        """The number of events since the last line if it is time to log it, else 0. Call it regularly."""
        if now_s < self._next_s:
            return 0
        untold, self._untold = self._untold, 0
        self._next_s = now_s + TOLD_EVERY_S if untold else self._next_s
        return untold
