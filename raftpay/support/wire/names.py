"""Resolves the host names that a process dials, so that trouble with DNS stops as little as possible.

1. Each dial asks the system again, because a host may move. Dials share a lookup that is in progress.
2. A lookup runs to its end, and its answer counts even if nobody waits for it any more.
3. While lookups are slow or fail, the last known addresses are used. Even "no such name" counts as such a failure,
   because glibc also reports it for a timeout if another module follows `dns` in nsswitch.conf. A stale address does no
   harm with TLS, because a wrong host lacks the right certificate.

Each lookup runs on a thread of its own, because the usual thread pools do not fit. asyncio's pool may consist of
greenlets, and delays the interpreter's exit. libuv's pool crashes a forked child when the child exits.
"""

__lazy_modules__ = ["asyncio", "raftpay.support.futures", "raftpay.support.wire.loop_thread"]

import _socket
import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Callable
from ipaddress import ip_address
from typing import Final, NamedTuple

from raftpay.support.futures import wait_on
from raftpay.support.wire.loop_thread import Join, patched_by, real_lock, start_thread

# Once a lookup has taken this long, dials use the last answer.
FRESH_ANSWER_S: Final = 0.25
# Without an earlier answer, `resolve` raises DnsPendingError after this long, so that its caller can report the wait.
FIRST_ANSWER_S: Final = 0.5
# `watch` looks a name up at most this often, and reports a lookup that takes longer than this.
WATCH_S: Final = 1.0


class DnsPendingError(socket.gaierror):
    """The first lookup of a name has no answer yet. It goes on, so try again."""


class DnsTrouble(NamedTuple):
    """Says that the lookups of a name are slow or fail."""

    message: str
    # Whether a dial can go on all the same, with a late answer or an earlier one.
    has_addresses: bool


class _NameLookup:
    """One call of the system's resolver, on a thread of its own.

    Until it succeeds, `addresses` holds the result of the previous lookup of the name, or [] if there is none.
    """

    def __init__(self, host: str, previous: _NameLookup | None) -> None:
        self._host = host
        self.addresses: list[str] = [] if previous is None else previous.addresses
        # Why the latest lookup that has ended was slow or has failed, or None.
        self._last_problem: str | None = None if previous is None else previous._last_problem
        self._process = os.getpid()
        self._began_s = time.monotonic()
        self._error: Exception | None = None
        self._has_ended = False
        # These callbacks are called in the lookup's thread when it ends. Add a callback before checking `is_running`,
        # or the end may be missed.
        self.on_end: Final[set[Callable[[], object]]] = set()

    @property
    def is_running(self) -> bool:
        # A forked child inherits this object, but not its thread.
        return not self._has_ended and self._process == os.getpid()

    @property
    def patience_s(self) -> float:
        """How long a dial should wait for this lookup, from now."""
        return max(0.0, self._began_s + FRESH_ANSWER_S - time.monotonic()) if self.addresses else FIRST_ANSWER_S

    @property
    def age_s(self) -> float:
        return time.monotonic() - self._began_s

    @property
    def trouble(self) -> DnsTrouble | None:
        problem = self._last_problem or (self._slowness_message if self.is_running else None)
        return None if problem is None else DnsTrouble(problem, bool(self.addresses))

    @property
    def _slowness_message(self) -> str | None:
        return f"DNS takes over {WATCH_S:g} s for {self._host}" if self.age_s > WATCH_S else None

    def start(self) -> None:
        try:
            start_thread("raftpay-resolver", self._run)
        except RuntimeError as error:
            self._error = error.with_traceback(None)
            self._has_ended = True

    def _run(self, _: Join) -> None:
        try:
            # gevent and eventlet replace `socket.getaddrinfo`, so use the C function under them.
            rows = (_socket if patched_by() else socket).getaddrinfo(self._host, None, 0, socket.SOCK_STREAM)
            # Item 4 of each row is a socket address, which begins with the IP address. Duplicates are dropped.
            self.addresses = list(dict.fromkeys(str(row[4][0]) for row in rows))
            self._last_problem = self._slowness_message
        except (OSError, ValueError) as error:
            self._error = error.with_traceback(None)
            self._last_problem = f"DNS cannot resolve {self._host}: {error}"
        finally:
            self._has_ended = True
        for notify in self.on_end.copy():
            notify()

    def answer(self) -> list[str]:
        """Return the best known addresses without waiting, or raise an OSError that says why there are none."""
        if addresses := self.addresses:
            return addresses
        if self._error is None:
            raise DnsPendingError(f"DNS has not answered for {self._host} yet: check the name servers")
        if isinstance(self._error, ValueError):
            raise ConnectionError(f"{self._host!r} is not a valid host name: {self._error}")
        raise socket.gaierror(f"DNS cannot resolve {self._host}: {self._error}")


# The latest lookup of each name. A process dials only the few names of its clusters and endpoints.
_lookups: Final[dict[str, _NameLookup]] = {}


def is_name(host: str) -> bool:
    """Return whether `host` is a name that must be resolved, and not an IP address."""
    try:
        ip_address(host)
    except ValueError:
        return True
    return False


def family_of(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


async def resolve(host: str) -> list[str]:
    """Return the IP addresses of a name, within FIRST_ANSWER_S. Raises OSError."""
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[None] = loop.create_future()

    def notify() -> None:
        with contextlib.suppress(RuntimeError):  # The loop may have been closed meanwhile.
            loop.call_soon_threadsafe(ended.set_result, None)

    lookup = _begin(host)
    lookup.on_end.add(notify)
    try:
        if lookup.is_running:
            await wait_on([ended], timeout_s=lookup.patience_s)
    finally:
        lookup.on_end.discard(notify)
    return lookup.answer()


async def resolve_patiently(host: str) -> list[str]:
    """Like `resolve`, but wait for a first answer as long as the system's resolver does."""
    while True:
        with contextlib.suppress(DnsPendingError):
            return await resolve(host)


def resolve_blocking(host: str) -> list[str]:
    """Like `resolve_patiently`, without an event loop."""
    ended = real_lock()
    ended.acquire()
    lookup = _begin(host)
    lookup.on_end.add(ended.release)
    if lookup.is_running:
        # A timeout of -1 waits without limit.
        ended.acquire(timeout=lookup.patience_s if lookup.addresses else -1)
    return lookup.answer()


def watch(host: str) -> DnsTrouble | None:
    """Keep a name's addresses fresh, and return what is wrong with DNS for this name, or None.

    This serves a library that resolves the name itself, so that there are addresses to fall back on when DNS fails
    (backup/stores/name_proxy.py). Call it before each request. It blocks only while no address is known.
    """
    lookup = _lookups.get(host)
    if lookup is None or lookup.age_s > WATCH_S:
        lookup = _begin(host)
    if lookup.is_running and not lookup.addresses:
        with contextlib.suppress(OSError):  # The lookup keeps the error.
            resolve_blocking(host)
    return lookup.trouble


def dns_problem(address: str) -> str:
    """Return what was wrong with DNS when this process last dialled "host:port", or "". It starts no lookup."""
    lookup = _lookups.get(address.rpartition(":")[0])
    trouble = None if lookup is None else lookup.trouble
    return "" if trouble is None else trouble.message


def _begin(host: str) -> _NameLookup:
    """Return the lookup of this name that is in progress, after starting one if there is none."""
    lookup = _lookups.get(host)
    if lookup is None or not lookup.is_running:
        lookup = _NameLookup(host, lookup)
        lookup.start()
        _lookups[host] = lookup
    return lookup
