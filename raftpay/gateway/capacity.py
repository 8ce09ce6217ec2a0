"""Decides when a gateway's worker process is past its capacity, and which requests it then refuses.

gateway.py reports the beginning and the end of each request. A reply is *late* if its caller has given up, or if it
took more than half of the deadline.

1. A worker is *saturated* if its replies are late, and its event loop has had no time to spare for a second. This
   module refuses nothing unless both hold. So requests just queue up in a short burst, while the cluster is slow, and
   while their callers are patient.
2. A saturated worker keeps only as many requests in progress as it has lately finished in a quarter of a second. More
   would add no throughput, and would wait until their callers have given up.
3. A token that has less than an equal share of that number is still served.
4. While requests are refused, new connections are accepted slowly, so that TLS handshakes take little of the time.

For example, a saturated worker that finishes 4,000 requests a second keeps 1,000 in progress. If four tokens have
requests in progress, a token with fewer than 250 is still served.
"""

import asyncio
from typing import Final

# This many requests in progress are always allowed. Below that nothing is measured, so a quiet gateway has no timer.
REQUESTS_MIN: Final = 64
# A saturated worker keeps as many requests in progress as it finishes in this time (rule 2).
_QUEUED_WORK_S: Final = 0.25
# Replies count as late once this many in one sample were late. That verdict is kept for a while, because refusing
# requests makes the remaining replies fast, although the overload goes on.
_LATE_REPLIES_MIN: Final = 8
_SAMPLE_REPLIES: Final = 64
_LATENESS_MEMORY_S: Final = 30.0
# The loop's load is measured in windows of _WINDOW_S. A window is busy, with no time to spare, if a timer of _TICK_S
# fires less than half as often as it should. Saturation needs _BUSY_WINDOWS_MIN busy windows in a row.
_TICK_S: Final = 0.005
_WINDOW_S: Final = 0.5
_BUSY_WINDOWS_MIN: Final = 2
# While requests are refused, one new connection is accepted in the time that this many requests take.
_REQUESTS_PER_CONNECTION: Final = 64
# The pause between new connections if requests are refused although the worker has time to spare. gateway.py also
# reports the refusals of its limit on active tokens, which this module does not decide.
_UNSATURATED_PAUSE_S: Final = 0.01


class Capacity:
    """Counts the requests in progress by token. It must be created on the running loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._total = 0
        self._by_token: dict[str, int] = {}
        # The most requests in progress if replies are late, or None while the loop has time to spare.
        self._limit: int | None = None
        self._busy_windows = 0
        self._refused_at_s: float | None = None
        # When the present window began, or None while nothing is measured. The next two fields count the timer's ticks
        # and the finished requests in that window.
        self._window_began_s: float | None = None
        self._ticks = 0
        self._finished = 0
        # How many replies the present sample has, and how many of them were late.
        self._sampled = 0
        self._late = 0
        # When a sample last had too many late replies, or None if none ever had.
        self._late_at_s: float | None = None

    @property
    def are_replies_late(self) -> bool:
        return self._late_at_s is not None and self._loop.time() < self._late_at_s + _LATENESS_MEMORY_S

    @property
    def is_saturated(self) -> bool:
        return self._limit is not None and self.are_replies_late

    def note_refusal(self) -> None:
        self._refused_at_s = self._loop.time()

    def connection_pause_s(self) -> float:
        """Return how long to wait between two new connections."""
        if self._refused_at_s is None or self._loop.time() > self._refused_at_s + _WINDOW_S:
            return 0.0
        return _UNSATURATED_PAUSE_S if self._limit is None else _QUEUED_WORK_S * _REQUESTS_PER_CONNECTION / self._limit

    def try_begin(self, token: str) -> bool:
        """Return whether a request may begin. If so, `end` must follow."""
        token_requests = self._by_token.get(token, 0)
        if self._total >= REQUESTS_MIN:
            if self._window_began_s is None:
                self._begin_window()
            elif self._is_over_limit(token_requests) and self.are_replies_late:
                return False
        self._total += 1
        self._by_token[token] = token_requests + 1
        return True

    def _is_over_limit(self, token_requests: int) -> bool:
        """Return whether the worker has reached its limit, and the token has at least an equal share of that limit."""
        return self._limit is not None and min(self._total, max(token_requests, 1) * len(self._by_token)) >= self._limit

    def end(self, token: str, *, is_late: bool) -> None:
        self._total -= 1
        self._finished += 1
        if token_requests := self._by_token.pop(token) - 1:
            self._by_token[token] = token_requests
        self._sampled += 1
        self._late += is_late
        if self._late == _LATE_REPLIES_MIN:
            self._late_at_s = self._loop.time()
        if self._late == _LATE_REPLIES_MIN or self._sampled == _SAMPLE_REPLIES:
            self._sampled = 0
            self._late = 0

    def _begin_window(self) -> None:
        self._window_began_s = self._loop.time()
        self._ticks = 0
        self._finished = 0
        self._loop.call_later(_TICK_S, self._tick)

    def _tick(self) -> None:
        """Count one tick of the timer. At the end of a window, set the limit, or lift it and stop measuring."""
        assert self._window_began_s is not None
        self._ticks += 1
        elapsed_s = self._loop.time() - self._window_began_s
        if elapsed_s < _WINDOW_S:
            self._loop.call_later(_TICK_S, self._tick)
        elif self._ticks * _TICK_S < elapsed_s / 2:
            self._busy_windows += 1
            if self._busy_windows >= _BUSY_WINDOWS_MIN:
                self._limit = max(REQUESTS_MIN, int(self._finished / elapsed_s * _QUEUED_WORK_S))
            self._begin_window()
        else:
            self._busy_windows = 0
            self._limit = None
            self._window_began_s = None
