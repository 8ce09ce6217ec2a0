"""Compares the books of before a loss with those of now: what is missing, what was made again, and what a person can do
about it so that nobody is paid twice.

Both books have the same history up to the moment of the recovery. That moment is found by bisection, so only what came
after it is read, a page at a time: memory does not grow with the ledger. The books of now may be in use.
"""

import dataclasses
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from mmap import mmap
from typing import Final, Protocol

from msgspec.structs import replace

from raftpay.errors import Rejected
from raftpay.ledger import (
    AUDIT_ACCOUNT,
    QUERY_LIMIT_MAX,
    TIME_MAX,
    AccountFlag,
    AccountRecord,
    AccountsQuery,
    Ledger,
    Page,
    Transaction,
    TransactionRecord,
    Transfer,
    TransferFlag,
    TransferQuery,
    TransferRecord,
)
from raftpay.ledger.query.pagination import pages
from raftpay.ledger.row import ADJUST, KEEP_REST, PENDING, POST, REVERSAL, VOID
from raftpay.ledger.rules.permissions import prefix_of
from raftpay.ledger.slices import run_slices
from raftpay.ledger.system_rows import hold_id
from raftpay.payments.csv_export import fits_in_line
from raftpay.payments.ids import RETRY_PREFIX, next_id
from raftpay.payments.register import FILES, is_run, is_same_run, run_name, run_record

# Records that `raftpay pay` writes once every payment of a file is there. Restored too early, they would hide those
# that are still missing.
_CONCLUSIONS: Final = ("through:", "done:")
_ENDED_SINCE: Final = "The hold that it posted has ended: --apply can bring it back as a plain transfer"
CAPTURED_SINCE: Final = "Its hold was captured by another request in the new ledger"
REPEATED_TOO_LATE: Final = "It was made again only after another request had captured part of its hold"
_RETRIED_BY_PAY: Final = (
    "`raftpay pay --retry-refused` had made it: run that again with the same file, and it is paid once"
)
_ANOTHER_RUN: Final = (
    "Another run of its file may have its id now: run `raftpay pay` with the file again, with its original --run"
)
_LAPSED: Final = "Its hold has ended in the new ledger, but would be open still: place a new one if it is needed"
_IN_A_CHAIN: Final = "It is part of a linked chain, which only its sender can send again as a whole"
_MAKER_ONLY: Final = "It is a hold that only its maker may end, so only its maker can send it again"
_OF_A_LIMITED_MAKER: Final = "It is the hold of a limited token, which could not end it if somebody else sent it again"
# The objections whose transfers must not be sent again as they were. The ledger would refuse the first, and spend its
# id. The second would be paid twice if the refusal is lost as well: the first id of its line is unused then. The third
# would pass for paid. The fourth would take effect without the rest of its chain. The rest would get another maker.
UNSAFE_TO_RESEND: Final = (_ENDED_SINCE, _RETRIED_BY_PAY, _ANOTHER_RUN, _IN_A_CHAIN, _MAKER_ONLY, _OF_A_LIMITED_MAKER)
# What becomes of a reservation that is not posted.
_ENDED: Final = ("voided", "expired")
_PLACE_BITS: Final = 30
# Rows among which a step of the bisection usually finds one that somebody sent.
_PROBED: Final = 16
_CLOSING: Final = int(TransferFlag.CLOSING_DEBIT | TransferFlag.CLOSING_CREDIT)
_LINKED: Final = int(TransferFlag.LINKED)
_IMPORTED: Final = int(TransferFlag.IMPORTED)
_HOW_OPENED: Final = int(AccountFlag.LINKED | AccountFlag.IMPORTED)


class LedgerReader(Protocol):
    """The books of now: a Ledger, or the Client of a running cluster."""

    def lookup_accounts(self, ids: Sequence[str], /) -> list[AccountRecord | None]: ...

    def lookup_transfers(self, ids: Sequence[str], /) -> list[TransferRecord | None]: ...

    def lookup_transactions(self, ids: Sequence[str], /) -> list[TransactionRecord | None]: ...

    def query_transfers(self, query: TransferQuery, /) -> Page[TransferRecord]: ...


class TransferFate(StrEnum):
    """What became of a transfer, and what to do about it."""

    AGAIN = "made again"
    """The same transfer was made again."""
    OTHERWISE = "made otherwise"
    """It was made again in another form, or it is in the books now although the ledger refused it before."""
    LOST = "lost"
    """It is missing, and a file of payments can bring it back."""
    DECIDE = "lost, to decide"
    """It is missing, and a file cannot bring it back, or must not before a person has decided."""
    NOTHING = "lost, nothing to do"
    """It is missing, and moved no money in the end."""
    UNDONE = "undone"
    """It is missing because the restore was meant to undo it."""


@dataclass(frozen=True, slots=True)
class TransferFinding:
    """then, now: the transfer in both books, None where it is missing. why: a sentence, "" if the fate says it all.

    hold: the pending transfer that is open now only because this post or void is missing.
    is_withheld: no command may bring it back (mistakes.py).
    """

    fate: TransferFate
    then: TransferRecord | None
    now: TransferRecord | None = None
    why: str = ""
    hold: TransferRecord | None = None
    is_withheld: bool = False

    @property
    def record(self) -> TransferRecord:
        """As it was before, if it was there."""
        found = self.then or self.now
        assert found is not None, "a finding is about a transfer"
        return found


@dataclass(frozen=True, slots=True)
class AccountFinding:
    """An account that is missing now, or has another identity, status, overdraft limit or metadata."""

    then: AccountRecord
    now: AccountRecord | None


def compare_accounts(old: Ledger, new: LedgerReader) -> Iterator[AccountFinding]:
    for accounts in pages(old.list_accounts, AccountsQuery(limit=QUERY_LIMIT_MAX)):
        # Those that the ledger opens by itself have a space in their ids.
        asked = [account for account in accounts if " " not in account.id]
        for then, now in zip(asked, new.lookup_accounts([account.id for account in asked]), strict=True):
            if now is None or _settings(then) != _settings(now):
                yield AccountFinding(then, now)


def _settings(account: AccountRecord) -> object:
    return identity_of(account), account.status, account.overdraft_limit, account.metadata


def identity_of(account: AccountRecord) -> object:
    """Return the fields that cannot change once the account is open."""
    return account.currency, account.code, account.reference, account.flags & ~_HOW_OPENED


def compare_transfers(old: Ledger, new: LedgerReader, *, certain_until: int, now_ns: int) -> Iterator[TransferFinding]:
    """First the transfers of now that the ledger refused before; then, in their order, those of before that are missing
    or were made again.

    old: nothing else uses it. certain_until: ledger time; later transfers in it may never have been committed.
    """
    # What the ledger records of an operator's act has the time of the event before it.
    since = TransferQuery(time_from=max(0, shared_until(old, new) - 1), limit=QUERY_LIMIT_MAX)
    comparison = LedgerComparison(old, new, certain_until, now_ns)
    for records in pages(new.query_transfers, since):
        yield from comparison.scan_new(records)
    for records in pages(old.query_transfers, since):
        yield from comparison.compare_old(records)


def shared_until(old: Ledger, new: LedgerReader) -> int:
    """A time before which both have the same transfers.

    No two transfers have the same time, unless they were imported with it. So if a transfer has the same time in both,
    it was made before the recovery, and so was everything before it.
    """
    low, high = 0, old.time + 1
    while low < high:
        middle = (low + high) // 2
        asked = (TransferQuery(time_from=middle, time_to=high - 1, limit=limit) for limit in (_PROBED, QUERY_LIMIT_MAX))
        records = (one for query in asked for one in old.query_transfers(query).items)
        known = next((one for one in records if not one.flags & _IMPORTED and _is_sent(one)), None)
        found = None if known is None else new.lookup_transfers([known.id])[0]
        if known is not None and found is not None and found.timestamp == known.timestamp:
            low = known.timestamp + 1
        else:
            high = middle
    return low


def _is_sent(record: TransferRecord) -> bool:
    """Whether somebody sent it. The ledger itself records acts, under ids that nobody may use."""
    return record.debit_account != AUDIT_ACCOUNT


def is_conclusion(record: TransferRecord) -> bool:
    return record.id.startswith(_CONCLUSIONS) and record.debit_account == FILES


def _is_retry(record: TransferRecord) -> bool:
    return record.id.startswith(RETRY_PREFIX) and record.debit_account != FILES


class LedgerComparison:
    """Judges transfers, a page at a time. _payments_since: those that the old books do not have.

    _retried: payments of now, by the ids with which `--retry-refused` had made them before.
    _replaced: the records of runs of `raftpay pay` whose number, and so the ids of their payments, others have now.
    _is_linked: whether the last old transfer was linked to the next. The last one of a chain has no flag.
    _holds: those of the current page, as they are in the old books.
    _changed: by each hold that was adjusted or partly posted since, the old time of that; TIME_MAX if it has none.
    _has_retries, _has_transactions: whether any were made since. If not, nobody need ask for them.
    """

    def __init__(self, old: Ledger, new: LedgerReader, certain_until: int, now_ns: int) -> None:
        self._old, self._new = old, new
        self._certain_until, self._now_ns = certain_until, now_ns
        self._payments_since = _PaymentFilter(lambda one: (one.debit_account, one.credit_account, one.amount))
        # The pairs of accounts that have a payment or a hold, in either direction, which the old ledger does not have.
        self._pairs_since = _PaymentFilter(lambda one: tuple(sorted((one.debit_account, one.credit_account))))
        self._retried: dict[str, TransferRecord] = {}
        self._replaced = set[str]()
        self._holds: dict[str, TransferRecord] = {}
        self._changed: dict[str, int] = {}
        # The holds of the old ledger that have a capture in the new one which the old one does not have.
        self._captured_since = set[str]()
        # The holds of the old ledger whose last post or void `scan_new` has read.
        self._seen_ending = set[str]()
        self._is_linked = self._has_retries = self._has_transactions = False

    def scan_new(self, records: Sequence[TransferRecord]) -> Iterator[TransferFinding]:
        """Must be given all transfers of the new books since they parted, before `compare_old` is called."""
        self._note_holds([record for record in records if record.flags & (POST | VOID) or record.is_successor])
        records = [record for record in records if _is_sent(record) and not record.is_successor]
        known = self._old.lookup_transfers([record.id for record in records])
        unknown = [now for now, then in zip(records, known, strict=True) if then is None]
        for now, then in zip(records, known, strict=True):
            self._note(now, then)
        # A refused transaction spends its own id, and not those of its legs.
        ids = [*{id_: None for now in unknown for id_ in (now.id, now.transaction_id) if id_}]
        refused = run_slices(self._old.queries.failed_among(ids))
        for now in unknown:
            if now.id not in refused and now.transaction_id not in refused:
                continue
            retry = next_id(now.id)
            while self._were_refused([retry]) == [True]:
                retry = next_id(retry)
            if self._old.lookup_transfers([retry]) != [None] and self._new.lookup_transfers([retry]) == [None]:
                self._retried[retry] = now
            else:
                why = "The ledger refused it before: it may have been paid in another way since"
                yield TransferFinding(TransferFate.OTHERWISE, None, now, why)

    def _note_holds(self, rows: Sequence[TransferRecord]) -> None:
        """Remember what these rows of the new ledger did to holds that the old ledger knows."""
        holds = self._old.lookup_transfers([row.hold_id for row in rows])
        rows = [row for row, hold in zip(rows, holds, strict=True) if hold is not None]
        for now, then in zip(rows, self._old.lookup_transfers([row.id for row in rows]), strict=True):
            if now.is_successor:
                self._seen_ending.discard(now.hold_id)
            else:
                self._seen_ending.add(now.hold_id)
            if now.flags & POST and (then is None or not _is_same(_by_hold_id(then), now)):
                self._captured_since.add(now.hold_id)

    def _may_be_captured_since(self, hold: TransferRecord) -> bool:
        """Whether this hold of the new ledger may have a capture that the old ledger does not have."""
        return hold.id in self._captured_since or (self._has_just_ended(hold) and hold.captured != 0)

    def _has_just_ended(self, hold: TransferRecord) -> bool:
        """The new ledger is in use, so a hold can have ended after `scan_new` read its rows."""
        return hold.pending_status in ("posted", "voided") and hold.id not in self._seen_ending

    def _is_repeated_too_late(self, now: TransferRecord) -> bool:
        """Whether this repeat of a void or a final capture follows a capture that the original would have prevented."""
        if not now.flags & (POST | VOID) or now.flags & (ADJUST | KEEP_REST):
            return False
        if now.hold_id in self._captured_since:
            return True
        hold = None if now.hold_id in self._seen_ending else self._new.lookup_transfers([now.hold_id])[0]
        return hold is not None and (hold.captured or 0) > (self._holds[hold.id].captured or 0)

    def _note(self, now: TransferRecord, then: TransferRecord | None) -> None:
        self._has_retries |= _is_retry(now)
        self._has_transactions |= bool(now.transaction_id)
        if then is None and not now.flags & ADJUST:
            self._payments_since.add(now)
        if not now.flags & VOID and (then is None or then.amount != now.amount):
            self._pairs_since.add(now)
        if now.flags & (ADJUST | KEEP_REST):
            self._changed[now.hold_id] = max(self._changed.get(now.hold_id, 0), then.timestamp if then else TIME_MAX)

    def _were_refused(self, ids: Sequence[str]) -> list[bool]:
        """Whether the old books had refused them."""
        refused = run_slices(self._old.queries.failed_among(ids))
        return [id_ in refused for id_ in ids]

    def compare_old(self, records: Sequence[TransferRecord]) -> Iterator[TransferFinding]:
        """A finding is about a request: it names the whole hold, and successors have none."""
        # Only a lookup says how the whole hold has ended.
        ids = [record.hold_id for record in records if record.flags & (PENDING | POST | VOID)]
        self._holds = {hold.id: hold for hold in self._old.lookup_transfers(ids) if hold}
        records = [self._holds.get(one.id) or _by_hold_id(one) for one in records if not one.is_successor]
        found = self._find(record.id for record in records)
        missing = [record for record in records if record.id not in found]
        # `raftpay pay --retry-refused` pays a line under this id once the first one was refused.
        retried = self._find(next_id(record.id) for record in missing if self._has_retries)
        targets = self._find(record.target_id for record in missing if record.target_id)
        taken = self._transactions_among([record.id for record in missing if self._has_transactions])
        self._replaced |= self._replaced_runs(records)
        for then in records:
            follows_link, self._is_linked = self._is_linked, bool(then.flags & _LINKED) and then.debit_account != FILES
            now = found.get(then.id) or (retried and retried.get(next_id(then.id))) or self._retried.get(then.id)
            if now is not None and _is_shared(then, now):
                continue
            # The id of a retry does not tell its run.
            if self._replaced and (run_record(then.id) in self._replaced or _is_retry(then)):
                yield TransferFinding(TransferFate.DECIDE, then, now, _ANOTHER_RUN)
            elif then.id in self._replaced:
                why = f"It was the run {run_name(then)} of `raftpay pay`, and another has its number now"
                yield TransferFinding(TransferFate.OTHERWISE, then, now, why)
            elif then.id in taken:
                yield TransferFinding(TransferFate.OTHERWISE, then, why="A transaction has its id now")
            elif now is None:
                is_in_chain = (follows_link or self._is_linked) and not then.transaction_id
                target = targets.get(then.target_id)
                yield (target and self._conflict(then, target)) or self.judge(then, target, is_in_chain=is_in_chain)
            elif not _is_same(then, now):
                yield TransferFinding(TransferFate.OTHERWISE, then, now)
            elif self._is_repeated_too_late(now):
                yield TransferFinding(TransferFate.OTHERWISE, then, now, REPEATED_TOO_LATE)
            else:
                yield TransferFinding(TransferFate.AGAIN, then, now)

    def _replaced_runs(self, records: Sequence[TransferRecord]) -> set[str]:
        """Those of these records, and of the runs that made these payments."""
        asked = list(dict.fromkeys(run_record(record.id) for record in records))
        begun = [one for one in (*records, *self._old.lookup_transfers(asked)) if one is not None and is_run(one)]
        found = self._find(one.id for one in begun)
        return {then.id for then in begun if then.id in found and not is_same_run(then, found[then.id])}

    def _transactions_among(self, ids: Sequence[str]) -> set[str]:
        try:
            return {found.id for found in (self._new.lookup_transactions(ids) if ids else []) if found is not None}
        except Rejected as error:
            # Nodes of an older release have none.
            if error.code != "unsupported":
                raise
            return set()

    def _find(self, ids: Iterable[str]) -> dict[str, TransferRecord]:
        asked = list(dict.fromkeys(ids))
        found = self._new.lookup_transfers(asked) if asked else []
        return {id_: record for id_, record in zip(asked, found, strict=True) if record is not None}

    def _conflict(self, then: TransferRecord, hold: TransferRecord) -> TransferFinding | None:
        """Return a finding if the hold has ended in the new ledger in a way that contradicts this lost request."""
        status = self.pending_status(hold)
        if not then.hold_id or status in ("", "pending"):
            return None
        if then.flags & VOID and self._may_be_captured_since(hold):
            did = "adjusted" if then.flags & ADJUST else "voided"
            why = f"It {did} the hold {hold.id}, which was captured in the new ledger: refund what was not owed"
            return TransferFinding(TransferFate.OTHERWISE, then, why=why)
        if then.flags & POST and hold.flags & _CLOSING and status != "posted":
            return TransferFinding(
                TransferFate.OTHERWISE, then, why="It closed an account for good, which is open now: close it again"
            )
        has_run_out = status == "posted" or (status == "expired" and then.timeout_s)
        is_missed = then.flags & ADJUST and has_run_out and self.pending_status(self._holds[hold.id]) == "pending"
        return TransferFinding(TransferFate.OTHERWISE, then, why=_LAPSED) if is_missed else None

    def _is_released(self, id_: str) -> bool:
        """Whether the hold ended in the old books without moving money."""
        return self.pending_status(self._holds[id_]) in _ENDED and not self._holds[id_].captured

    def judge(self, then: TransferRecord, target: TransferRecord | None, *, is_in_chain: bool) -> TransferFinding:
        """What to do about a missing transfer. target: what it posts, voids or reverses, as it is now."""
        flags, target_status = then.flags, "" if target is None else self.pending_status(target)
        if is_conclusion(then):
            return TransferFinding(TransferFate.NOTHING, then, why="`raftpay pay` records it again by itself")
        if flags & PENDING and self._is_released(then.id):
            return TransferFinding(TransferFate.NOTHING, then, why="It held the amount and released it again")
        if flags & VOID and (target_status != "pending" if target else self._is_released(then.target_id)):
            return TransferFinding(TransferFate.NOTHING, then, why="The hold that it voided does not exist now")
        if flags & POST and target and target_status == "posted" and self._may_be_captured_since(target):
            return TransferFinding(TransferFate.OTHERWISE, then, why="The hold was posted again, under another id")
        why = _IN_A_CHAIN if is_in_chain else self._objection(then, target_status, target_is_there=target is not None)
        hold = target if target_status == "pending" else None
        return TransferFinding(TransferFate.DECIDE if why else TransferFate.LOST, then, why=why, hold=hold)

    def pending_status(self, hold: TransferRecord) -> str:
        """As soon as the books are open: what is due expires then, before anybody can post it."""
        # Nodes of an older release tell no expires_at.
        is_due = 0 < (hold.expires_at or (hold.timeout_s and hold.timestamp + hold.timeout_s * 10**9)) <= self._now_ns
        return "expired" if is_due and hold.pending_status == "pending" else hold.pending_status

    def doubt(self, then: TransferRecord) -> str:
        """Why the missing transfer may not be owed any more, or ""."""
        if then.timestamp > self._certain_until:
            return "It may never have been committed, and its sender may have paid in another way"
        if then.target_id in self._captured_since:
            return f"{CAPTURED_SINCE}: check what its payer owes"
        changed_at = self._changed.get(then.target_id, 0)
        if changed_at == TIME_MAX or (then.flags & ADJUST and changed_at > then.timestamp):
            return "Its hold was adjusted or partly captured again in the new ledger: perhaps instead of it"
        if not then.flags & ADJUST and then in self._payments_since:
            return "The same amount was paid between the same accounts since, under another id: perhaps instead of it"
        return ""

    def _replacement(self, hold: TransferRecord) -> str:
        """Say what may have replaced a lost capture of this hold, which has ended in the new ledger, or return ""."""
        if self._may_be_captured_since(hold):
            return f"{CAPTURED_SINCE}: perhaps instead of it"
        if hold in self._pairs_since:
            return "Its hold has ended, and the same accounts have a new payment or hold: perhaps instead of it"
        if self._has_just_ended(hold):
            return "Its hold ended while this plan was made, so it may have just been paid in another way"
        return ""

    def _can_be_doubtful(self, record: TransferRecord) -> bool:
        """A void is harmless, unless bringing it back would hide a capture that it should have prevented."""
        is_void = record.flags & (VOID | ADJUST) == VOID
        return record.target_id in self._captured_since if is_void else record.debit_account != FILES

    def _objection(self, then: TransferRecord, target_status: str, *, target_is_there: bool) -> str:
        """Why a file cannot bring the transfer back, or must not before a person has decided; "" if it can."""
        if not _is_sent(then):
            return "It records an admin action: repeat the action if it is still wanted"
        if _is_retry(then):
            return _RETRIED_BY_PAY
        if target_status in (*_ENDED, "posted"):
            return _ENDED_SINCE
        if then.pending_status == "pending" and prefix_of(then.by, self._old.access):
            return _OF_A_LIMITED_MAKER
        if doubt := self.doubt(then):
            return doubt
        if then.transaction_id:
            return _objection_to_leg(then, target_is_there=target_is_there)
        if then.target_id or then.pending_status == "posted" or then.captured:
            return "It belongs to another transfer, which a file of payments cannot express"
        if then.flags & TransferFlag.MAKER_ONLY:
            return _MAKER_ONLY
        return "" if fits_in_line(as_sent(then)) else "No file of payments can express it"


def _objection_to_leg(leg: TransferRecord, *, target_is_there: bool) -> str:
    if leg.flags & TransferFlag.MAKER_ONLY:
        return _MAKER_ONLY
    return "It depends on a transfer that is missing too" if leg.target_id and not target_is_there else ""


def revise_transaction(legs: Sequence[TransferFinding]) -> list[TransferFinding]:
    """The findings about one transaction, revised so that it comes back with all its legs or not at all."""
    if all(leg.fate is legs[0].fate for leg in legs) and legs[0].fate is not TransferFate.DECIDE:
        return list(legs)
    odd = [leg for leg in legs if leg.fate is not TransferFate.LOST]
    # Without a command, it would be wrong to send it as it was.
    worst = next(
        (leg for leg in odd if leg.is_withheld or leg.why in UNSAFE_TO_RESEND or leg.fate is not TransferFate.DECIDE),
        None,
    )
    why = (worst or odd[0]).why or f"Its leg {(worst or odd[0]).record.id} was {(worst or odd[0]).fate}"
    missing = (TransferFate.LOST, TransferFate.DECIDE)
    return [
        dataclasses.replace(leg, fate=TransferFate.DECIDE, why=why, is_withheld=worst is not None)
        if leg.fate in missing
        else leg
        for leg in legs
    ]


class _PaymentFilter:
    """Remembers payments by a key, in the same memory however many they are.

    Of ten million payments that were never added, it takes some thousand for known: a person decides more than needed.
    """

    def __init__(self, key: Callable[[TransferRecord], Hashable]) -> None:
        self._key = key
        # The system gives memory only to those parts that are used.
        self._bits = mmap(-1, 1 << (_PLACE_BITS - 3))
        self._has_any = False

    def add(self, payment: TransferRecord) -> None:
        self._has_any = True
        for byte, bit in self._places(payment):
            self._bits[byte] |= bit

    def __contains__(self, payment: TransferRecord) -> bool:
        return self._has_any and all(self._bits[byte] & bit for byte, bit in self._places(payment))

    def _places(self, payment: TransferRecord) -> Iterator[tuple[int, int]]:
        number = hash(self._key(payment))
        for part in (number, number >> _PLACE_BITS):
            place = part & (1 << _PLACE_BITS) - 1
            yield place >> 3, 1 << (place & 7)


def _is_shared(then: TransferRecord, now: TransferRecord) -> bool:
    """Whether both are the same row. The time alone does not prove it for an import, whose sender chooses the time."""
    return now.timestamp == then.timestamp and (not then.flags & _IMPORTED or _is_same(then, now))


def _is_same(then: TransferRecord, now: TransferRecord) -> bool:
    """Also if it came back without its hold, or got or lost a value date (ledger/rules/replays.py)."""
    if then.flags & (POST | VOID) and not now.target_id:
        flags, amount = then.flags & ~(POST | VOID | KEEP_REST | ADJUST), 0 if then.flags & VOID else then.amount
        then = replace(then, flags=flags, target_id="", amount=amount, timeout_s=0, hold_total=0)
    if then.value_date and now.value_date and then.value_date != now.value_date:
        return False
    return _content(then) == _content(_by_hold_id(now))


def _by_hold_id(record: TransferRecord) -> TransferRecord:
    """With the target that its request named, instead of a successor of that."""
    return replace(record, target_id=record.hold_id) if " " in record.target_id else record


def _content(record: TransferRecord) -> TransferRecord:
    """What its sender decided, under whichever id."""
    flags = 0 if record.debit_account == FILES else record.flags
    amount = 0 if flags & VOID else record.amount
    return replace(record, id="", amount=amount, flags=flags, timestamp=0, pending_status="", by="", value_date=None)


def as_sent(record: TransferRecord) -> Transfer:
    """The request that makes this transfer."""
    amount, flags = (
        (record.hold_total, record.flags & ~VOID) if record.flags & ADJUST else (record.amount, record.flags)
    )
    return Transfer(
        record.id,
        record.debit_account,
        record.credit_account,
        amount,
        code=record.code,
        # `raftpay pay` ties its own records together, but reads each by itself.
        flags=0 if record.debit_account == FILES else flags,
        reference=record.reference,
        currency=record.currency,
        target_id=hold_id(record.target_id),
        timeout_s=record.timeout_s,
        metadata=record.metadata or None,
        value_date=record.value_date,
    )


def transaction_as_sent(record: TransactionRecord) -> Transaction:
    """The request that makes this transaction."""
    legs = [replace(leg, flags=leg.flags & ~_LINKED) for leg in map(as_sent, [] if record.reverses else record.legs)]
    legs = [replace(leg, debit_account="", credit_account="") if leg.flags & REVERSAL else leg for leg in legs]
    # Metadata of its own would replace what the legs of a reversal have got from their targets.
    is_inherited = record.reverses and any(leg.metadata != record.metadata for leg in record.legs)
    metadata = None if is_inherited else record.metadata or None
    return Transaction(record.id, legs, record.conditions, metadata, record.reverses)
