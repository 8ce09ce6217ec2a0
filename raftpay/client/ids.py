"""New ids: UUIDv7, which sort by creation time. Thread-safe. And new tokens."""

import os
import secrets
import threading
import time
from typing import Final

# RFC 9562, 5.7 and 6.2 method 2: 48 bits of milliseconds, then 74 bits that count up from a random start.
_TAIL_BITS: Final = 74
_LOW_BITS: Final = 62
_LOW_MASK: Final = (1 << _LOW_BITS) - 1


class IdSource:
    """Creates ids that are unique across processes and strictly increasing within this one. Thread-safe."""

    def __init__(self) -> None:
        # Reentrant, because a signal handler or a finalizer may interrupt the thread that holds it.
        self._lock = threading.RLock()
        # Of the last id. The tail starts in its lower half, so that counting up does not overflow.
        self._milliseconds = 0
        self._tail = 0
        self._process = os.getpid()

    def new(self) -> str:
        if self._process != os.getpid():
            # A fork copies the lock, perhaps held, and the tail: the child starts a random one of its own.
            self._lock, self._tail = threading.RLock(), 1 << _TAIL_BITS
            self._process = os.getpid()
        with self._lock:
            now = time.time_ns() // 1_000_000
            milliseconds, tail = self._milliseconds, self._tail + 1 + int.from_bytes(os.urandom(4), "big")
            if now > milliseconds or tail >> _TAIL_BITS:
                # Ids keep increasing if the clock is set back.
                milliseconds = max(now, milliseconds + 1)
                tail = int.from_bytes(os.urandom(10), "big") >> (80 - _TAIL_BITS + 1)
            self._milliseconds, self._tail = milliseconds, tail
            return _text(milliseconds, tail)


def _text(milliseconds: int, tail: int) -> str:
    version_and_high = 0x7000 | tail >> _LOW_BITS
    variant_and_low = 1 << 63 | tail & _LOW_MASK
    digits = f"{milliseconds << 80 | version_and_high << 64 | variant_and_low:032x}"
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


_SOURCE: Final = IdSource()


def new_id() -> str:
    """Return a new id for a transfer or account, a UUIDv7 of 36 characters.

    Create it before the first attempt and store it with the order it belongs to: sending the same transfer again with
    the same id can never move the money twice. Safe in threads, forked processes and signal handlers.
    """
    return _SOURCE.new()


class _AllAccounts(str):
    """Equal to "", but not what an unset variable gives."""

    __slots__ = ()


# The default of `add_access`.
ALL_ACCOUNTS: Final[str] = _AllAccounts()


def new_token(name: str) -> str:
    """A token for `add_access`. It begins with the name, by which nodes find its hash."""
    return f"{name}.{secrets.token_urlsafe(32)}"
