"""Sends a batch of entries to the ledger, each of which is the first that waits under its key.

A sender holds no lock and no database connection while it waits for the ledger. Two senders may send the same entry,
because the ledger carries out each id once.
"""

import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from raftpay import (
    Account,
    BooksRestored,
    ClientError,
    CreateTransferResult,
    OperatorResult,
    Outcome,
    OutcomeUnknown,
    Rejected,
    Transaction,
    Transfer,
)
from raftpay.outbox import statements
from raftpay.outbox.binding import AnyClient, LedgerBinding
from raftpay.outbox.dependencies import Blocker, find_blockers
from raftpay.outbox.entries import GIVEN_UP, LOST, Freeze, OutboxEntry, OutboxError, Request, State, request_to_send
from raftpay.outbox.names import REPEAT_WITH_OTHER_WORK, name_rows
from raftpay.outbox.recording import BatchReport, EntryAnswer, Recorder
from raftpay.outbox.records import amount_of, is_completed_by_ledger, look_up
from raftpay.outbox.store import OutboxStore, result_of
from raftpay.outbox.tracing import linked_to

# The most entries that share a request to the ledger.
BATCH: Final = 200
RECOVERED: Final = "The ledger was recovered, and may have lost payments. A worker has yet to compare the two."
_DEADLINE_S_MIN: Final = 0.05
# The client's method for each kind of request, in the order in which a batch is sent.
_METHODS: Final[dict[type, str]] = {
    Account: "create_accounts",
    Transfer: "create_transfers",
    Transaction: "create_transactions",
}
# Only these refusals say that nothing else has paid in the request's place, and that the request itself was right.
_DECLINED: Final = frozenset(
    result.wire_name
    for result in (
        CreateTransferResult.EXCEEDS_CREDITS,
        CreateTransferResult.EXCEEDS_DEBITS,
        CreateTransferResult.CONDITION_NOT_MET,
        CreateTransferResult.DEBIT_ACCOUNT_FROZEN,
        CreateTransferResult.CREDIT_ACCOUNT_FROZEN,
    )
)


class ReadRows(Struct, frozen=True):
    """The result of `Sender.read`.

    entries: each row that was asked for, by its number. heads: the first waiting entry of each key, by that key.
    needed: the state of the entry that each row needs, by the row's number. It is None if that entry is gone.
    ledger_id, lineage: where to send them. Both are None if the outbox is paused, or has never reached a ledger.
    traceparents: the span that added each row, if there was one, by the row's number.
    unnamed: the numbers of the rows that a process of version 1 has added, and that have no name yet.
    blockers: the entry for which a head must wait, if there is one, by the head's number.
    """

    entries: dict[int, OutboxEntry]
    heads: dict[str, OutboxEntry]
    needed: dict[int, State | None]
    ledger_id: str | None
    lineage: str | None
    traceparents: dict[int, str | None]
    unnamed: set[int]
    blockers: dict[int, Blocker]


class _Round(Struct, frozen=True):
    """What all steps of sending one batch share. `ends_s` is the monotonic time at which to give up on the ledger."""

    ledger_id: str
    lineage: str
    ends_s: float
    report: BatchReport

    @property
    def deadline_s(self) -> float:
        return max(_DEADLINE_S_MIN, self.ends_s - time.monotonic())


async def create_all(client: AnyClient, requests: Sequence[Request], deadline_s: float) -> Sequence[Outcome[Any]]:
    """Send requests of one kind. Several freezes are not sent together, so pass those one at a time."""
    if isinstance(first := requests[0], Freeze):
        details: Any = {"only": first.only, "reason": first.reason, "id": first.freeze_id}
        outcome = client.operate(first.action, first.id, **details, deadline_s=deadline_s)
        return [await result_of(outcome)]
    create = getattr(client, _METHODS[type(first)])
    return list(await result_of(create(list(requests), deadline_s=deadline_s, sent_before=True)))


def cause_of(error: Exception) -> Exception:
    """Return the rejection inside an OutcomeUnknown, or else the error itself."""
    return error.rejection or error if isinstance(error, OutcomeUnknown) else error


class Sender[Tx]:
    def __init__(self, store: OutboxStore[Tx], binding: LedgerBinding[Tx], recorder: Recorder[Tx]) -> None:
        self._store = store
        self._binding = binding
        self._recorder = recorder

    async def read(self, tx: Tx, wanted: Sequence[tuple[int, str]]) -> ReadRows:
        """Read the rows with these numbers, and the first waiting row of each of these keys."""
        columns = await self._store.execute(tx, statements.READ, rows=wanted)
        rows, do_several_wait = [row[:-1] for row in columns], any(row[-1] for row in columns)
        entries = {row[0]: OutboxEntry(*row[:-5]) for row in rows}
        heads: dict[str, OutboxEntry] = {}
        for entry in entries.values():
            if entry.state == "waiting":
                heads.setdefault(entry.key, entry)
        ledger_id, lineage = rows[0][-2:] if rows else (None, None)
        return ReadRows(
            entries,
            heads,
            needed={row[0]: row[-3] for row in rows},
            ledger_id=ledger_id,
            lineage=lineage,
            traceparents={row[0]: row[-4] for row in rows},
            unnamed={row[0] for row in rows if row[-5]},
            blockers=await find_blockers(self._store, tx, heads.values()) if do_several_wait else {},
        )

    async def process(
        self,
        entries: Sequence[OutboxEntry],
        read: ReadRows,
        ends_s: float,
        on_answers: Callable[[], None] = lambda: None,
    ) -> BatchReport:
        """Send these heads of their keys, none of which has a blocker, and record what becomes of them.

        `on_answers` is called before the first handler runs, unless the ledger has stayed silent.
        """
        if unnamed := [entry.request_id for entry in entries if entry.number in read.unnamed]:
            # Naming can take a row's handler away, so the rows are read again.
            await name_rows(self._store, unnamed)
            async with self._store.transaction() as tx:
                read = await self.read(tx, [(entry.number, entry.key) for entry in entries])
            numbers = {entry.number for entry in entries} - read.unnamed - read.blockers.keys()
            entries = [head for head in read.heads.values() if head.number in numbers]
        if read.ledger_id is None or read.lineage is None:
            return BatchReport()
        round_ = _Round(read.ledger_id, read.lineage, ends_s, BatchReport())
        with linked_to([read.traceparents[entry.number] for entry in entries]) as mark_failed:
            await self._process(entries, read, round_, on_answers)
            if failed := round_.report.failed:
                mark_failed(failed[0].error.partition(":")[0])
        return round_.report

    async def _process(
        self, entries: Sequence[OutboxEntry], read: ReadRows, round_: _Round, on_answers: Callable[[], None]
    ) -> None:
        answers: list[EntryAnswer] = []
        batches: dict[type, list[tuple[OutboxEntry, Request]]] = {kind: [] for kind in (*_METHODS, Freeze)}
        for entry in entries:
            try:
                self._recorder.try_handler_of(entry)
                if answered := _try_answer_unsent(entry, read.needed[entry.number]):
                    answers.append(EntryAnswer(answered))
                else:
                    batches[type(request := request_to_send(entry))].append((entry, request))
            except Exception as error:  # noqa: BLE001 - one bad row must not stop the others
                await self._fail([entry], error, round_)
        for batch in (*(batches[kind] for kind in _METHODS), *([freeze] for freeze in batches[Freeze])):
            if batch:
                answers += await self._send(batch, round_)
        if not round_.report.unreached:
            on_answers()
        await self._recorder.record(answers, round_.lineage, round_.report)

    async def _writer(self, client: AnyClient, round_: _Round) -> AnyClient:
        return await self._binding.writer(client, round_.ledger_id, round_.lineage, deadline_s=round_.deadline_s)

    async def _send(self, batch: Sequence[tuple[OutboxEntry, Request]], round_: _Round) -> list[EntryAnswer]:
        entries, requests = zip(*batch, strict=True)
        client = None
        try:
            client = await self._writer(self._binding.client_for(requests[0]), round_)
            outcomes = await create_all(client, requests, round_.deadline_s)
            return await answers_to(client, batch, outcomes, round_.deadline_s)
        except (ClientError, OutboxError) as error:
            cause = cause_of(error)
            concerns_all = not isinstance(cause, Rejected) or cause.code in ("token", "restored", "usage")
            if client is None or concerns_all or len(batch) == 1:
                await self._fail(entries, cause, round_)
                return []
        # One request can get the whole batch rejected, so find it by halving.
        middle = len(batch) // 2
        return await self._send(batch[:middle], round_) + await self._send(batch[middle:], round_)

    async def _fail(self, entries: Sequence[OutboxEntry], error: Exception, round_: _Round) -> None:
        if isinstance(error, BooksRestored):
            await self._store.run(statements.BEGIN_PAUSE, pause=RECOVERED, known=round_.lineage)
        await self._recorder.fail([EntryAnswer(entry) for entry in entries], error, round_.lineage, round_.report)


def _try_answer_unsent(entry: OutboxEntry, needed: State | None) -> OutboxEntry | None:
    """Return the answered entry if the ledger need not be asked, or else None."""
    if entry.kind in ("event", "undo"):
        return replace(entry, state="done")
    if entry.result in (GIVEN_UP, LOST):
        return replace(entry, state="lost" if entry.result == LOST else "cancelled")
    if entry.kind == "freeze" and entry.ledger_time:
        # Only its handler has failed. The ledger would not recognise a freeze that version 1 has sent.
        return _with_outcome(entry, Outcome(OperatorResult.DONE, entry.ledger_time))
    if entry.result == REPEAT_WITH_OTHER_WORK:
        return replace(entry, state="review")
    if needed == "done":
        return None
    # If the needed entry may once have been done, this one may have been sent already. For example, after a restore
    # of the database, a hold that has ended since is answered with "review".
    state: State = "review" if needed in ("lost", "review", None) else "cancelled"
    return replace(entry, state=state, result=f"needs_{needed or 'unknown'}")


def _with_outcome(entry: OutboxEntry, outcome: Outcome[Any], amount: int | None = None) -> OutboxEntry:
    result = outcome.result if outcome.reason is None else outcome.reason
    refused: State = "declined" if result.wire_name in _DECLINED else "review"
    state, ledger_time = ("done", outcome.timestamp) if outcome else (refused, 0)
    return replace(entry, state=state, result=result.wire_name, ledger_time=ledger_time, amount=amount, outcome=outcome)


async def answers_to(
    client: AnyClient,
    batch: Sequence[tuple[OutboxEntry, Request]],
    outcomes: Sequence[Outcome[Any]],
    deadline_s: float,
) -> list[EntryAnswer]:
    """Return what to record for requests of one kind, with all that a repeat after a loss would need."""
    answers = [
        EntryAnswer(_with_outcome(entry, outcome, amount_of(request) if outcome else None))
        for (entry, request), outcome in zip(batch, outcomes, strict=True)
    ]
    # The outcome of a retry does not have the original's time.
    incomplete = {
        place: request
        for place, ((_, request), outcome) in enumerate(zip(batch, outcomes, strict=True))
        if outcome and (outcome.result.wire_name == "exists" or is_completed_by_ledger(request))
    }
    records = await look_up(client, list(incomplete.values()), deadline_s) if incomplete else []
    for place, record in zip(incomplete, records, strict=True):
        entry = answers[place].entry
        if record is None:
            raise OutcomeUnknown(f"{entry.request_id} was made, but a recovery of the ledger has lost it since")
        answers[place] = EntryAnswer(
            replace(entry, ledger_time=record.time, amount=record.amount), record.as_paid(incomplete[place])
        )
    return answers
