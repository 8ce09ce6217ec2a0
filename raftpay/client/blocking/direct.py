"""Runs an ordinary call of the blocking Client in its caller's thread, on a lent connection (loan.py).

Ordinary calls are small writes of accounts, transfers and transactions, and linearizable lookups by id. Only one that
succeeds at its first attempt ends here. Any other goes to the event loop with that attempt, where a batcher adopts it.
So routing, retries and errors are decided by the same code as for an AsyncClient.
"""

import time
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar

from raftpay.client.arguments import Event, EventBatch, check_deadline, encode_ids, warn_of_account_flags
from raftpay.client.async_client import AsyncClient
from raftpay.client.blocking.loan import Loan
from raftpay.client.blocking.runner import ClientCall, LoopRunner, unknown_outcome
from raftpay.client.connections.attempts import DirectAttempt
from raftpay.client.connections.batchers import SHARED_BYTES_MAX
from raftpay.client.creation import EventCreation
from raftpay.client.error_messages import ASK_AGAIN
from raftpay.client.outcomes import Outcomes, ResultKind
from raftpay.client.transactions import TransactionCreation
from raftpay.errors import NotCommitted, Rejected
from raftpay.protocol import LookupRequest, Operation, Read, Reply

# A request of this size fits into the buffer of an idle socket. A larger one gains little here.
DIRECT_BYTES_MAX: Final = 8 * 1024
DIRECT_EVENTS_MAX: Final = 100

T = TypeVar("T")
Creations = tuple[EventCreation[Any, Any], EventCreation[Any, Any], TransactionCreation]


def result_of(call: Coroutine[Any, Any, T]) -> T:
    """Run a method of DirectCalls, which needs no event loop."""
    try:
        call.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a direct call blocks, and never suspends")


class DirectCalls(AsyncClient):
    """Serves the methods of AsyncClient that need only `_create` and `_look_up`, which block here."""

    def __init__(self, runner: LoopRunner, creations: Creations, deadline_s: float, read: Read) -> None:
        self.account_creation, self.transfer_creation, self.transaction_creation = creations
        self._deadline_s = deadline_s
        self._read = read
        self._runner = runner

    async def _create(
        self,
        creation: EventCreation[Event, ResultKind],
        events: Sequence[Event],
        deadline_s: float | None,
        *,
        sent_before: bool,
        wait_for_backup: bool = False,
    ) -> Outcomes[ResultKind]:
        deadline_s = self._deadline_s if deadline_s is None else check_deadline(deadline_s)
        loan = self._runner.try_loan()
        if loan is None or wait_for_backup or (batch := _try_encode(creation, events)) is None:
            if creation is self.transfer_creation and isinstance(events, (list, tuple)):
                with suppress(AttributeError):  # The loop rejects what is not a transfer.
                    warn_of_account_flags(events)
            options = {"sent_before": sent_before, "wait_for_backup": wait_for_backup}
            return self._runner.run(lambda client: client._create(creation, events, deadline_s, **options), deadline_s)
        attempt = DirectAttempt(batch, time.monotonic())
        try:
            creation.direct_attempts.add(attempt)
            outcomes = _try_create(loan, creation, events, attempt, deadline_s)
            if outcomes is not None:
                return outcomes
            return self._carry_on(
                lambda _: creation.create(events, deadline_s, sent_before=sent_before, first=attempt),
                attempt,
                deadline_s,
            )
        except BaseException as error:
            if attempt.is_sent and attempt.on_reply is None:
                # No batcher has adopted the attempt, because the caller was interrupted or the client was closed.
                creation.mark_in_doubt(events)
                if isinstance(error, (NotCommitted, Rejected)):
                    raise unknown_outcome(error.args[0]) from error
            raise
        finally:
            creation.direct_attempts.discard(attempt)

    async def _look_up(
        self,
        operation: Operation[LookupRequest, list[Reply]],
        ids: Sequence[str],
        *,
        read: Read | None = None,
        address: str | None = None,
        deadline_s: float | None = None,
    ) -> list[Reply]:
        deadline_s = self._deadline_s if deadline_s is None else check_deadline(deadline_s)
        read = self._read if read is None else read
        loan = self._runner.try_loan() if read == "linearizable" and address is None else None
        batcher = None if loan is None else loan.session.lookups.get((operation.name, read))
        if loan is not None and batcher is not None:
            attempt = DirectAttempt(encode_ids(operation, ids, read), time.monotonic())
            if 0 < len(attempt.batch.body) <= SHARED_BYTES_MAX:
                loan.attempt(attempt, *batcher.request_for(attempt.batch), deadline_s)
            if (records := batcher.try_results(attempt)) is not None:
                return records
            if attempt.is_sent:
                return self._finish_lookup(operation, attempt, deadline_s)

        async def look_up(client: AsyncClient) -> list[Reply]:
            return await client._look_up(operation, ids, read=read, address=address, deadline_s=deadline_s)

        return self._runner.run(look_up, deadline_s)

    def _finish_lookup(
        self, operation: Operation[LookupRequest, list[Reply]], attempt: DirectAttempt, deadline_s: float
    ) -> list[Reply]:
        async def finish(client: AsyncClient) -> list[Reply]:
            batcher = client._open_session().lookups.get((operation.name, "linearizable"))
            if batcher is None:
                raise NotCommitted(f"{operation.name}: the client's connections were closed", ASK_AGAIN)
            return await batcher.finish(batcher.adopt(attempt, deadline_s))

        try:
            return self._carry_on(finish, attempt, deadline_s)
        except Rejected as error:
            if attempt.on_reply is None:
                raise NotCommitted(f"{operation.name}: {error.args[0]}", ASK_AGAIN) from error
            raise

    def _carry_on(self, call: ClientCall[T], attempt: DirectAttempt, deadline_s: float) -> T:
        attempt.spent_s = time.monotonic() - attempt.began_s
        return self._runner.run(call, max(0.0, deadline_s - attempt.spent_s))


def _try_encode(creation: EventCreation[Event, ResultKind], events: Sequence[Event]) -> EventBatch | None:
    """Return the one batch of a short and valid list. The loop chooses the error for an invalid one."""
    if not isinstance(events, (list, tuple)) or len(events) > DIRECT_EVENTS_MAX:
        return None
    try:
        batches = creation.encode(events)
    except Rejected:
        return None
    return batches[0] if len(batches) == 1 else None


def _try_create(
    loan: Loan,
    creation: EventCreation[Event, ResultKind],
    events: Sequence[Event],
    attempt: DirectAttempt,
    deadline_s: float,
) -> Outcomes[ResultKind] | None:
    if len(attempt.batch.body) > DIRECT_BYTES_MAX:
        return None
    batcher = loan.session.batchers[creation.kind.name]
    loan.attempt(attempt, *batcher.request_for(attempt.batch), deadline_s)
    results = batcher.try_results(attempt)
    return None if results is None else creation.try_outcomes(results, events)
