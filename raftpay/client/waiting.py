"""How a caller of the blocking client waits for the client's thread: a greenlet must let the other greenlets run."""

import sys
import time
from typing import Final, Protocol

from raftpay.wire.loops import patched_by, real_lock

POLL_S_MIN: Final = 0.0005
POLL_S_MAX: Final = 0.05


class Waiter(Protocol):
    """Used once. It belongs to the thread or greenlet that made it."""

    def wake(self) -> None:
        """End the wait, from any thread."""

    def wait(self, timeout_s: float) -> bool:
        """Return False if the time ran out."""


def new_waiter() -> Waiter:
    library = patched_by()
    if not library:
        return ThreadWaiter()
    # A signal handler may run in the hub, which has no greenlet to switch to.
    current = sys.modules["greenlet"].getcurrent()
    if library == "gevent":
        return ThreadWaiter() if current is sys.modules["gevent"].get_hub() else _GeventWaiter()
    return ThreadWaiter() if current is sys.modules["eventlet.hubs"].get_hub().greenlet else _EventletWaiter()


class ThreadWaiter:
    """Blocks the whole thread. Signals interrupt it."""

    __slots__ = ("_lock",)

    def __init__(self) -> None:
        self._lock = real_lock()
        self._lock.acquire()

    def wake(self) -> None:
        self._lock.release()

    def wait(self, timeout_s: float) -> bool:
        return self._lock.acquire(timeout=timeout_s)


class _GeventWaiter:
    def __init__(self) -> None:
        self._hub, self._event = sys.modules["gevent"].get_hub(), sys.modules["gevent.event"].Event()

    def wake(self) -> None:
        self._hub.loop.run_callback_threadsafe(self._event.set)

    def wait(self, timeout_s: float) -> bool:
        return bool(self._event.wait(timeout_s))


class _EventletWaiter:
    """Polls: another thread can wake eventlet's hub only through a file, and one for each call would use them up."""

    def __init__(self) -> None:
        self._is_woken = False

    def wake(self) -> None:
        self._is_woken = True

    def wait(self, timeout_s: float) -> bool:
        began_s = time.monotonic()
        while not self._is_woken and (waited_s := time.monotonic() - began_s) < timeout_s:
            sys.modules["eventlet"].sleep(min(max(POLL_S_MIN, waited_s / 4), POLL_S_MAX))
        return self._is_woken
