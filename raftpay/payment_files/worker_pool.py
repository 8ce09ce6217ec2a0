"""Sends the batches of `raftpay pay`, several at a time, and tries each again until it is answered.

Each batch in flight has a task of its own. Their answers are passed on in the order of the file. A batch keeps its ids
in every attempt, so sending it again pays nothing twice.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from enum import Enum, auto
from typing import Final

from raftpay.errors import NotCommitted, OutcomeUnknown, Rejected
from raftpay.payment_files.lines import LineBatch
from raftpay.payment_files.options import PayOptions
from raftpay.payment_files.register import data_loss_error, is_restored
from raftpay.support.futures import cancel_and_wait, wait_on

# If there are several workers, each has this many batches at a time, so that it never waits for the next one.
BATCHES_PER_WORKER: Final = 2
# The pause before a failed batch is sent again. It is short, because the client has already retried until its deadline.
RETRY_PAUSE_S: Final = 0.25
# After `stop`, the pool waits this long for the batches in flight.
STOP_GRACE_S: Final = 3.0
# The user is told this often that the cluster is not answering.
NOTICE_INTERVAL_S: Final = 5.0
# An attempt gets at least this long, even if the pool is about to give up.
DEADLINE_MIN_S: Final = 0.05
# The pool wakes up this often while it waits for an answer.
_TICK_S: Final = 0.1


class PoolEnding(Enum):
    """Why `WorkerPool.run` has returned. The names, in lower case, become `Summary.ending`."""

    DONE = auto()
    STOPPED = auto()
    # Attempts kept failing, and no batch was answered for `patience_s`.
    NO_MAJORITY = auto()
    # The cluster refused a whole request, for instance because the client's access was revoked.
    REFUSED = auto()


class WorkerPool:
    """Sends batches to the ledger. A single worker sends one at a time, so that they take effect in their order.

    `submit` makes one attempt within a deadline in seconds, and returns a result number for each item. `on_answer` gets
    each answered batch with those numbers. `on_notice` gets messages for the user, such as that there is no majority.
    """

    def __init__(
        self,
        options: PayOptions,
        submit: Callable[[LineBatch, float], Awaitable[bytes]],
        *,
        on_answer: Callable[[LineBatch, bytes], None],
        on_notice: Callable[[str], None],
    ) -> None:
        self._options = options
        self._submit = submit
        self._on_answer = on_answer
        self._on_notice = on_notice
        self._loop = asyncio.get_running_loop()
        # The batches that were sent and not yet passed on, oldest first. A task that has given up returns None.
        self._in_flight = deque[tuple[LineBatch, asyncio.Task[bytes | None]]]()
        # All times are the event loop's. This is when the last batch was answered, or else when the pool was made.
        self._answered_at = self._loop.time()
        self._notified_at = -math.inf
        # After `stop`, its reason and the time at which to give up on the batches in flight.
        self._ending: PoolEnding | None = None
        self._give_up_at = math.inf
        # Why the last attempt failed, or "" if it succeeded. After `stop`, only a refusal changes it.
        self.trouble = ""
        # After an early ending, whether unanswered lines may be in the ledger.
        self.may_have_happened = False

    def stop(self, ending: PoolEnding = PoolEnding.STOPPED) -> None:
        """Begin no further attempt, and let `run` wait a short while for those in flight."""
        self._give_up_at = min(self._give_up_at, self._loop.time() + STOP_GRACE_S)
        if self._ending is None or ending is PoolEnding.REFUSED:
            self._ending = ending

    async def run(self, batches: Iterable[LineBatch]) -> PoolEnding:
        """Send batches until all are answered or the pool stops. Raises OutcomeUnknown if the ledger was restored."""
        in_flight_max = 1 if self._options.workers == 1 else self._options.workers * BATCHES_PER_WORKER
        is_whole = True
        try:
            for batch in batches:
                if len(self._in_flight) == in_flight_max:
                    is_whole &= await self._try_pass_on_oldest()
                if self._ending:
                    is_whole = False
                    break
                self._in_flight.append((batch, asyncio.create_task(self._send(batch))))
                # Let the request leave before the next batch is read.
                await asyncio.sleep(0)
            while self._in_flight:
                is_whole &= await self._try_pass_on_oldest()
        finally:
            await cancel_and_wait(*(task for _, task in self._in_flight))
        return self._ending if self._ending and not is_whole else PoolEnding.DONE

    async def _try_pass_on_oldest(self) -> bool:
        """Wait for the oldest batch in flight, and return whether it was answered."""
        batch, task = self._in_flight[0]
        while not task.done() and self._loop.time() < self._give_up_at:
            await wait_on([task], timeout_s=_TICK_S)
            self._watch_trouble()
        self._in_flight.popleft()
        if not task.done():
            self.may_have_happened = True
            await cancel_and_wait(task)
            return False
        if (results := task.result()) is not None:
            self._on_answer(batch, results)
        return results is not None

    async def _send(self, batch: LineBatch) -> bytes | None:
        """Return the batch's results, or None if the pool has stopped before an attempt succeeded."""
        if not batch.items:
            return b""
        batch.given_at = self._loop.time()
        may_have_happened = False
        while not self._ending:
            # Limit each attempt to the time left before the pool gives up. By then, every attempt has ended and has
            # reported whether its batch may have taken effect.
            left_s = self._options.patience_s - (self._loop.time() - self._answered_at if self.trouble else 0.0)
            try:
                results = await self._submit(batch, max(min(self._options.deadline_s, left_s), DEADLINE_MIN_S))
            except (NotCommitted, OutcomeUnknown, Rejected) as error:
                if is_restored(error):
                    raise data_loss_error(error.args[0]) from error
                may_have_happened |= isinstance(error, OutcomeUnknown)
                if isinstance(error, Rejected):
                    self.trouble = f"lines {batch.lines[0]}-{batch.lines[-1]}: {error}"
                    self.stop(PoolEnding.REFUSED)
                    break
                self._note_trouble(str(error))
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                self._answered_at = self._loop.time()
                self._note_trouble("")
                return results
        self.may_have_happened |= may_have_happened
        return None

    def _note_trouble(self, trouble: str) -> None:
        if not self._ending:
            self.trouble = trouble

    def _watch_trouble(self) -> None:
        """While attempts fail, tell the user from time to time, and stop once no patience is left."""
        now = self._loop.time()
        if not self.trouble or self._ending:
            return
        if now - self._notified_at >= NOTICE_INTERVAL_S:
            self._notified_at = now
            self._on_notice(
                f"the cluster has accepted nothing for {now - self._answered_at:.0f} s ({self.trouble}); "
                f"retrying for up to {self._options.patience_s:g} s"
            )
        if self._has_timed_out(now):
            self.stop(PoolEnding.NO_MAJORITY)

    def _has_timed_out(self, now: float) -> bool:
        return now - self._answered_at >= self._options.patience_s
