"""Decides when a new token is shown to the nodes. Each try costs them a TLS handshake, which they ration.

Only the nodes can tell a right token from a wrong one, and behind a proxy both may come from one address. So:
1. No token is refused without a try. Wrong ones are limited by time: each makes the next suspect try wait.
2. A try is suspect if its address has sent a wrong token lately. Others do not wait for it.
3. Addresses take turns, and so do the names with which the tokens of one address begin. A thousand requests with one
   revoked token have one place in the line.
"""

import asyncio
import contextlib
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Final
from weakref import WeakValueDictionary

from raftpay.errors import Rejected
from raftpay.gateway.limits import Limits
from raftpay.gateway.problems import ProblemError, problem

_AT_ONCE: Final = 4
_REMEMBERED_MAX: Final = 10_000
# For so long a throttled address gets the same answer for the same token. Not longer: it may be about to be granted.
_RETRY_AFTER_S: Final = 1


class Logins:
    """try_token: raises Rejected for a wrong one. accepted: those that the nodes took, and have not refused since."""

    def __init__(self, limits: Limits, try_token: Callable[[str], Awaitable[None]]) -> None:
        self._limits, self._try_token = limits, try_token
        self.accepted: Final[set[str]] = set()
        # When each address's period ends, and its failures in it.
        self._failures: OrderedDict[str, tuple[float, int]] = OrderedDict()
        # When the last try of each wrong token began, and what the node said.
        self._refusals: OrderedDict[str, tuple[float, str]] = OrderedDict()
        self._lines: WeakValueDictionary[tuple[str, ...], asyncio.Semaphore] = WeakValueDictionary()
        self._paused_until_s = 0.0

    async def check(self, token: str, source: str) -> None:
        """source: the caller's address. Raises ProblemError or ClientError."""
        asked_s = time.monotonic()
        async with contextlib.AsyncExitStack() as places:

            async def wait_in(width: int, *line: str) -> None:
                await places.enter_async_context(self._lines.setdefault(line, asyncio.Semaphore(width)))

            try:
                async with asyncio.timeout(2 * self._limits.deadline_s):
                    await wait_in(1, "name", source, token.partition(".")[0])
                    if self._is_accepted(token, source, asked_s):
                        return
                    await wait_in(_AT_ONCE, "address", source)
                    if self._failures_of(source):
                        await wait_in(1, "suspects")
                        await asyncio.sleep(self._paused_until_s - time.monotonic())
                    await wait_in(_AT_ONCE, "all")
            except TimeoutError:
                detail = "the nodes did not judge the token in time. Send the request again"
                raise problem("unavailable", detail) from None
            if not self._is_accepted(token, source, asked_s):
                await self._try(token, source)

    def _is_accepted(self, token: str, source: str, asked_s: float) -> bool:
        """False if it needs a try. Raises ProblemError if another request's try has shown it to be wrong."""
        if token in self.accepted:
            return True
        tried_s, why = self._refusals.get(token, (0.0, ""))
        if why and tried_s >= asked_s - (_RETRY_AFTER_S if self._is_throttled(source) else 0):
            raise self._refusal(source, why)
        return False

    async def _try(self, token: str, source: str) -> None:
        began_s = time.monotonic()
        try:
            await self._try_token(token)
        except Rejected as error:
            self._paused_until_s = time.monotonic() + self._limits.failed_login_pause_s
            self._refusals[token] = began_s, str(error)
            if len(self._refusals) > _REMEMBERED_MAX:
                self._refusals.popitem(last=False)
            raise self._refusal(source, str(error)) from error
        self.accepted.add(token)

    def _failures_of(self, source: str) -> int:
        ends_s, count = self._failures.get(source, (0.0, 0))
        return count if time.monotonic() < ends_s else 0

    def _is_throttled(self, source: str) -> bool:
        return self._failures_of(source) >= self._limits.failed_logins_max

    def _refusal(self, source: str, why: str) -> ProblemError:
        """Counts it."""
        count = self._failures_of(source)
        ends_s = self._failures.pop(source)[0] if count else time.monotonic() + self._limits.failed_logins_s
        self._failures[source] = ends_s, count + 1
        if len(self._failures) > _REMEMBERED_MAX:
            self._failures.popitem(last=False)
        if count < self._limits.failed_logins_max:
            return problem("token", why)
        detail = f"{count} wrong tokens came from {source}, and this one is wrong too: {why}"
        return problem("failed_logins", detail, headers={"Retry-After": str(_RETRY_AFTER_S)})
