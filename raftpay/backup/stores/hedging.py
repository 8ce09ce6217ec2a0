"""Sends a request a second time when its answer is late, so that one slow or lost answer does not hold payments up."""

import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from statistics import median
from typing import Final, TypeVar

# An answer is late after this many times the median of the recent ones, but never before _LATE_S_MIN.
_LATE_FACTOR: Final = 3
_LATE_S_MIN: Final = 0.25
_TIMES_MIN: Final = 5
_TIMES_MAX: Final = 15
# An endless wait can miss a Ctrl-C.
_WAIT_S: Final = 0.1

_Answer = TypeVar("_Answer")


class HedgedRequests:
    """Sends requests of one kind, which must be safe to repeat, and learns how long they take. It is thread-safe.

    `is_collision` tells the errors which mean only that the first attempt is still under way.
    """

    def __init__(self, is_collision: Callable[[Exception], bool] = lambda _: False) -> None:
        self._is_collision = is_collision
        self._times_s: deque[float] = deque(maxlen=_TIMES_MAX)

    def send(self, request: Callable[[], _Answer]) -> _Answer:
        """Return the result, or raise the error, of the attempt that ends first. The other one is left to itself."""
        outcomes: queue.SimpleQueue[tuple[_Answer] | Exception] = queue.SimpleQueue()

        def attempt(is_repeat: bool) -> None:
            try:
                outcomes.put((request(),))
            except Exception as error:  # noqa: BLE001  the calling thread raises the error again
                if not (is_repeat and self._is_collision(error)):
                    outcomes.put(error)

        began_s = time.monotonic()
        late_s = self._late_s()
        threading.Thread(target=attempt, args=(False,), daemon=True).start()
        while (outcome := _try_get(outcomes)) is None:
            if late_s is not None and time.monotonic() - began_s >= late_s:
                late_s = None
                threading.Thread(target=attempt, args=(True,), daemon=True).start()
        self._times_s.append(time.monotonic() - began_s)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome[0]

    def _late_s(self) -> float | None:
        """Return after how long an answer is late, or None while too few requests have been timed."""
        times_s = self._times_s.copy()
        return max(_LATE_S_MIN, _LATE_FACTOR * median(times_s)) if len(times_s) >= _TIMES_MIN else None


def _try_get(outcomes: queue.SimpleQueue[_Answer]) -> _Answer | None:
    try:
        return outcomes.get(timeout=_WAIT_S)
    except queue.Empty:
        return None
