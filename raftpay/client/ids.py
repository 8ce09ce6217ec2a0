"""Generates ids for transfers and accounts (UUIDv7, which sort by creation time), and tokens for access control."""

import os
import secrets
import threading
import time
from typing import Final

# An id has 48 bits of milliseconds and a tail of 74 bits that counts up from a random start (RFC 9562, sections 5.7 and
# 6.2, method 2).
_TAIL_BITS: Final = 74
_LOW_BITS: Final = 62
_LOW_MASK: Final = (1 << _LOW_BITS) - 1


class IdSource:
    """Creates ids that are unique across processes and strictly increasing within this one. Thread-safe."""

    def __init__(self) -> None:
        # The lock is reentrant, because a signal handler or a finalizer may interrupt the thread that holds it.
        self._lock = threading.RLock()
        # The two parts of the last id: its time, and the 74-bit counter that follows the time.
        self._milliseconds = 0
        self._tail = 0
        self._process = os.getpid()

    def new(self) -> str:
        if self._process != os.getpid():
            # A forked child needs a new lock, as the old one may be held, and a counter that differs from its parent's.
            # Overflowing the counter makes the code below choose a random one.
            self._lock = threading.RLock()
            self._tail = 1 << _TAIL_BITS
            self._process = os.getpid()
        with self._lock:
            now = time.time_ns() // 1_000_000
            milliseconds = self._milliseconds
            tail = self._tail + 1 + int.from_bytes(os.urandom(4), "big")
            if now > milliseconds or tail >> _TAIL_BITS:
                # Never go back in time, so that ids keep increasing even if the clock is set back.
                milliseconds = max(now, milliseconds + 1)
                tail = int.from_bytes(os.urandom(10), "big") >> (80 - _TAIL_BITS + 1)
            self._milliseconds = milliseconds
            self._tail = tail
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
    """A marker string that equals "", but can be told from an empty string that was passed by accident."""

    __slots__ = ()


# The default value of `accounts` in `add_access`, which grants a role for all accounts.
ALL_ACCOUNTS: Final[str] = _AllAccounts()


def new_token(name: str) -> str:
    """Return a new random token for `add_access`. It begins with `name`, by which nodes find its stored hash."""
    return f"{name}.{secrets.token_urlsafe(32)}"
