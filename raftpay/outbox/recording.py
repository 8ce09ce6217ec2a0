"""Records answers, and records failures.

Each handler has the transaction that records its answer to itself. Only answers without a handler share one. The
isolation level is the application's own: under a higher one, a handler that locks a row would not see what the lock's
last holder has committed.

Two processes may hold an answer for the same entry. A conditional update decides which of them runs the handler.
"""

import logging
import random
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raftpay import BooksRestored, Change, ClientError, Rejected
from raftpay.outbox import statements
from raftpay.outbox.entries import LOST, OutboxEntry, OutboxError, check_key
from raftpay.outbox.store import LOCK_WAIT_S, OutboxStore, caller_ends_s, log
from raftpay.support.backoff import backoff_s

_PAUSE_S_FIRST: Final = 1.0
_PAUSE_S_MAX: Final = 60.0
# Other entries of a batch wait while one waits for a lock. So the first attempt is short, and each retry waits twice as
# long. Once one has waited in vain, the rest of the batch hardly waits at all. Once a retry has, the same goes for
# all retries, for ten times as long.
_LOCK_WAIT_S_FIRST: Final = 0.25
_LOCK_WAIT_S_MIN: Final = 0.01
_REST_PER_LOCK_WAIT: Final = 10
_ERROR_LENGTH_MAX: Final = 1000
# This replaces the client's advice, which is to look for missing payments and make a new client. The outbox does both.
_RESTORED: Final = "The ledger was recovered. This entry is sent when the outbox goes on."
# PostgreSQL's codes for a serialization failure and a deadlock, and for a lock that was not granted in time.
_CONFLICTS: Final = ("40001", "40P01")
_LOCK_TIMEOUTS: Final = ("55P03",)
_CONFLICT_RETRIES: Final = 3


class EntryAnswer(Struct, frozen=True):
    """An entry in the state that is to be recorded. `as_paid` is the column of that name, if the entry needs it."""

    entry: OutboxEntry
    as_paid: str | None = None


class BatchReport(Struct):
    """What has become of a batch of entries. An entry that another process has answered first is in no list."""

    answered: list[OutboxEntry] = []
    failed: list[OutboxEntry] = []
    # The numbers of the entries for which the ledger gave no answer. Only those are worth sending again at once.
    unreached: set[int] = set()
    # True if a parked row may have become due.
    has_woken: bool = False
    # True if an entry has waited for a lock in vain.
    has_met_lock: bool = False


def is_outage(error: Exception) -> bool:
    return isinstance(error, ClientError) and not isinstance(error, Rejected)


def error_text(error: Exception) -> str:
    """Return the type and the message of an error, as text that a database can store."""
    text = f"{type(error).__name__}: {_RESTORED if isinstance(error, BooksRestored) else error}"[:_ERROR_LENGTH_MAX]
    return text.replace("\0", " ").encode(errors="backslashreplace").decode()


def _has_code(error: Exception, codes: tuple[str, ...]) -> bool:
    return any(getattr(error.__cause__, name, None) in codes for name in ("sqlstate", "pgcode"))


class Recorder[Tx]:
    def __init__(self, store: OutboxStore[Tx]) -> None:
        self._store = store
        self._handlers: dict[tuple[str, bool], Callable[[Tx, Any], object]] = {}
        self._names: dict[Callable[[Tx, Any], object], str] = {}
        self.on_lost: Callable[[Tx, OutboxEntry], object] | None = None
        # Until this monotonic time, no retry waits long for a lock.
        self._rest_ends_s = 0.0

    def register(self, name: str, function: Callable[[Tx, Any], object], *, is_undo: bool = False) -> None:
        if self._handlers.setdefault((check_key(name, "name"), is_undo), function) != function:
            raise OutboxError(f"this outbox already has a handler named {name}. Give one of them another `name`")
        if not is_undo:
            self._names.setdefault(function, name)

    def name_of(self, function: Callable[[Tx, Any], object]) -> str:
        """Return the name under which the function was registered first."""
        if function not in self._names:
            raise OutboxError(f"then: {function!r} is no handler of this outbox. Decorate it with @outbox.handler")
        return self._names[function]

    def try_handler_of(self, entry: OutboxEntry) -> Callable[[Tx, Any], object] | None:
        """Return the function that gets the entry's answer. Raises OutboxError if this process lacks it."""
        is_payment = entry.kind == "request" and not entry.body.startswith('{"type":"account"')
        if entry.result == LOST and self.on_lost and (entry.handler or is_payment):
            return self.on_lost
        handler = self._handlers.get((entry.handler, entry.kind == "undo"))
        if entry.handler and handler is None:
            raise OutboxError(
                f"this process has no handler named {entry.handler}. During a deployment, a worker with the newer code "
                "will run it. Otherwise import the module that defines it, or give a handler that you have renamed "
                f"name={entry.handler!r}"
            )
        return handler

    async def record(self, answers: Sequence[EntryAnswer], lineage: str, report: BatchReport) -> None:
        """Record a batch of answers. Inside `wait`, those that its time does not suffice for stay waiting."""
        alone = list(answers)
        if len(plain := [answer for answer in answers if not _may_have_handler(answer)]) > 1:
            try:
                await self._commit(plain, lineage, report, _LOCK_WAIT_S_FIRST)
            except Exception as error:  # noqa: BLE001 - each driver has its own errors
                log.warning("%d entries are recorded one by one, after %s", len(plain), error_text(error))
            else:
                alone = [answer for answer in answers if _may_have_handler(answer)]
        for answer in sorted(alone, key=lambda answer: (answer.entry.attempts > 0, answer.entry.number)):
            await self._record_one(answer, lineage, report)
            if (ends_s := caller_ends_s.get()) is not None and time.monotonic() >= ends_s:
                return

    async def _record_one(self, answer: EntryAnswer, lineage: str, report: BatchReport) -> None:
        """Record an answer in a transaction of its own, or else its failure."""
        entry = answer.entry
        lock_wait_s = min(_LOCK_WAIT_S_FIRST * 2 ** min(entry.attempts, 10), LOCK_WAIT_S)
        if report.has_met_lock or (entry.attempts and time.monotonic() < self._rest_ends_s):
            lock_wait_s = _LOCK_WAIT_S_MIN
        for retries_left in range(_CONFLICT_RETRIES, -1, -1):
            try:
                await self._commit([answer], lineage, report, lock_wait_s)
            except Exception as error:  # noqa: BLE001 - a handler may raise anything
                if retries_left and _has_code(error, _CONFLICTS):
                    log.warning("%s is tried again at once, after %s", _subject([answer]), error_text(error))
                    continue
                if _has_code(error, _LOCK_TIMEOUTS):
                    report.has_met_lock = True
                    if lock_wait_s > _LOCK_WAIT_S_FIRST:
                        self._rest_ends_s = time.monotonic() + _REST_PER_LOCK_WAIT * lock_wait_s
                await self.fail([answer], error, lineage, report)
            return

    async def _commit(
        self, answers: Sequence[EntryAnswer], lineage: str, report: BatchReport, lock_wait_s: float
    ) -> None:
        async with self._store.transaction(lock_wait_s) as tx:
            answered = await self.answer(tx, answers, lineage, report)
        report.answered += answered

    async def answer(
        self, tx: Tx, answers: Sequence[EntryAnswer], lineage: str, report: BatchReport
    ) -> list[OutboxEntry]:
        """Answer the entries that still wait, and return them. If one has a handler, it must be the only entry."""
        rows = [(*_row_of(answer), answer.entry.state, answer.entry.result, answer.entry.amount) for answer in answers]
        updated = await self._store.execute(tx, statements.ANSWER, rows=rows, lineage=lineage)
        is_blocking = {row[0]: row[1] for row in updated}
        entries = [replace(answer.entry, error="") for answer in answers if answer.entry.number in is_blocking]
        for entry in entries:
            if handler := self.try_handler_of(entry):
                is_event = entry.kind in ("event", "undo")
                subject = msgspec.json.decode(entry.body, type=Change) if is_event else entry
                await self._store.run_handler(tx, handler, subject)
            if entry.state == "review":
                log.warning("entry %d (%s) needs a review: %s", entry.number, entry.request_id, entry.result)
        if blocking := [(entry.number, entry.key) for entry in entries if is_blocking[entry.number]]:
            await self._store.execute(tx, statements.WAKE, rows=blocking)
            await self._store.execute(tx, statements.WAKE_BEHIND, rows=blocking)
            report.has_woken = True
        return entries

    async def fail(self, answers: Sequence[EntryAnswer], error: Exception, lineage: str, report: BatchReport) -> None:
        """Leave the entries waiting, with the error. The worker retries them after a pause that grows each time.

        This passes over an entry that another process is answering, or whose commit has succeeded despite the error.
        """
        text = error_text(error)
        is_passing = is_outage(error) or _has_code(error, _LOCK_TIMEOUTS)
        trace = None if is_passing or isinstance(error, ClientError | OutboxError) else error
        level = logging.WARNING if is_passing else logging.ERROR
        log.log(level, "%s will be tried again, if still waiting: %s", _subject(answers), text, exc_info=trace)
        # An outage or a recovery ends for all entries at once, so its pause does not grow.
        longest_s = _PAUSE_S_FIRST if is_outage(error) or isinstance(error, BooksRestored) else _PAUSE_S_MAX
        rows = [
            (*_row_of(answer), int(1e9 * backoff_s(answer.entry.attempts, _PAUSE_S_FIRST, longest_s, random.uniform)))
            for answer in answers
        ]
        marked = {
            number for (number,) in await self._store.run(statements.FAIL, rows=rows, error=text, lineage=lineage)
        }
        if is_outage(error):
            report.unreached.update(answer.entry.number for answer in answers)
        report.failed += [
            replace(entry, state="waiting", result="", outcome=None, error=text, attempts=entry.attempts + 1)
            for answer in answers
            if (entry := answer.entry).number in marked
        ]


def _may_have_handler(answer: EntryAnswer) -> bool:
    return bool(answer.entry.handler) or answer.entry.result == LOST


def _subject(answers: Sequence[EntryAnswer]) -> str:
    more = f" and {len(answers) - 1} more" if len(answers) > 1 else ""
    return f"entry {answers[0].entry.number} ({answers[0].entry.request_id}){more}"


def _row_of(answer: EntryAnswer) -> tuple[object, ...]:
    return answer.entry.number, answer.entry.added_at, answer.entry.ledger_time, answer.as_paid
