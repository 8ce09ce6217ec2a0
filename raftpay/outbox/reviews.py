"""What a person does with entries: sees the outbox's health, sets an entry aside, and resolves one in review."""

from typing import Final, Literal, get_args

from msgspec.structs import replace

from raftpay import NotCommitted, Rejected
from raftpay.outbox import statements
from raftpay.outbox.binding import DEADLINE_S, LedgerBinding
from raftpay.outbox.entries import Health, OutboxEntry, OutboxError, request_to_send
from raftpay.outbox.recording import BatchReport, EntryAnswer, Recorder
from raftpay.outbox.records import look_up
from raftpay.outbox.sending import answers_to, create_all
from raftpay.outbox.store import OutboxState, OutboxStore, log

type Resolution = Literal["done", "cancelled"]

_PAGE: Final = 1000


class Reviews[Tx]:
    def __init__(self, store: OutboxStore[Tx], binding: LedgerBinding[Tx], recorder: Recorder[Tx]) -> None:
        self._store = store
        self._binding = binding
        self._recorder = recorder

    async def health(self) -> Health:
        state = await self._store.try_state()
        async with self._store.transaction() as tx:
            ((waiting, age),) = await self._store.execute(tx, statements.BACKLOG)
            failing = [OutboxEntry(*row) for row in await self._store.execute(tx, statements.FAILING)]
            ((review,),) = await self._store.execute(tx, statements.COUNT_IN_REVIEW)
        pause, stalled = (state.pause, state.stalled or state.balances_error) if state else ("", "")
        return Health(pause, waiting, max(age or 0, 0) / 1e9, failing, review=review, stalled=stalled)

    async def page(self, after: int) -> list[OutboxEntry]:
        return [OutboxEntry(*row) for row in await self._store.run(statements.IN_REVIEW, number=after, limit=_PAGE)]

    async def set_aside(self, number: int) -> OutboxEntry:
        entry = await self._store.entry(number)
        state = await self._store.try_state()
        answer = EntryAnswer(replace(entry, state="review", result="set_aside", handler=""))
        async with self._store.transaction() as tx:
            await self._recorder.answer(tx, [answer], state.compared_lineage if state else "", BatchReport())
        return await self._store.entry(number)

    async def resolve(self, number: int, resolution: Resolution) -> OutboxEntry:
        if resolution not in get_args(Resolution.__value__):
            raise OutboxError(f"state: found {resolution!r}, expected 'done' or 'cancelled'")
        entry = await self._store.entry(number)
        if entry.state == resolution:
            return entry
        if entry.state != "review":
            raise OutboxError(f"entry {number} ({entry.request_id}) has the state {entry.state}, expected review")
        state = await self._binding.state()
        if state.pause:
            raise OutboxError(f"no entry can be resolved while the outbox is paused. {state.pause}")
        answer = await self._checked(entry, resolution, state)
        values = {
            "ledger_time": answer.entry.ledger_time,
            "amount": answer.entry.amount,
            "as_paid": answer.as_paid,
            "lineage": state.lineage,
        }
        if not await self._store.run(statements.RESOLVE, number=number, state=resolution, **values):
            raise NotCommitted(f"entry {number} was resolved or the outbox has paused meanwhile. Try again")
        log.warning("entry %d (%s) is resolved as %s", number, entry.request_id, resolution)
        return await self._store.entry(number)

    async def _checked(self, entry: OutboxEntry, resolution: Resolution, state: OutboxState) -> EntryAnswer:
        """Raise OutboxError if the ledger contradicts the resolution. Return what a repeat after a loss would need."""
        unpaid = EntryAnswer(replace(entry, ledger_time=0, amount=None))
        if entry.kind in ("event", "undo"):
            return EntryAnswer(entry) if resolution == "done" else unpaid
        try:
            request = request_to_send(entry)
        except Rejected as error:
            log.warning("entry %d cannot be read, and so is not compared with the ledger: %s", entry.number, error)
            return unpaid
        client = await self._binding.writer(
            self._binding.client_for(request), state.ledger_id, state.lineage, deadline_s=DEADLINE_S
        )
        if await look_up(client, [request], DEADLINE_S) == [None]:
            if resolution == "done":
                raise OutboxError(
                    f"the ledger has no {type(request).__name__.lower()} with the id {request.id}, so entry "
                    f"{entry.number} is not done. Resolve it as cancelled, also if you have paid under another id"
                )
            return unpaid
        # The id is taken, so this changes nothing. It asks whether the ledger has this very request.
        (outcome,) = await create_all(client, [request], DEADLINE_S)
        if not outcome:
            return unpaid
        if resolution == "cancelled":
            raise OutboxError(
                f"the ledger has carried out {request.id}, so entry {entry.number} is not cancelled. Resolve it as "
                "done, and refund it if it should not have been paid"
            )
        return (await answers_to(client, [(entry, request)], [outcome], DEADLINE_S))[0]
