"""The engines' clock, which the simulator (raftpay/sim) replaces so that a run can be repeated from its seed."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from pysyncobj import syncobj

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
