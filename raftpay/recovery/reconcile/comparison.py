"""Compares the old ledger, from before a loss, with the new ledger, and says how to pay each lost transfer only once.

Both ledgers have the same history up to the recovery. That point is found by bisection, and only what follows is read,
a page at a time, so memory does not grow with the ledger. The new ledger may be in use. Throughout this package, `then`
is a record in the old ledger, and `now` is the record with the same id in the new ledger.

Each transfer that differs gets a `TransferFinding` with a `TransferFate`. For example, if the old ledger paid `rent-7`
after the recovery point, the fate is AGAIN if its sender has since repeated it, and LOST if it is missing. It is DECIDE
if the same amount has since been paid between the same accounts under another id, because that may be the same rent.

`raftpay pay` keeps *bookkeeping records* in the ledger, as transfers from FILES_ACCOUNT. They say which payment
files were begun and finished (payment_files/register.py). A *run* here is an earlier release's record of such a file.
"""

import dataclasses
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.query.pagination import pages
from raftpay.core.ledger.slices import run_slices
from raftpay.model import (
    AUDIT_ACCOUNT,
    QUERY_LIMIT_MAX,
    AccountRecord,
    AccountsQuery,
    Page,
    TransactionRecord,
    TransferQuery,
    TransferRecord,
)
from raftpay.model.file_records import is_list_entry, is_run, is_same_run, next_id, run_name, run_record_id_of
from raftpay.model.flags import (
    ADJUST,
    CLOSING,
    IMPORTED,
    KEEP_REST,
    LINKED,
    OPENED_IMPORTED,
    PENDING,
    POST,
    VOID,
)
from raftpay.model.internal_accounts import FILES_ACCOUNT
from raftpay.model.late_captures import without_marks
from raftpay.recovery.reconcile.new_activity import NewActivity, is_retry

# `raftpay pay` marks a file as fully paid with records that have these id prefixes. Replaying such a record before the
# file's payments would hide the payments that are still missing.
_FILE_FINISHED_PREFIXES: Final = ("through:", "done:")
# Explanations for the operator, as values of `TransferFinding.why`. Code also compares them to recognise the case.
CAPTURED_SINCE: Final = "Its hold was captured by another request in the new ledger"
REPEATED_TOO_LATE: Final = "It was made again only after another request had captured part of its hold"
_ANOTHER_RUN: Final = (
    "Another run of its file may have taken its id. Check in the paying account's history whether it was paid since, "
    "and only if not, pay it under a new id"
)
_LAPSED: Final = (
    "Its hold has ended in the new ledger, but would still be open without the loss: place a new hold if it is needed"
)
# A hold that ends without being posted has one of these statuses.
_ENDED: Final = ("voided", "expired")
# The search for where the two ledgers diverge reads this many transfers at a time, and more if none is comparable.
_PROBE_TRANSFERS: Final = 16
# These flags say how an account was opened, and not what kind of account it is.
_OPENING_FLAGS: Final = LINKED | OPENED_IMPORTED


class LedgerReader(Protocol):
    """Reads the new ledger. Both a `Ledger` and the `Client` of a running cluster implement this protocol."""

    def lookup_accounts(self, ids: Sequence[str], /) -> list[AccountRecord | None]: ...

    def lookup_transfers(self, ids: Sequence[str], /) -> list[TransferRecord | None]: ...

    def lookup_transactions(self, ids: Sequence[str], /) -> list[TransactionRecord | None]: ...

    def query_transfers(self, query: TransferQuery, /) -> Page[TransferRecord]: ...


class TransferFate(StrEnum):
    """Classifies what became of a transfer after a loss, which determines what to do about it."""

    AGAIN = "made again"
    """The same transfer was made again in the new ledger."""
    OTHERWISE = "made otherwise"
    """The transfer was made again in another form, or the new ledger has it although the old ledger refused it."""
    LOST = "lost"
    """The transfer is missing, and nothing speaks against bringing it back."""
    DECIDE = "lost, to decide"
    """The transfer is missing, and must not come back before a person has decided."""
    NOTHING = "lost, nothing to do"
    """The transfer is missing, and moved no money in the end."""
    UNDONE = "undone"
    """The transfer is missing because the restore was meant to undo it."""


@dataclass(frozen=True, slots=True)
class TransferFinding:
    """Describes one transfer that differs between the old and the new ledger."""

    fate: TransferFate
    # `then` and `now` are the transfer in the old and the new ledger, or None where it is missing.
    then: TransferRecord | None
    now: TransferRecord | None = None
    # An explanation for the operator, or "" if `fate` says enough.
    why: str = ""
    # The pending transfer that is open in the new ledger only because this post or void was lost.
    hold: TransferRecord | None = None
    # Why the transfer may belong to what a restore was meant to undo, or "".
    suspicion: str = ""

    @property
    def may_be_owed(self) -> bool:
        return self.fate in (TransferFate.LOST, TransferFate.DECIDE)

    @property
    def record(self) -> TransferRecord:
        """Return the transfer from the old ledger, or from the new ledger if the old ledger does not have it."""
        record = self.then or self.now
        assert record is not None, "a finding is about a transfer"
        return record


@dataclass(frozen=True, slots=True)
class AccountFinding:
    """Describes an account that is missing from the new ledger, or whose settings or status differ there."""

    then: AccountRecord
    now: AccountRecord | None


def compare_accounts(old: Ledger, new: LedgerReader) -> Iterator[AccountFinding]:
    for accounts in pages(old.list_accounts, AccountsQuery(limit=QUERY_LIMIT_MAX)):
        # Skip the accounts that the ledger opens by itself. Their ids contain a space.
        client_accounts = [account for account in accounts if " " not in account.id]
        new_accounts = new.lookup_accounts([account.id for account in client_accounts])
        for then, now in zip(client_accounts, new_accounts, strict=True):
            if now is None or _settings(then) != _settings(now):
                yield AccountFinding(then, now)


def _settings(account: AccountRecord) -> object:
    """Return the fields in which an account must be equal in both ledgers, as a value to compare."""
    freeze = account.freeze_only, account.freeze_reason
    return identity_of(account), account.status, freeze, account.overdraft_limit, account.metadata


def identity_of(account: AccountRecord) -> object:
    """Return the fields that cannot change once the account is open."""
    return account.currency, account.code, account.reference, account.flags & ~_OPENING_FLAGS


def compare_transfers(
    old: Ledger, new: LedgerReader, *, certain_until: int, now_ns: int, trusts_ids: bool = False
) -> Iterator[TransferFinding]:
    """Yield the transfers that differ between the ledgers.

    First come the new transfers that the old ledger had refused. Then come the old transfers that are missing or were
    made again, in their original order. Nothing else may use `old` meanwhile. Its transfers after the ledger time
    `certain_until` may never have been committed. With `trusts_ids`, an equal payment under another id raises no doubt.
    """
    since = TransferQuery(time_from=last_shared_time(old, new), limit=QUERY_LIMIT_MAX)
    comparison = LedgerComparison(old, new, certain_until, now_ns, trusts_ids=trusts_ids)
    for records in pages(new.query_transfers, since):
        yield from comparison.scan_new(records)
    for records in pages(old.query_transfers, since):
        yield from comparison.compare_old(records)


def last_shared_time(old: Ledger, new: LedgerReader) -> int:
    """Return the ledger time from which to compare: that of the last transfer in both ledgers, found by bisection.

    A transfer with the same id and timestamp in both ledgers was made before the recovery, and so was everything before
    it. Imported transfers prove nothing, because their senders choose the timestamps.
    """
    low = 0
    high = old.time + 1
    while low < high:
        middle = (low + high) // 2
        then = _first_comparable(old, time_from=middle, time_to=high - 1)
        now = None if then is None else new.lookup_transfers([then.id])[0]
        if then is not None and now is not None and now.timestamp == then.timestamp:
            low = then.timestamp + 1
        else:
            high = middle
    # `low - 1` is the last shared transfer's time. The comparison includes that time, because a lost audit event may
    # have it too: an audit event takes the time of the event before it.
    return max(0, low - 1)


def _first_comparable(ledger: Ledger, *, time_from: int, time_to: int) -> TransferRecord | None:
    """Return the first transfer of this period that is neither an audit event nor imported."""
    # A small page is nearly always enough. Only if it has no such transfer is a full page read.
    for limit in (_PROBE_TRANSFERS, QUERY_LIMIT_MAX):
        for record in ledger.query_transfers(TransferQuery(time_from=time_from, time_to=time_to, limit=limit)).items:
            if _is_sent(record) and not record.flags & IMPORTED:
                return record
    return None


def ids_with_transactions(records: Iterable[TransferRecord]) -> list[str]:
    """Return the ids of these transfers and of their transactions, each once."""
    ids = []
    for record in records:
        ids.append(record.id)
        if record.transaction_id:
            ids.append(record.transaction_id)
    return list(dict.fromkeys(ids))


def _is_sent(record: TransferRecord) -> bool:
    """Return whether a client sent this transfer, as opposed to an audit event that the ledger itself recorded."""
    return record.debit_account != AUDIT_ACCOUNT


def _is_hold_step(record: TransferRecord) -> bool:
    """Return whether this row captures or voids a hold, or reserves the rest of a hold after such a request."""
    return bool(record.flags & (POST | VOID)) or record.is_successor


def is_conclusion(record: TransferRecord) -> bool:
    """Return whether this is the bookkeeping record with which `raftpay pay` marks a payment file as finished."""
    return record.id.startswith(_FILE_FINISHED_PREFIXES) and record.debit_account == FILES_ACCOUNT


class _NewRecords(NamedTuple):
    """What the new ledger has of one page of the old ledger's transfers."""

    # The transfers that are there, by the id that they have in the old ledger.
    present: dict[str, TransferRecord]
    # The transfers that the missing ones post, void or reverse, by id.
    targets: dict[str, TransferRecord]
    # The ids of the missing transfers that now belong to a transaction.
    transaction_ids: set[str]


class LedgerComparison:
    """Classifies the transfers that differ between the old and the new ledger, one page at a time.

    Pass all pages of the new ledger to `scan_new` first, and then those of the old ledger to `compare_old`. Old
    transfers after the ledger time `certain_until` may never have been committed. With `trusts_ids`, an equal payment
    under another id raises no doubt. planner.py has a subclass for `--apply`.
    """

    def __init__(self, old: Ledger, new: LedgerReader, certain_until: int, now_ns: int, *, trusts_ids: bool) -> None:
        self._old = old
        self._new = new
        self._certain_until = certain_until
        self._now_ns = now_ns
        self._activity = NewActivity(trusts_ids=trusts_ids)
        # New payments that the old ledger had refused, keyed by the id under which `raftpay pay` had retried them.
        self._retried: dict[str, TransferRecord] = {}
        # The old ledger's runs of `raftpay pay` whose number, and so whose payment ids, the new ledger has reused.
        self._replaced_run_ids = set[str]()
        # The holds that the current page refers to, as the old ledger has them.
        self._holds: dict[str, TransferRecord] = {}
        # True if the previous old transfer was linked to the next.
        self._is_linked = False

    def scan_new(self, records: Sequence[TransferRecord]) -> Iterator[TransferFinding]:
        """Record facts about a page of the new ledger's transfers, and yield those that the old ledger had refused.

        All transfers since the recovery must pass through this method before `compare_old` is called.
        """
        self._record_hold_steps([record for record in records if _is_hold_step(record)])
        sent = [record for record in records if _is_sent(record) and not record.is_successor]
        only_in_new = []
        for now, then in zip(sent, self._old.lookup_transfers([record.id for record in sent]), strict=True):
            self._record_new(now, then)
            if then is None:
                only_in_new.append(now)
        # Look up transaction ids too, because a refused transaction uses up its own id and not the ids of its legs.
        refused = run_slices(self._old.queries.failed_among(ids_with_transactions(only_in_new)))
        for now in only_in_new:
            if now.id not in refused and now.transaction_id not in refused:
                continue
            if (retry_id := self._lost_retry_of(now.id)) is not None:
                self._retried[retry_id] = now
            else:
                why = "The ledger refused it before: it may have been paid in another way since"
                yield TransferFinding(TransferFate.OTHERWISE, None, now, why)

    def _lost_retry_of(self, refused_id: str) -> str | None:
        """Return the id under which `raftpay pay --retry-refused` made this payment in the old ledger only, if it did.

        A retry has the first of the following ids that the old ledger did not refuse.
        """
        retry_id = next_id(refused_id)
        while run_slices(self._old.queries.failed_among([retry_id])):
            retry_id = next_id(retry_id)
        # A lookup returns [None] if the ledger has no transfer with that id.
        was_retried = self._old.lookup_transfers([retry_id]) != [None]
        if was_retried and self._new.lookup_transfers([retry_id]) == [None]:
            return retry_id
        return None

    def _record_hold_steps(self, rows: Sequence[TransferRecord]) -> None:
        """Record which holds of the old ledger were captured or ended by these transfers of the new ledger."""
        holds = self._old.lookup_transfers([row.hold_id for row in rows])
        rows = [row for row, hold in zip(rows, holds, strict=True) if hold is not None]
        for now, then in zip(rows, self._old.lookup_transfers([row.id for row in rows]), strict=True):
            is_known = then is not None and _is_same(_by_hold_id(then), now)
            self._activity.record_hold_step(now, is_new_capture=bool(now.flags & POST) and not is_known)

    def _is_repeated_too_late(self, now: TransferRecord) -> bool:
        """Return whether this resent void or final capture came too late to stop another capture of its hold.

        For example, the old ledger voided a hold. After the loss it was open again, and a new request captured a part
        of it before the void was resent. Both ledgers then have the void, but only the new one has that capture.
        """
        if not now.flags & (POST | VOID) or now.flags & (ADJUST | KEEP_REST):
            return False
        if now.hold_id in self._activity.captured_holds:
            return True
        if now.hold_id in self._activity.ended_holds:
            return False  # `scan_new` saw the hold end, so it has seen all of its captures, and none was new.
        # The new ledger is in use, and `now` came after the scan. A capture may have too, so compare the totals.
        (hold,) = self._new.lookup_transfers([now.hold_id])
        if hold is None:
            return False
        captured_now = hold.captured or 0
        captured_then = self._holds[hold.id].captured or 0
        return captured_now > captured_then

    def _record_new(self, now: TransferRecord, then: TransferRecord | None) -> None:
        """Record a transfer of the new ledger. This is a method so that the planner can extend it."""
        self._activity.record_transfer(now, then)

    def compare_old(self, records: Sequence[TransferRecord]) -> Iterator[TransferFinding]:
        """Yield a finding for each transfer in this page of the old ledger that is missing or was made again.

        Rows that the ledger itself added for the rest of a changed hold are skipped, because no client sent them.
        """
        records = [without_marks(record) for record in records]
        self._load_holds(records)
        sent = [self._as_requested(record) for record in records if not record.is_successor]
        new = self._look_up_page(sent)
        self._replaced_run_ids |= self._replaced_runs(sent)
        for then in sent:
            # LINKED ties a transfer to the next one. So a chain's last transfer is known only by its predecessor.
            follows_link = self._is_linked
            # `raftpay pay` links its bookkeeping records only to begin a run atomically. They are no chain of payments.
            self._is_linked = bool(then.flags & LINKED) and then.debit_account != FILES_ACCOUNT
            is_in_chain = (follows_link or self._is_linked) and not then.transaction_id
            now = new.present.get(then.id) or self._retried.get(then.id)
            if now is None or not _is_shared(then, now):
                yield self._classify(then, now, new, is_in_chain=is_in_chain)

    def _load_holds(self, records: Sequence[TransferRecord]) -> None:
        """Look the holds up by id, as only a lookup shows how a hold ended after adjustments or partial captures."""
        ids = [record.hold_id for record in records if record.flags & (PENDING | POST | VOID)]
        self._holds = {hold.id: hold for hold in self._old.lookup_transfers(ids) if hold}

    def _as_requested(self, record: TransferRecord) -> TransferRecord:
        """Return a row as its sender knows it: a hold in its final state, and a capture or void with its hold's id."""
        return self._holds.get(record.id) or _by_hold_id(record)

    def _look_up_page(self, records: Sequence[TransferRecord]) -> _NewRecords:
        """Ask the new ledger about one page of the old ledger's transfers."""
        present = self._lookup_new(record.id for record in records)
        missing = [record for record in records if record.id not in present]
        present |= self._find_retries(missing)
        targets = self._lookup_new(record.target_id for record in missing if record.target_id)
        return _NewRecords(present, targets, self._transactions_among([record.id for record in missing]))

    def _classify(
        self, then: TransferRecord, now: TransferRecord | None, new: _NewRecords, *, is_in_chain: bool
    ) -> TransferFinding:
        """Say what became of a transfer that the old ledger made after the point of recovery."""
        # If the number of this `raftpay pay` run was reused, the operator must decide. A retry's id does not name its
        # run, so it may belong to a run whose number was reused.
        if self._replaced_run_ids and (run_record_id_of(then.id) in self._replaced_run_ids or is_retry(then)):
            return TransferFinding(TransferFate.DECIDE, then, now, _ANOTHER_RUN)
        if then.id in self._replaced_run_ids:
            why = f"It was the run {run_name(then)} of `raftpay pay`, and another has its number now"
            return TransferFinding(TransferFate.OTHERWISE, then, now, why)
        if then.id in new.transaction_ids:
            return TransferFinding(TransferFate.OTHERWISE, then, why="A transaction has its id now")
        if now is None:
            target = new.targets.get(then.target_id)
            conflict = None if target is None else self._conflict(then, target)
            return conflict or self.judge(then, target, is_in_chain=is_in_chain)
        # A list entry is a bookkeeping record that only lists a run. Another run may take its id, which does no harm.
        if not (_is_same(then, now) or is_list_entry(then)):
            return TransferFinding(TransferFate.OTHERWISE, then, now)
        if self._is_repeated_too_late(now):
            return TransferFinding(TransferFate.OTHERWISE, then, now, REPEATED_TOO_LATE)
        return TransferFinding(TransferFate.AGAIN, then, now)

    def _replaced_runs(self, records: Sequence[TransferRecord]) -> set[str]:
        """Return the runs of `raftpay pay` in `records` whose run number the new ledger has given to another run."""
        run_ids = list(dict.fromkeys(run_record_id_of(record.id) for record in records))
        candidates = [*records, *filter(None, self._old.lookup_transfers(run_ids))]
        old_runs = [record for record in candidates if is_run(record)]
        new_runs = self._lookup_new(run.id for run in old_runs)
        in_both = [run for run in old_runs if run.id in new_runs]
        return {run.id for run in in_both if not is_same_run(run, new_runs[run.id])}

    def _find_retries(self, missing: Sequence[TransferRecord]) -> dict[str, TransferRecord]:
        """Return what `raftpay pay --retry-refused` has made in place of these payments, by their ids."""
        if not self._activity.has_retries:
            return {}
        original_ids = {next_id(record.id): record.id for record in missing}
        return {original_ids[retry_id]: retry for retry_id, retry in self._lookup_new(original_ids).items()}

    def _transactions_among(self, ids: Sequence[str]) -> set[str]:
        if not ids or not self._activity.has_transactions:
            return set()
        return {transaction.id for transaction in self._new.lookup_transactions(ids) if transaction is not None}

    def _lookup_new(self, ids: Iterable[str]) -> dict[str, TransferRecord]:
        unique_ids = list(dict.fromkeys(ids))
        records = self._new.lookup_transfers(unique_ids) if unique_ids else []
        return {id_: record for id_, record in zip(unique_ids, records, strict=True) if record is not None}

    def _conflict(self, then: TransferRecord, hold: TransferRecord) -> TransferFinding | None:
        """Return a finding if the hold has ended in the new ledger in a way that contradicts this lost request."""
        status = self.pending_status(hold)
        if not then.hold_id or status in ("", "pending"):
            return None
        if then.flags & VOID and self._activity.may_have_captured(hold):
            verb = "adjusted" if then.flags & ADJUST else "voided"
            why = f"It {verb} the hold {hold.id}, which was captured in the new ledger: refund what was not owed"
            return TransferFinding(TransferFate.OTHERWISE, then, why=why)
        if then.flags & POST and hold.flags & CLOSING and status != "posted":
            return TransferFinding(
                TransferFate.OTHERWISE,
                then,
                why="It permanently closed an account that is open again now: close it again",
            )
        # A lost adjustment matters if the hold is still open in the old ledger, but has ended in the new one.
        has_run_out = status == "posted" or (status == "expired" and then.timeout_s)
        is_missed = then.flags & ADJUST and has_run_out and self.pending_status(self._holds[hold.id]) == "pending"
        return TransferFinding(TransferFate.OTHERWISE, then, why=_LAPSED) if is_missed else None

    def _is_released(self, id_: str) -> bool:
        """Return whether the hold ended in the old ledger without moving any money."""
        return self.pending_status(self._holds[id_]) in _ENDED and not self._holds[id_].captured

    def judge(self, then: TransferRecord, target: TransferRecord | None, *, is_in_chain: bool) -> TransferFinding:
        """Classify a lost transfer. `target` is the new ledger's transfer that it posts, voids or reverses."""
        flags = then.flags
        target_status = "" if target is None else self.pending_status(target)
        if is_conclusion(then):
            return TransferFinding(TransferFate.NOTHING, then, why="`raftpay pay` records it again by itself")
        if flags & PENDING and self._is_released(then.id):
            return TransferFinding(TransferFate.NOTHING, then, why="It held the amount and released it again")
        if flags & VOID:
            is_hold_gone = self._is_released(then.target_id) if target is None else target_status != "pending"
            if is_hold_gone:
                return TransferFinding(TransferFate.NOTHING, then, why="The hold that it voided does not exist now")
        is_posted_now = flags & POST and target_status == "posted"
        if is_posted_now and target and self._activity.may_have_captured(target):
            return TransferFinding(TransferFate.OTHERWISE, then, why="The hold was posted again, under another id")
        why = self._first_doubt([then])
        if target is not None and flags & POST and target_status != "pending":
            why = self._replacement_doubt(target) or why
        hold = target if target_status == "pending" else None
        return TransferFinding(TransferFate.DECIDE if why else TransferFate.LOST, then, why=why, hold=hold)

    def pending_status(self, hold: TransferRecord) -> str:
        """Return the hold's status, counting an overdue hold as expired, as it will be once the ledger is opened.

        The status is "" if the transfer is no hold.
        """
        expires_at = hold.expires_at or 0
        is_overdue = hold.pending_status == "pending" and 0 < expires_at <= self._now_ns
        return "expired" if is_overdue else hold.pending_status

    def doubt(self, then: TransferRecord) -> str:
        """Return why a lost transfer may no longer be owed, or "" if there is no such doubt."""
        if then.timestamp > self._certain_until:
            return "It may never have been committed, and its sender may have paid in another way"
        if then.target_id in self._activity.captured_holds:
            return f"{CAPTURED_SINCE}: check what its payer owes"
        if self._activity.has_changed_hold_of(then):
            return "Its hold was adjusted or partly captured again in the new ledger, perhaps to replace this request"
        if self._activity.has_twin_of(then):
            return (
                "The same amount was paid between the same accounts since, under another id, perhaps as a replacement"
            )
        return ""

    def _first_doubt(self, records: Iterable[TransferRecord]) -> str:
        """Return why one of these lost transfers may no longer be owed, or ""."""
        for record in records:
            if _is_sent(record) and self._can_be_doubtful(record) and (doubt := self.doubt(record)):
                return doubt
        return ""

    def _replacement_doubt(self, hold: TransferRecord) -> str:
        """For a lost capture of this ended hold, return why it may have been paid in another way since, or ""."""
        if self._activity.may_have_captured(hold):
            return f"{CAPTURED_SINCE}, perhaps as a replacement"
        if self._activity.has_used_accounts_of(hold):
            return (
                "Its hold has ended, and the same accounts have a new payment or hold, which may replace this capture"
            )
        if self._activity.has_just_ended(hold):
            return "Its hold ended while this plan was made, so it may have just been paid in another way"
        return ""

    def _can_be_doubtful(self, record: TransferRecord) -> bool:
        """Return whether this lost transfer must be checked with `doubt` before it is replayed.

        Bookkeeping records of `raftpay pay` need no check. A void needs one only if its hold has been captured since.
        """
        # An adjustment of a hold is stored with the flag VOID too.
        is_void = record.flags & (VOID | ADJUST) == VOID
        if is_void:
            return record.target_id in self._activity.captured_holds
        return record.debit_account != FILES_ACCOUNT


def revise_transaction(legs: Sequence[TransferFinding]) -> list[TransferFinding]:
    """Revise the findings for one transaction's legs, so that all legs come back or none does."""
    if len({leg.fate for leg in legs}) == 1:
        return list(legs)
    return [dataclasses.replace(leg, fate=TransferFate.DECIDE) if leg.may_be_owed else leg for leg in legs]


def _is_shared(then: TransferRecord, now: TransferRecord) -> bool:
    """Return whether the old and the new ledger's records are one transfer, made before the recovery.

    Equal timestamps prove that, except for an imported transfer, whose sender chooses the timestamp.
    """
    return now.timestamp == then.timestamp and (not then.flags & IMPORTED or _is_same(then, now))


def _is_same(then: TransferRecord, now: TransferRecord) -> bool:
    """Return whether both records result from the same request.

    Two differences that `--apply` can cause are ignored: a missing link to the hold, and a value date on only one side.
    """
    then, now = without_marks(then), without_marks(now)
    # If the hold had ended, `--apply` has made this capture or void as a plain transfer. Convert `then` in the same
    # way.
    if then.flags & (POST | VOID) and not now.target_id:
        flags = then.flags & ~(POST | VOID | KEEP_REST | ADJUST)
        amount = 0 if then.flags & VOID else then.amount
        then = replace(then, flags=flags, target_id="", amount=amount, timeout_s=0, hold_total=0)
    if then.value_date and now.value_date and then.value_date != now.value_date:
        return False
    return _content(then) == _content(_by_hold_id(now))


def _by_hold_id(record: TransferRecord) -> TransferRecord:
    """Return the transfer with the hold id that its sender used, in place of the ledger's internal id for the hold.

    After a partial capture or an adjustment, the hold `h` continues in rows with the ids `h 1`, `h 2` and so on.
    """
    return replace(record, target_id=record.hold_id) if " " in record.target_id else record


def _content(record: TransferRecord) -> TransferRecord:
    """Return a copy of the record with only the fields that its sender chose, apart from the id, for comparison."""
    # The only flag of a bookkeeping record is LINKED, which says how it was written, and not what it records.
    flags = 0 if record.debit_account == FILES_ACCOUNT else record.flags
    amount = 0 if flags & VOID else record.amount
    return replace(record, id="", amount=amount, flags=flags, timestamp=0, pending_status="", by="", value_date=None)
