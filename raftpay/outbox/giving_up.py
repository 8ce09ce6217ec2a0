"""Decides which entries stay out after a loss, by the rules of model/lost_requests.py, and gives them up.

The ledger spends the id of a payment before its row is given up. So no process and no `raftpay reconcile` can pay it
after the application has been told that it is lost.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import batched
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from raftpay import Account, NotCommitted, RaftpayError, Transaction, Transfer
from raftpay.model.fields import is_id
from raftpay.model.flags import LINKED, REVERSAL
from raftpay.model.lost_requests import Blame, IdNames, MistakeTracer
from raftpay.model.protocol import LostRequests
from raftpay.outbox import statements
from raftpay.outbox.binding import DEADLINE_S
from raftpay.outbox.entries import GIVEN_UP, LOST, Freeze, OutboxEntry, OutboxError, transfers_in
from raftpay.outbox.missing import PAGE, LostEntry, MissingEntries
from raftpay.outbox.recording import BatchReport, EntryAnswer, Recorder
from raftpay.outbox.store import OutboxStore, log, result_of

_IDS_ASKED_MAX: Final = 8000


class Decision(Struct, frozen=True):
    """All that people have told `resolve_loss` during this pause. It is stored as JSON.

    lineage: the lineage in which the last call was made. Only there does it allow the outbox to repeat the rest.
    skipped: the payments that were given up after the outbox had asked about them. They are not mistakes themselves.
    """

    lineage: str = ""
    mistakes: frozenset[str] = frozenset()
    skipped: frozenset[str] = frozenset()
    included: frozenset[str] = frozenset()
    unaffected: frozenset[str] = frozenset()


class Verdicts(Struct):
    """unwanted: the rows to give up. doubts: the mistake on which each undecided payment may have depended, by its id.

    matched: the names that stand for one of the rows, including those that are given up already.
    """

    unwanted: list[LostEntry] = []
    doubts: dict[str, str] = {}
    matched: set[str] = set()


class _Judge:
    """Takes the rows that the ledger lacks: first those that it once had, in their original order."""

    def __init__(self, decision: Decision) -> None:
        self._tracer = MistakeTracer(decision.mistakes, decision.unaffected)
        self._skips = IdNames(decision.skipped)
        self._included = decision.included
        self._gone_numbers = set[int]()
        self._gone_payments = set[str]()
        self._gone_accounts = set[str]()
        self._verdicts = Verdicts()

    def judge(self, row: LostEntry, legs: Sequence[Transfer]) -> None:
        entry, request = row.entry, row.request
        ids = [entry.request_id, *(leg.id for leg in legs)]
        accounts = [id_ for leg in legs for id_ in (leg.debit_account, leg.credit_account)]
        targets = [leg.target_id for leg in legs]
        if isinstance(request, Transaction):
            targets.append(request.reverses)
        if isinstance(request, Freeze):
            if request.frozen and not entry.ledger_time:
                return  # An account that was named as a mistake is the very one that somebody may now freeze.
            accounts = ids
        # A request that was never carried out is judged by today's balances, and so has depended on nothing.
        blames = self._trace(row, legs) if entry.ledger_time else []
        is_named = self._tracer.mistakes.try_match(*ids, *accounts) | self._skips.try_match(*ids)
        lacks_something = (
            row.needs in self._gone_numbers
            or not self._gone_payments.isdisjoint(targets)
            or not self._gone_accounts.isdisjoint(accounts)
        )
        is_gone = entry.state in ("lost", "review") or entry.result in (GIVEN_UP, LOST)
        if is_gone or is_named or lacks_something:
            self._gone_numbers.add(entry.number)
            if isinstance(request, Account):
                self._gone_accounts.add(entry.request_id)
            elif not isinstance(request, Freeze):
                self._gone_payments.update(ids)
            if not is_gone:
                self._verdicts.unwanted.append(row)
        elif (cause := next((blame.cause for blame in blames if blame.cause), "")) and self._included.isdisjoint(ids):
            self._verdicts.doubts[entry.request_id] = cause

    def _trace(self, row: LostEntry, legs: Sequence[Transfer]) -> list[Blame]:
        transaction_id = row.entry.request_id if isinstance(row.request, Transaction) else ""
        self._tracer.begin(legs, transaction_id)
        return [self._tracer.trace(leg, transaction_id) for leg in legs]

    def verdicts(self) -> Verdicts:
        return replace(self._verdicts, matched=self._tracer.mistakes.matched | self._skips.matched)


class GivingUp[Tx]:
    """`loss_ids` are the founding ids of the losses for which the ledger may have recorded names that stay out."""

    def __init__(
        self, store: OutboxStore[Tx], missing: MissingEntries[Tx], recorder: Recorder[Tx], loss_ids: Collection[int]
    ) -> None:
        self._store = store
        self._missing = missing
        self._recorder = recorder
        self._loss_ids = loss_ids

    async def judge(self, decision: Decision, since: int) -> Verdicts:
        """Apply the decision and the ledger's record to the rows that the ledger lacks. This changes nothing."""
        if not (decision.mistakes or decision.skipped or self._loss_ids):
            return Verdicts()
        rows = await self._absent_rows(since)
        legs = await self._legs_of(rows)
        ids = {row.entry.request_id for row in rows}
        ids.update(id_ for one in legs for leg in one for id_ in (leg.id, leg.debit_account, leg.credit_account))
        judge = _Judge(await self._with_recorded_names(decision, ids))
        for row, its_legs in zip(rows, legs, strict=True):
            judge.judge(row, its_legs)
        return judge.verdicts()

    async def _absent_rows(self, since: int) -> list[LostEntry]:
        """Return the rows that are missing, waiting, given up or set aside. Those never carried out come last."""
        rows = [row async for page in self._missing.pages() for row in page if row.request is not None]
        others = []
        for columns in await self._store.run(statements.WAITING_OR_GONE, since=since, lineage=self._missing.lineage):
            # A row that cannot be read cannot be sent either.
            with suppress(RaftpayError, ValueError):
                others.append(LostEntry.of(columns))
        for page in batched(others, PAGE, strict=False):
            # A waiting entry may have been paid without its answer being recorded.
            times = await self._missing.times_in_ledger([row for row in page if row.entry.state != "lost"])
            rows += [row for row in page if row.entry.number not in times]
        return sorted(rows, key=lambda row: (not row.entry.ledger_time, row.entry.ledger_time, row.entry.number))

    async def _legs_of(self, rows: Sequence[LostEntry]) -> list[list[Transfer]]:
        """Return the transfers of each row as the ledger would record them, with ids, accounts and links."""
        client = await self._missing.client_for()
        all_legs = [transfers_in(row.request) for row in rows]
        for place, row in enumerate(rows):
            if isinstance(request := row.request, Transaction) and not request.legs and is_id(request.reverses):
                (original,) = await result_of(client.lookup_transactions([request.reverses], read="linearizable"))
                all_legs[place] = [Transfer.refund(request.id, leg.id) for leg in (original.legs if original else [])]
        unknown = {leg.target_id for legs in all_legs for leg in legs if is_id(leg.target_id) and not leg.debit_account}
        accounts: dict[str, tuple[str, str]] = {}
        for ids in batched(unknown, PAGE, strict=False):
            targets = await result_of(client.lookup_transfers(ids, read="linearizable"))
            accounts |= {one.id: (one.debit_account, one.credit_account) for one in targets if one}
        return [_completed(row, legs, accounts) for row, legs in zip(rows, all_legs, strict=True)]

    async def _with_recorded_names(self, decision: Decision, ids: Collection[str]) -> Decision:
        """Add the mistakes and skips of the ledger's record. A limited token is told only those that concern `ids`."""
        client = await self._missing.client_for()
        for part in batched(filter(is_id, ids) if self._loss_ids else (), _IDS_ASKED_MAX, strict=False):
            info = await result_of(client.lineage(concerning=part, deadline_s=DEADLINE_S))
            if f"{info.lineage:x}" != self._missing.lineage:
                raise NotCommitted("the ledger was recovered again, and may have lost its record of the mistakes")
            for loss in info.losses:
                if loss.bootstrap_id in self._loss_ids:
                    mistakes, skipped = decision.mistakes.union(loss.mistakes), decision.skipped.union(loss.skipped)
                    decision = replace(decision, mistakes=mistakes, skipped=skipped)
        return decision

    async def give_up(self, rows: Sequence[LostEntry]) -> list[OutboxEntry]:
        """Give these rows up, and tell the handlers of those that were done. Return those that were paid meanwhile."""
        paid: list[OutboxEntry] = []
        # The waiting ones go first, because a worker ends the pause as soon as nothing is missing.
        for page in batched(sorted(rows, key=lambda row: row.entry.state != "waiting"), PAGE, strict=False):
            if ids := [row.entry.request_id for row in page if isinstance(row.request, Transfer | Transaction)]:
                client = await self._missing.client_for()
                lost = LostRequests([0] * len(ids), given_up=ids)
                if (await result_of(client.repeat_lost(lost, deadline_s=DEADLINE_S)))[1] < len(ids):
                    raise OutboxError(f"the ledger has not spent all of these ids: {', '.join(ids)}")
            times = await self._missing.times_in_ledger(page)
            paid += [row.entry for row in page if row.entry.number in times]
            absent = {row.entry.number: row.entry for row in page if row.entry.number not in times}
            results = [(number, LOST if entry.state == "done" else GIVEN_UP) for number, entry in absent.items()]
            changed = await self._store.run(statements.GIVE_UP, rows=results, lineage=self._missing.lineage)
            lost_entries = [absent[number] for number, result in changed if result == LOST]
            for entry in lost_entries:
                log.error("entry %d (%s) was done, and is now lost for good", entry.number, entry.request_id)
            answers = [EntryAnswer(replace(entry, state="lost", result=LOST)) for entry in lost_entries]
            await self._recorder.record(answers, self._missing.lineage, BatchReport())
        return paid


def _completed(row: LostEntry, legs: Sequence[Transfer], accounts: dict[str, tuple[str, str]]) -> list[Transfer]:
    """Fill in what a request leaves to the ledger. `accounts` has those of each known transfer, and gains these."""
    completed = []
    for place, (id_, leg) in enumerate(zip(row.leg_ids() or [leg.id for leg in legs], legs, strict=True), 1):
        debit, credit = leg.debit_account, leg.credit_account
        if not debit and leg.target_id in accounts:
            debit, credit = accounts[leg.target_id][:: -1 if leg.flags & REVERSAL else 1]
        accounts[id_] = debit, credit
        flags = leg.flags | LINKED if place < len(legs) else leg.flags
        completed.append(replace(leg, id=id_, debit_account=debit, credit_account=credit, flags=flags))
    return completed
