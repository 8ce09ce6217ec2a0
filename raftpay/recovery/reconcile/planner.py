"""Plans what `raftpay reconcile --apply` brings back from the old ledger. replay.py sends the plan.

A plan follows from the two ledgers alone, so an interrupted run needs no progress file: the next plan omits what has
come back. A plan is made page by page. It is made once to show it, again to send it if the ledger has changed since,
and finally to confirm that nothing is left.

1. The ids that the old ledger refused are used up first. Otherwise a retry of a refused payment could now succeed.
2. Everything else comes in its original order, in whole chains and transactions.
3. A limit or grant from the old ledger never overrides a later one in the new ledger. For a freeze, the ledger sees to
   that.
4. A transfer keeps its value date, unless that day is closed now. A period is closed again only if its totals match.
5. A capture whose hold has ended comes back as a plain transfer, unless another payment may have replaced it.
6. A request that does not come back is listed with the reason, even if it would change nothing now.
7. What was forced is forced again, and so is every change of a limit.
8. A payment file is marked as paid only once all earlier payments have come back or were skipped.

The *old* ledger is the one from before the loss, and the *new* ledger is the live one. `then` and `now` are their
records for one id. A *unit* is a group of events that must be replayed together, such as a linked chain. Each unit that
is missing becomes a `PlanItem`, with the verdict BRING (replay it), LEFT (a person must decide) or OMITTED.

Each transfer that differs has a *finding* with a *fate* (comparison.py), such as LOST, AGAIN (the new ledger has made
it again), OTHERWISE (it has made it in another form), NOTHING (it moved no money in the end) or UNDONE (a mistake).
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import date
from functools import cached_property
from itertools import islice
from typing import Final

from msgspec.structs import replace

from raftpay.app.paying_again import PaymentEvidence, advice_for_spent_id, last_retry, retry_ids
from raftpay.core.history.archive import Archive
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.query.pagination import pages
from raftpay.core.ledger.slices import run_slices
from raftpay.model import (
    QUERY_LIMIT_MAX,
    Access,
    AccountRecord,
    AuditEvent,
    Change,
    Command,
    CreateAccounts,
    Operate,
    SetSetting,
    TransactionRecord,
    TransferQuery,
    TransferRecord,
    UpdateAccount,
)
from raftpay.model.audit import AuditSubject, SubjectKind, audit_id
from raftpay.model.continuations import next_continuation_id
from raftpay.model.days import PERIOD_SETTINGS, Calendar, day_number
from raftpay.model.flags import ADJUST, FORCED, IMPORTED, KEEP_REST, PENDING, POST, REVERSAL, VOID
from raftpay.model.internal_accounts import FILES_ACCOUNT
from raftpay.model.lost_requests import as_opened, as_sent, step_of, transaction_as_sent, without_hold
from raftpay.model.types import Step
from raftpay.recovery.reconcile.admin_changes import (
    Affected,
    Effect,
    admin_changes_in,
    affected_by,
    describe,
    effect_of,
    subjects_of,
)
from raftpay.recovery.reconcile.comparison import (
    CAPTURED_SINCE,
    REPEATED_TOO_LATE,
    LedgerComparison,
    TransferFate,
    TransferFinding,
    identity_of,
    ids_with_transactions,
    last_shared_time,
)
from raftpay.recovery.reconcile.events import events_since, replay_units
from raftpay.recovery.reconcile.expiries import EXPIRIES, ExpiryPlanner
from raftpay.recovery.reconcile.plan import LiveLedger, PlanItem, PlanOptions, PlanVerdict
from raftpay.recovery.reconcile.refusals import lost_refusals
from raftpay.recovery.reconcile.value_days import ValueDays

# Lookups ask for at most this many records, which fit into one reply even with the largest metadata.
_ASKED_MAX: Final = 400
# These are the summary's labels for transfers, by flag. The first flag that a transfer has decides.
_KINDS: Final = {FORCED: "forced transfers", PENDING: "holds", POST: "posts", ADJUST: "adjustments", VOID: "voids"}
# Further labels, for redated transfers, closed periods, and requests that their senders repeated too late.
REDATED: Final = "moved to today"
CLOSINGS: Final = "period locks"
_REPEATS: Final = "repeats"
MISTAKE: Final = "It is a mistake that you named"
_INCLUDE: Final = "If it should come back, add --include"
_SUSPECT: Final = f"The restore may have been meant to undo it. {_INCLUDE}"
_ANOTHER_ACCOUNT: Final = (
    "Its id belongs to an account with another currency, code, reference or flags now. If that is the same account, "
    "add --include"
)


def all_missing(old: Ledger, archive: Archive | None, new: LiveLedger, choices: PlanOptions) -> Iterator[PlanItem]:
    """Yield a plan item for everything that the new ledger lacks. Nothing else may use `old` meanwhile.

    `archive` has the old ledger's history on disk, if any. Raises ConfigError at the end if a --mistake is unmatched.
    """
    yield from lost_refusals(old, archive, new)
    yield from _Planner(old, new, choices).items()


class _Planner(LedgerComparison):
    """Makes one plan for `raftpay reconcile --apply`. Its items may be sent while planning continues."""

    def __init__(self, old: Ledger, new: LiveLedger, choices: PlanOptions) -> None:
        super().__init__(old, new, choices.certain_until, choices.now_ns, trusts_ids=choices.trusts_ids)
        if old.changes.end is None:
            # The plan reads the change feed, which is complete only from command version 4. An empty command upgrades
            # an older ledger to that version.
            old.apply(Command(old.time + 1, []))
        # The same object as `self._new`, but with the wider type that planning needs.
        self._live = new
        self._choices = choices
        # The filter is None unless the recovery was a restore that was meant to undo something.
        self._mistake_filter = choices.mistake_filter()
        self._since = last_shared_time(old, new)
        self._days = ValueDays(Calendar.of(old.settings), choices.now_ns)
        self._expiries = ExpiryPlanner(old, new, self._activity, shared_until=self._since, now_ns=choices.now_ns)
        # The verdict for each transfer, and for each account, that will not be replayed, by id.
        self._absent_transfers: dict[str, PlanVerdict] = {}
        self._absent_accounts: dict[str, PlanVerdict] = {}
        # For each expired hold on the current page, the id of the last request that placed or changed it.
        self._expired_request_ids = set[str]()
        # Maps each lost capture of the current page to its hold, if that hold has ended in the new ledger.
        self._ended_holds: dict[str, TransferRecord] = {}

    def items(self) -> Iterator[PlanItem]:
        """Yield the plan: first the new payments that the old ledger had refused, and then the lost units in order."""
        for records in pages(self._new.query_transfers, TransferQuery(time_from=self._since, limit=QUERY_LIMIT_MAX)):
            for finding in self.scan_new(records):
                record = finding.record
                yield self._apply_skips_and_record(
                    PlanItem("transfers", [record.id], None, PlanVerdict.LEFT, finding.why, [record])
                )
        for item in self._lost_items():
            if item.kind != EXPIRIES or self._choices.may_expire:
                yield self._apply_skips_and_record(item)
        if self._mistake_filter is not None:
            self._mistake_filter.check_all_seen()

    def _lost_items(self) -> Iterator[PlanItem]:
        units = replay_units(events_since(self._old, self._since))
        while page := list(islice(units, _ASKED_MAX)):
            yield from self._items_of(page)
        yield from self._expiries.due_by(self._now_ns)

    def _apply_skips_and_record(self, item: PlanItem) -> PlanItem:
        """Apply --skip to an item. If the item is not replayed, record that, because later items may depend on it."""
        is_skipped = self._choices.try_skip(item.ids)
        if item.verdict is not PlanVerdict.OMITTED:
            if is_skipped:
                item = item.with_verdict(PlanVerdict.OMITTED, "You named it with --skip")
            elif self._choices.was_skipped(item.ids):
                why = "It was skipped with --remember. To undo that, --include its id"
                item = item.with_verdict(PlanVerdict.OMITTED, why)
        # A late repeat is in the new ledger already, so nothing that depends on it is held up.
        if item.verdict is PlanVerdict.BRING or item.kind == _REPEATS:
            return item
        self._days.record_difference(item.records)
        for record in item.records:
            self._absent_transfers[record.id] = item.verdict
        if item.kind == "accounts":
            self._absent_accounts.update(dict.fromkeys(item.ids, item.verdict))
        return item

    def _items_of(self, units: Sequence[list[Change]]) -> Iterator[PlanItem]:
        """Plan one page of the old ledger's events. A unit is what must be replayed as a whole."""
        events = [event for unit in units for event in unit]
        findings = self._compare_page(_transfers_in(events))
        spent = self._spent_ids(findings.values())
        accounts = _look_up_by_id(self._new.lookup_accounts, [event.account_id for event in events if event.account_id])
        subjects = subjects_of(events, lambda ids: run_slices(self._old.queries.audit_subjects(ids)))
        for unit in units:
            first = unit[0]
            yield from self._expiries.due_by(first.time)
            # A unit opens accounts, changes an account or a setting, is an expiry, or else consists of transfers.
            if first.account is not None:
                yield from self._account_items([event.account for event in unit if event.account], accounts)
            elif first.transfer is None:
                yield from self._change_items(unit, accounts.get(first.account_id), subjects)
            elif first.kind == "hold.expired":
                yield from self._expiries.for_expiry(first.transfer, first.time)
            elif legs := _findings_of(unit, findings):
                # In a later plan, most transfers are back, and need none of the work.
                if self._mistake_filter is not None or len(legs) > 1 or legs[0].fate is not TransferFate.AGAIN:
                    yield from self._transfer_items(legs, unit[-1].transaction, spent)
                for leg in legs:
                    if leg.record.hold_id:
                        self._expiries.record(leg, self._absent_transfers.get(leg.record.id, PlanVerdict.BRING))

    def _compare_page(self, transfers: Sequence[TransferRecord]) -> dict[str, TransferFinding]:
        """Return the findings for a page's transfers by id, and record which of the page's holds have ended."""
        self._ended_holds.clear()
        findings = {}
        for part in _chunks(transfers):
            for finding in self.compare_old(part):
                findings[finding.record.id] = finding
        self._expired_request_ids = self._last_before_expiry(transfers)
        return findings

    def _spent_ids(self, findings: Iterable[TransferFinding]) -> set[str]:
        """Return the ids of lost transfers and transactions that the new ledger has refused."""
        lost = [finding.record for finding in findings if finding.fate is TransferFate.LOST]
        refusals = _look_up_by_id(self._live.lookup_refusals, ids_with_transactions(lost))
        return {id_ for id_, result in refusals.items() if result}

    def _last_before_expiry(self, rows: Sequence[TransferRecord]) -> set[str]:
        """For each hold in these rows that later expired, return the id of the last request that placed or changed it.

        A request that changes a hold is directly followed by a continuation, which carries the rest of the hold.
        """
        request_ids = {}
        for place, row in enumerate(rows):
            if row.flags & PENDING:
                request = rows[place - 1] if row.is_successor else row
                request_ids[row.id] = request.id
        stored = _look_up_by_id(self._old.lookup_transfers, [*request_ids, *map(next_continuation_id, request_ids)])
        # The last row of a hold is the one that has no continuation.
        last_rows = [stored[id_] for id_ in request_ids if stored[next_continuation_id(id_)] is None]
        expired = [row for row in filter(None, last_rows) if self.pending_status(row) == "expired"]
        return {request_ids[row.id] for row in expired}

    # ---- value dates and closed periods

    def _record_new(self, now: TransferRecord, then: TransferRecord | None) -> None:
        super()._record_new(now, then)
        self._days.record_new(now, then)

    def _moves_to_today(self, record: TransferRecord) -> bool:
        """Return whether to redate the transfer to today: its day is closed, or precedes the payment it reverses."""
        day = self._days.day_of(record)
        if day >= self._days.today:
            return False
        if day <= self._last_closed_day:
            return True
        if not record.flags & REVERSAL:
            return False
        (target,) = self._old.lookup_transfers([record.target_id])
        return target is not None and day < self._days.new_day_of(target)

    @cached_property
    def _last_closed_day(self) -> int:
        """Return the last accounting day (as a day number) that the new ledger has closed since the recovery, or 0."""
        days = (changed.name for changed in self._new_change_times if changed.kind == SubjectKind.PERIOD_LOCK)
        return max((day_number(date.fromisoformat(day)) for day in days), default=0)

    def _judge_period_change(self, item: PlanItem, change: SetSetting) -> PlanItem:
        """Decide whether to replay the closing of a period, or a change of the offset at which days begin."""
        is_lock = item.kind == CLOSINGS
        # For the closing of a period, this is the number of its last day.
        number = int(change.value)
        if is_lock and number <= self._last_closed_day:
            return item.with_verdict(PlanVerdict.OMITTED, "That day is closed in the new ledger already")
        if not is_lock and self._last_closed_day:
            return item.with_verdict(
                PlanVerdict.OMITTED,
                "A period was closed in the new ledger, so the time zone of its days can no longer change",
            )
        if self._choices.try_include(item.ids):
            return item
        if is_lock and number >= self._days.first_different_day:
            why = "Payments of this period are missing or new, so it would be closed with other figures than before"
            return item.with_verdict(PlanVerdict.LEFT, f"{why}. {_INCLUDE}")
        return item if self._mistake_filter is None else item.with_verdict(PlanVerdict.LEFT, _SUSPECT)

    # ---- accounts

    def _account_items(
        self, chain: list[AccountRecord], present: dict[str, AccountRecord | None]
    ) -> Iterator[PlanItem]:
        """Yield the items for a chain of accounts that the old ledger opened. `present` has the new ledger's, by id."""
        missing = []
        for then in chain:
            now = present[then.id]
            if now is None and self._try_match_mistake(then.id):
                yield PlanItem("accounts", [then.id], None, PlanVerdict.OMITTED, MISTAKE)
            elif now is None:
                missing.append(then)
            elif identity_of(now) != identity_of(then):
                if not self._choices.try_include([then.id]):
                    yield PlanItem("accounts", [then.id], None, PlanVerdict.LEFT, _ANOTHER_ACCOUNT)
            elif self._was_opened_otherwise(then, now):
                why = "It was opened again with another limit or other metadata, and the newer values are kept"
                yield PlanItem("account changes", [then.id], None, PlanVerdict.OMITTED, why)
        if missing:
            events = [as_opened(account, is_last=account is missing[-1]) for account in missing]
            yield PlanItem("accounts", [account.id for account in missing], Step(CreateAccounts(events, chain[0].by)))

    def _was_opened_otherwise(self, then: AccountRecord, now: AccountRecord) -> bool:
        """Return whether the new ledger has recreated this account with another limit or metadata, unchanged since."""
        differs = {
            "limit_set": now.overdraft_limit != then.overdraft_limit,
            "metadata_set": now.metadata != then.metadata,
        }
        return any(
            differs[kind] and Affected(f"account.{kind}", now.id) not in self._new_change_times for kind in differs
        )

    def _try_match_mistake(self, id_: str) -> bool:
        return self._mistake_filter is not None and self._mistake_filter.try_match(id_)

    # ---- account changes and audit events

    @cached_property
    def _new_change_times(self) -> dict[Affected, set[int]]:
        """Return the times of the new ledger's changes to each account or setting. Replays keep their old time."""
        times: dict[Affected, set[int]] = {}
        events = self._live.changes(f"@{self._since}" if self._since else "start", follow=False)
        for affected, event in admin_changes_in(events, self._live.audit_subjects):
            times.setdefault(affected, set()).add(event.time)
        return times

    def _change_items(
        self, unit: list[Change], now: AccountRecord | None, subjects: dict[int, AuditSubject]
    ) -> Iterator[PlanItem]:
        """Yield the item for one account change or admin action, unless the new ledger has it already.

        `now` is the changed account in the new ledger, or None. The unit is a single event, or an account change
        followed by its audit event.
        """
        event = unit[0]
        act = unit[-1].act
        affected = affected_by(event, subjects)
        times = self._new_change_times.get(affected, set())
        is_back = event.time in times
        if event.freeze_id:
            is_back |= affected._replace(freeze_id=event.freeze_id) in self._new_change_times
        is_from_upgrade = not event.by and now is not None and _is_in_force(event, now)
        if is_back or is_from_upgrade:
            return
        change = effect_of(event, subjects, self._old)
        name = affected.name
        ids = [name, audit_id(event.time)] if act else [name]
        kind = _kind_of_change(event, affected)
        item = PlanItem(kind, ids, self._change_step(unit, change), what=act or describe(event), affected=affected)
        if change is None:
            # Only the audit record is replayed, so the item goes by its audit id alone.
            yield PlanItem(kind, ids[-1:], item.step, what=act)
        elif self._try_match_mistake(name):
            yield item.with_verdict(PlanVerdict.OMITTED, MISTAKE)
        elif isinstance(change, SetSetting) and not change.key.startswith(PERIOD_SETTINGS):
            # Always replay the declaration of a custom unit. The ledger refuses it if the unit has other decimals now,
            # which stops the replay before amounts are misread. The item gets no `affected`, because newer_decisions.py
            # would then hold it back if the new ledger has declared the unit since.
            yield PlanItem(kind, ids, item.step, what=item.what)
        elif event.time < max(times, default=0):
            yield item.with_verdict(
                PlanVerdict.OMITTED, "It was changed again in the new ledger, and the newer change is kept"
            )
        elif isinstance(change, SetSetting):
            yield self._judge_period_change(item, change)
        elif verdict := self._absent_accounts.get(event.account_id):
            yield item.with_verdict(verdict, f"It needs the account {name}")
        elif self._mistake_filter is None or _is_revocation(change) or self._choices.try_include(ids):
            yield item
        else:
            yield item.with_verdict(PlanVerdict.LEFT, _SUSPECT)

    def _change_step(self, unit: list[Change], change: Effect | None) -> Step:
        """Return the step that replays a change at its original time, together with its audit event if it has one."""
        last = unit[-1]
        if not last.act:
            assert isinstance(change, Operate | UpdateAccount), "all other changes are audit events"
            return Step(change, last.time)
        (record,) = self._old.lookup_transfers([audit_id(last.time)])
        assert record is not None, "the event was made from it"
        assert not isinstance(change, UpdateAccount), "an account update is not an audit event"
        # The audit record's reference is the caller's name, a space, and the description of the action.
        return Step(AuditEvent(record.reference.removesuffix(f" {last.act}"), last.act, change), last.time)

    # ---- transfers

    def judge(self, then: TransferRecord, target: TransferRecord | None, *, is_in_chain: bool) -> TransferFinding:
        """Classify a lost transfer for a replay. `_unless_doubtful` raises the doubts later.

        `target` is the new ledger's transfer that `then` posts, voids or reverses. The transfer counts as LOST unless
        its hold has ended in the new ledger in a way that makes it pointless or harmful. A capture of an ended hold is
        also recorded in `_ended_holds`.
        """
        # The method `pending_status` counts an overdue hold as expired, and the field of that name does not. Both are
        # "" for a transfer that is no hold.
        if target is not None and then.flags & POST and self.pending_status(target) not in ("", "pending"):
            self._ended_holds[then.id] = target
        if target is None or not then.hold_id or target.pending_status in ("", "pending"):
            return TransferFinding(TransferFate.LOST, then)
        status = target.pending_status
        stands_alone = not (is_in_chain or then.transaction_id)
        if then.flags & VOID and stands_alone:
            return TransferFinding(
                TransferFate.NOTHING, then, why=f"Its hold is {status} in the new ledger, so it would change nothing"
            )
        if then.flags & POST and self._would_charge_twice(then, target):
            return TransferFinding(
                TransferFate.OTHERWISE, then, why=f"{CAPTURED_SINCE}, and does not allow both captures"
            )
        if status != "expired" and then.flags & VOID:
            return TransferFinding(
                TransferFate.OTHERWISE, then, why=f"Its hold was {status} in the new ledger, under another id"
            )
        return TransferFinding(TransferFate.LOST, then)

    def _would_charge_twice(self, capture: TransferRecord, hold: TransferRecord) -> bool:
        """Return whether this capture would give an ended hold a second final capture, or exceed the hold's total."""
        if not self._activity.may_have_captured(hold):
            return False
        if hold.pending_status == "posted" and not capture.flags & KEEP_REST:
            return True
        # Adjustments may have changed the hold's total. Its last row in the old ledger has the final one.
        # `hold` is the new ledger's record, and `_holds` has the current page's holds as the old ledger has them.
        row = self._holds[hold.id]
        while (continuation := self._old.lookup_transfers([next_continuation_id(row.id)])[0]) is not None:
            row = continuation
        total = row.hold_total if row.is_successor else row.amount
        return (hold.captured or 0) + capture.amount > total

    def _transfer_items(
        self, legs: list[TransferFinding], transaction: TransactionRecord | None, spent: set[str]
    ) -> Iterator[PlanItem]:
        """Yield the item for one transfer, chain or transaction, unless it is back already."""
        if legs[-1].record.debit_account == FILES_ACCOUNT:
            # `raftpay pay` reads its linked bookkeeping records one by one, so only the lost ones need resending.
            # But a chain that ends in a payment begins with that payment's claim, and must stay whole.
            lost = [leg for leg in legs if leg.fate is TransferFate.LOST]
            legs = lost or legs
        revised = legs if self._mistake_filter is None else self._mistake_filter.revise_all(legs)
        not_back = [leg for leg in revised if leg.fate is not TransferFate.AGAIN]
        if not not_back:
            return
        records = [leg.record for leg in legs]
        if all(leg.why == REPEATED_TOO_LATE for leg in not_back):
            yield from self._late_repeat_items(records, transaction)
            return
        item = self._replay_item(records, transaction)
        verdict, why = self._obstacle(legs, revised)
        if verdict is not PlanVerdict.BRING:
            yield item.with_verdict(verdict, why)
        elif spent.intersection(item.ids):
            yield item.with_verdict(PlanVerdict.LEFT, self._explain_spent_id(records))
        else:
            yield self._unless_doubtful(item, revised)

    def _late_repeat_items(
        self, records: list[TransferRecord], transaction: TransactionRecord | None
    ) -> Iterator[PlanItem]:
        """Yield an item for requests that were sent again only after another request had captured from their hold.

        For example, a lost void left its hold open, and a new request captured a part before the void was repeated.
        Both ledgers have the void, so there is nothing to replay, but that capture may have to be refunded.
        """
        ids = _item_ids(records, transaction)
        # If --include has replayed a request after such a capture, the next plan cannot tell it from a late repeat. The
        # operator has decided on it already, so leave it out, unless --skip also names it.
        if not self._choices.try_include(ids) or self._choices.try_skip(ids):
            why = f"{REPEATED_TOO_LATE}. Refund what was not owed, then add --skip"
            yield PlanItem(_REPEATS, ids, None, PlanVerdict.LEFT, why, records)

    def _replay_item(self, records: list[TransferRecord], transaction: TransactionRecord | None) -> PlanItem:
        """Return the item that would bring these transfers back, and record which of them move to today."""
        ids = _item_ids(records, transaction)
        kind = _kind_of(records, transaction)
        if moved := [record.id for record in records if self._moves_to_today(record)]:
            # All legs of a transaction have the same day.
            self._days.move_to_today(ids if transaction else moved)
            self._days.record_difference(records)
            kind = REDATED
        return PlanItem(kind, ids, self._transfers_step(records, transaction), records=records)

    def _explain_spent_id(self, records: Sequence[TransferRecord]) -> str:
        """Return the advice for lost transfers that cannot come back, because the new ledger has refused their id."""
        retry = None
        if self._activity.has_retries:
            retry = last_retry(self._new.lookup_transfers(retry_ids(records[0].id)))
        # The advice need not warn of the open loss, because this plan itself lists the lost payments.
        evidence = PaymentEvidence(retry=retry, doubt=self._first_doubt(records) or None, is_loss_open=False)
        advice = advice_for_spent_id(evidence)
        return f"The new ledger has refused its id, so it cannot come back. {advice}. Then add --skip"

    def _obstacle(self, legs: list[TransferFinding], revised: list[TransferFinding]) -> tuple[PlanVerdict, str]:
        """Return the verdict and reason if these transfers cannot be replayed even with --include, else (BRING, "").

        `revised` has the same findings as `legs`, after the mistake filter.
        """
        if any(leg.fate is TransferFate.UNDONE for leg in revised):
            return PlanVerdict.OMITTED, MISTAKE
        if legs[0].fate is TransferFate.NOTHING:
            return PlanVerdict.OMITTED, legs[0].why
        for leg, later in zip(legs, revised, strict=True):
            if leg.fate is not TransferFate.LOST:
                return PlanVerdict.LEFT, leg.why or later.why or f"The new ledger has {leg.record.id} in another form"
        for record in (leg.record for leg in legs):
            for account_id in (record.debit_account, record.credit_account):
                if verdict := self._absent_accounts.get(account_id):
                    return verdict, f"It needs the account {account_id}"
            if verdict := self._absent_transfers.get(record.target_id):
                return verdict, f"It needs the transfer {record.target_id}"
        return PlanVerdict.BRING, ""

    def _unless_doubtful(self, item: PlanItem, legs: list[TransferFinding]) -> PlanItem:
        """Leave the item to the operator if it may be a mistake or no longer owed, unless --include names it."""
        suspicion = next((leg.suspicion for leg in legs if leg.suspicion), "")
        replacement = self._first_replacement_doubt(item.records)
        doubt = replacement or self._first_doubt(item.records)
        reasons = [reason for reason in (suspicion, doubt) if reason]
        if not reasons:
            return item
        include = self._choices.include
        if suspicion or replacement:
            # Replaying this could refund a mistake or charge twice, so only an exact id in --include allows it.
            include = _named_exactly(item.ids, include)
        if self._choices.try_match(include, item.ids):
            return item
        return item.with_verdict(PlanVerdict.LEFT, ". ".join([*reasons, _INCLUDE]))

    def _first_replacement_doubt(self, records: Iterable[TransferRecord]) -> str:
        """Return why one of these captures, whose hold has ended, may have been paid in another way since, or ""."""
        for record in records:
            hold = self._ended_holds.get(record.id)
            if hold is not None and (doubt := self._replacement_doubt(hold)):
                return doubt
        return ""

    def _transfers_step(self, records: list[TransferRecord], transaction: TransactionRecord | None) -> Step:
        """Return the step that replays these transfers, as one linked chain or as the legs of `transaction`."""
        transfers = []
        for record in records:
            transfer = as_sent(record)
            if record.flags & IMPORTED:  # Only an import brings its own timestamp. The ledger assigns any other.
                transfer = replace(transfer, timestamp=record.timestamp)
            ended_hold = self._ended_holds.get(record.id)
            # The nodes themselves turn the capture of an expired hold into a plain transfer.
            if ended_hold is not None and self.pending_status(ended_hold) != "expired":
                transfer = without_hold(transfer)
            transfers.append(transfer)
        expired = [record.id for record in records if record.id in self._expired_request_ids]
        payment = transfers if transaction is None else transaction_as_sent(transaction, transfers)
        return step_of(payment, records[0].by, records[0].timestamp, self._days.calendar, expired)


def _transfers_in(events: Iterable[Change]) -> list[TransferRecord]:
    return [event.transfer for event in events if event.transfer is not None and event.kind != "hold.expired"]


def _findings_of(unit: Iterable[Change], findings: dict[str, TransferFinding]) -> list[TransferFinding]:
    return [findings[record.id] for record in _transfers_in(unit) if record.id in findings]


def _named_exactly(ids: Iterable[str], names: Collection[str]) -> list[str]:
    """Return the ids that are among the `names`. A name that ends in * is a prefix, even if an id is spelled so."""
    return [id_ for id_ in ids if id_ in names and not id_.endswith("*")]


def _chunks[T](items: Sequence[T]) -> Iterator[Sequence[T]]:
    return (items[first : first + _ASKED_MAX] for first in range(0, len(items), _ASKED_MAX))


def _look_up_by_id[T](lookup: Callable[[Sequence[str]], Sequence[T]], ids: Sequence[str]) -> dict[str, T]:
    """Call `lookup` for the ids in chunks, and return its results by id."""
    results: dict[str, T] = {}
    for part in _chunks(ids):
        results.update(zip(part, lookup(part), strict=True))
    return results


def _is_in_force(event: Change, now: AccountRecord) -> bool:
    """Return whether the account already has the freeze or limit that this event describes.

    An upgrade to command version 4 emits such events for existing freezes and limits, and those need no replay.
    """
    return now.status == "frozen" if event.kind == "account.frozen" else now.overdraft_limit == event.overdraft_limit


def _is_revocation(change: Effect) -> bool:
    return isinstance(change, Access) and not change.role


def _kind_of_change(event: Change, affected: Affected) -> str:
    if affected.kind == SubjectKind.PERIOD_LOCK:
        return CLOSINGS
    return "account changes" if event.account_id else "acts"


def _item_ids(records: Sequence[TransferRecord], transaction: TransactionRecord | None) -> list[str]:
    ids = [record.id for record in records]
    return ids if transaction is None else [transaction.id, *ids]


def _kind_of(records: Sequence[TransferRecord], transaction: TransactionRecord | None) -> str:
    if records[-1].debit_account == FILES_ACCOUNT:
        return "records of paid files"
    if transaction is not None:
        return "transactions"
    if len(records) > 1:
        return "chains"
    return next((kind for flag, kind in _KINDS.items() if records[0].flags & flag), "transfers")
