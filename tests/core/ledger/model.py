"""The naive model: the rules of the ledger written a second time, as plainly as they can be, for tests to compare with.

A chain works on a ledger that is rolled back when it breaks; what is due is found by looking at every pending transfer.
Results are the wire names. Written from the contract alone: it imports no rule of raftpay, only types and limits.
"""

import string
from collections.abc import Callable
from typing import Any

from msgspec import structs

from raftpay.core.ledger.tables.holds import EXPIRIES_PER_COMMAND_MAX
from raftpay.model import (
    AMOUNT_MAX,
    AUDIT_ACCOUNT,
    CODE_MAX,
    CURRENCY_LENGTH_MAX,
    REFERENCE_LENGTH_MAX,
    TIME_MAX,
    Access,
    Account,
    AccountFlag,
    AuditEvent,
    ChangeFreeze,
    Command,
    CreateAccounts,
    CreateTransactions,
    CreateTransfers,
    FreezeAccount,
    Operate,
    OperatorAction,
    Receipt,
    Request,
    Transfer,
    TransferFlag,
    UpdateAccount,
)
from raftpay.model.types import COMMAND_VERSION
from tests.core.ledger import model_cards as cards
from tests.core.ledger.model_cards import ADJUST, FORCED, KEEP_REST, TAKE_REST
from tests.core.ledger.model_state import ModelState, expires_at, is_id, is_metadata
from tests.core.ledger.model_transactions import refusal, transact

# Class state: recorded against the id, so that a later request under the same id can never become a payment.
RECORDED = (
    "id_already_failed",
    "debit_account_not_found",
    "credit_account_not_found",
    "pending_transfer_not_found",
    "reversed_transfer_not_found",
    "exceeds_reversible_amount",
    "debit_account_frozen",
    "credit_account_frozen",
    "debit_account_already_closed",
    "credit_account_already_closed",
    "exceeds_credits",
    "exceeds_debits",
    "target_not_permitted",
    "reversed_transaction_not_found",
    "condition_account_not_found",
    "condition_not_met",
    "value_date_out_of_range",
    "account_not_empty",
)
# Of these since version 2 of commands.
OVERFLOWS = (
    "overflows_debits_pending",
    "overflows_credits_pending",
    "overflows_debits_posted",
    "overflows_credits_posted",
    "overflows_debits",
    "overflows_credits",
)

# Plain integers: an IntFlag costs a microsecond at each test of a bit, and the model tests many.
LINKED = int(TransferFlag.LINKED)
PENDING = int(TransferFlag.PENDING)
POST = int(TransferFlag.POST_PENDING)
VOID = int(TransferFlag.VOID_PENDING)
REVERSAL = int(TransferFlag.REVERSAL)
BALANCING = int(TransferFlag.BALANCING_DEBIT | TransferFlag.BALANCING_CREDIT)
CLOSING = int(TransferFlag.CLOSING_DEBIT | TransferFlag.CLOSING_CREDIT)
MAKER_ONLY = int(TransferFlag.MAKER_ONLY)
DEBITS_LIMITED = int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
CREDITS_LIMITED = int(AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)

CURRENCY_CHARACTERS = {*string.ascii_uppercase, *string.digits, *"._-"}

Judge = Callable[[Any, int, bool], tuple[str, Any]]


def is_currency(text: str) -> bool:
    return 1 <= len(text) <= CURRENCY_LENGTH_MAX and set(text) <= CURRENCY_CHARACTERS


def first(faults: dict[str, object]) -> str:
    """The first fault that is there, or nothing."""
    return next((name for name, is_there in faults.items() if is_there), "")


def batch_fault(item: Account | Transfer, time: int, *, is_imported: bool, is_import_batch: bool) -> str:
    return first(
        {
            "imported_event_expected": is_import_batch and not is_imported,
            "imported_event_not_expected": is_imported and not is_import_batch,
            "timestamp_must_be_zero": not is_imported and item.timestamp != 0,
            "imported_event_timestamp_out_of_range": is_imported and not 1 <= item.timestamp <= TIME_MAX,
            "imported_event_timestamp_must_not_advance": is_imported and item.timestamp >= time,
        }
    )


def account_form_fault(a: Account) -> str:
    is_limited = a.flags & DEBITS_LIMITED
    return first(
        {
            "flags_are_mutually_exclusive": a.flags & DEBITS_LIMITED and a.flags & CREDITS_LIMITED,
            "currency_invalid": not is_currency(a.currency),
            "code_invalid": not 0 <= a.code <= CODE_MAX,
            "reference_invalid": len(a.reference) > REFERENCE_LENGTH_MAX,
            "overdraft_limit_invalid": not 0 <= a.overdraft_limit <= (AMOUNT_MAX if is_limited else 0),
            "metadata_invalid": not is_metadata(a.metadata),
        }
    )


def transfer_form_fault(t: Transfer) -> str:
    kinds = sum(1 for kind in (PENDING, POST, VOID, ADJUST, REVERSAL) if t.flags & kind)
    has_target = bool(t.flags & (POST | VOID | ADJUST | REVERSAL))
    is_amount_wrong = not has_target if t.amount is None else not 0 <= t.amount <= AMOUNT_MAX

    def is_account_wrong(account_id: str) -> bool:
        if t.flags & REVERSAL:
            return account_id != ""
        return not is_id(account_id) and not (account_id == "" and has_target)

    return first(
        {
            "flags_are_mutually_exclusive": kinds > 1
            or cards.are_exclusive(t.flags)
            or (has_target and t.flags & (BALANCING | CLOSING)),
            "debit_account_id_invalid": is_account_wrong(t.debit_account),
            "credit_account_id_invalid": is_account_wrong(t.credit_account),
            "accounts_must_be_different": t.debit_account == t.credit_account != "",
            "target_id_must_be_empty": not has_target and t.target_id,
            "target_id_must_not_be_empty": has_target and not t.target_id,
            "target_id_invalid": has_target and not is_id(t.target_id),
            "target_id_must_be_different": t.target_id == t.id,
            "timeout_reserved_for_pending_transfer": t.timeout_s and not t.flags & (PENDING | ADJUST),
            "closing_transfer_must_be_pending": t.flags & CLOSING and not t.flags & PENDING,
            "amount_invalid": t.amount is not None if t.flags & TAKE_REST else is_amount_wrong,
            "reference_invalid": len(t.reference) > REFERENCE_LENGTH_MAX,
            "code_invalid": not 0 <= t.code <= CODE_MAX,
            "metadata_invalid": not is_metadata(t.metadata),
            "maker_only_transfer_must_be_pending": t.flags & MAKER_ONLY and not t.flags & PENDING,
        }
    )


class LedgerModel:
    """Answers as raftpay.core.ledger.Ledger does, with names for numbers. version: of all its commands.

    receipts: of the transactions of the last command. caller: of the request at hand.
    """

    def __init__(self, version: int = COMMAND_VERSION) -> None:
        self.version = version
        self.state = ModelState()
        self.time = 0
        self.receipts: list[Receipt] = []
        self.caller = ""

    def apply(self, command: Command) -> list[tuple[int, list[str]]]:
        assert command.time > self.time
        self._expire(command.time)
        answers, now, self.receipts = [], command.time, []
        for request in command.requests:
            self.caller = request.by if self.version >= 4 else ""
            names = self._request(request, now)
            is_freeze_retry = isinstance(request, AuditEvent) and names == ["exists"]
            first = self.state.freeze_ids[request.change.account_id, request.change.id] if is_freeze_retry else None
            answers.append((first[1] if first else now, names))
            now += len(names)
        self.time = max(command.time, now - 1)
        return answers

    def _request(self, request: Request, now: int) -> list[str]:
        if isinstance(request, Operate):
            return [self._operate(request)]
        if isinstance(request, UpdateAccount):
            return [self._update(request)]
        if isinstance(request, AuditEvent) and isinstance(request.change, FreezeAccount | ChangeFreeze):
            return [self._freeze(request, now)]
        if isinstance(request, AuditEvent):
            return [self._grant(request, now) if isinstance(request.change, Access) else self._set_period(request, now)]
        if isinstance(request, CreateTransactions):
            made = [transact(self, item, now + i) for i, item in enumerate(request.items)]
            self.receipts += [receipt for _, receipt in made]
            return [name for name, _ in made]
        return self._batch(request, now)

    def _update(self, update: UpdateAccount) -> str:
        if update.account_id not in self.state.accounts:
            return "account_not_found"
        pairs = dict(self.state.metadata[update.account_id])
        for key, value in update.metadata.items():
            pairs.pop(key, None)
            pairs |= {} if value is None else {key: value}
        if not is_metadata(pairs):
            return "metadata_invalid"
        self.state.metadata[update.account_id] = pairs
        return "done"

    def _grant(self, request: AuditEvent, now: int) -> str:
        """Gives or revokes access, which is recorded as a transfer between two accounts of the ledger's own."""
        state, entry = self.state, request.change
        assert isinstance(entry, Access)
        known = state.access.get(entry.name)
        if known is not None and (known == entry or known.role == entry.role == ""):
            return "done"
        if known is not None and entry.role:
            return "name_taken"
        state.access[entry.name] = structs.replace(entry, accounts=(known or entry).accounts)
        return self._record(request, now)

    def _freeze(self, request: AuditEvent, now: int) -> str:
        change = request.change
        if change.account_id not in self.state.accounts:
            return "account_not_found"
        if isinstance(change, ChangeFreeze):
            if first := self.state.freeze_ids.get((change.account_id, change.id)):
                return "exists" if first[0] == change else "exists_with_different_fields"
            self.state.freeze_ids[change.account_id, change.id] = change, now
        self._change_freeze(change.account_id, change.only, change.reason, getattr(change, "is_freeze", True))
        return self._record(request, now)

    def _change_freeze(self, account_id: str, only: str, reason: str, is_freeze: bool) -> None:
        state, named = self.state, [only] if only else ["debits", "credits"]
        freezes = state.freezes.get(account_id, []) if self.version >= 8 or not is_freeze else []
        if is_freeze:
            freezes = [*freezes, *((direction, reason) for direction in named)]
        else:
            freezes = [(direction, why) for direction, why in freezes if direction not in named]
        state.freezes[account_id] = freezes
        state.frozen.pop(account_id, None)
        if directions := {direction for direction, _ in freezes}:
            newest_first = dict.fromkeys(why for _, why in reversed(freezes) if why)
            state.frozen[account_id] = (
                "" if len(directions) == 2 else directions.pop(),
                "; ".join(reversed(newest_first)),
            )

    def _set_period(self, request: AuditEvent, now: int) -> str:
        name, number = request.change.key.removeprefix("period/"), int(request.change.value)
        if self.state.period.get(name) == number:
            return "done"
        if fault := cards.period_fault(self.state, request.change, now):
            return fault
        self.state.period[name] = number
        return self._record(request, now)

    def _record(self, request: AuditEvent, now: int) -> str:
        state = self.state
        opened_at = max(account.timestamp for account in state.accounts.values())
        for id_ in (AUDIT_ACCOUNT, "raftpay people"):
            if id_ not in state.accounts:
                self.keep(Account(id_, "XXX", flags=int(AccountFlag.CLOSED), timestamp=opened_at))
        at = max([state.last_expiry_at, *(known.timestamp for known in state.transfers.values())])
        said = f"{request.by} {request.what}"
        self.keep(
            Transfer(f"act {now}", AUDIT_ACCOUNT, "raftpay people", 0, reference=said, currency="XXX", timestamp=at)
        )
        return "done"

    # Who asks.

    def _prefix(self, name: str) -> str:
        return self.state.access[name].accounts if name in self.state.access else ""

    def _owns(self, account_id: str) -> bool:
        prefix = self._prefix(self.caller)
        return not prefix or (account_id.startswith(prefix) and " " not in account_id)

    def sees(self, t: Transfer) -> bool:
        return self._owns(t.debit_account) or self._owns(t.credit_account)

    def _may_end(self, t: Transfer, hold: Transfer) -> bool:
        maker = self.state.makers[hold.id]
        is_revoked = maker in self.state.access and not self.state.access[maker].role
        if hold.flags & MAKER_ONLY and maker != self.caller and not (is_revoked and t.flags & VOID):
            return False
        if not self._prefix(self.caller):
            return True
        if self._owns(hold.debit_account):
            return not maker or self._prefix(maker) == self._prefix(self.caller)
        return bool(maker) and not hold.flags & CLOSING

    def _told(self, fault: str, t: Transfer) -> str:
        """What a limited caller hears of a fault that is about another's account."""
        target, credit = self.state.transfers.get(t.target_id), t.credit_account
        if target is not None:
            credit = target.debit_account if t.flags & REVERSAL else target.credit_account
        if self._owns(credit):
            return fault
        hidden = ("credit_account_frozen", "credit_account_already_closed", "exceeds_debits")
        if fault in (*hidden, "accounts_must_have_the_same_currency"):
            return "credit_account_not_found"
        return "exceeds_credits" if fault in OVERFLOWS else fault

    # Changes.

    def _expire(self, now: int) -> None:
        holds = self.state.holds_still_open()
        due = [t for t in holds if t.timeout_s and self.state.deadline(t) <= now]
        # A stable sort: of two that are due at the same instant, the one created first.
        due.sort(key=self.state.deadline)
        for pending in due[:EXPIRIES_PER_COMMAND_MAX]:
            self.state.ended[pending.id] = "expired"
            self.state.remember((pending.debit_account, pending.credit_account), now, "")
            self.state.last_expiry_at = now

    def _operate(self, request: Operate) -> str:
        state, account = self.state, self.state.accounts.get(request.account_id)
        if account is None:
            return "account_not_found"
        if request.action in (OperatorAction.SET_OVERDRAFT_LIMIT, OperatorAction.FORCE_OVERDRAFT_LIMIT):
            limited = account.flags & DEBITS_LIMITED
            if not limited or not 0 <= request.overdraft_limit <= AMOUNT_MAX:
                return "overdraft_limit_invalid"
            now = state.balances(account.id)
            is_below = now["debits_pending"] + now["debits_posted"] > now["credits_posted"] + request.overdraft_limit
            if is_below and request.action == OperatorAction.SET_OVERDRAFT_LIMIT:
                return "overdraft_limit_below_use"
            state.limits[account.id] = request.overdraft_limit
        else:
            self._change_freeze(account.id, "", "", request.action == OperatorAction.FREEZE)
        return "done"

    def _batch(self, request: CreateAccounts | CreateTransfers, time: int) -> list[str]:
        judge: Judge = self._account if isinstance(request, CreateAccounts) else self.transfer
        imported = AccountFlag.IMPORTED if isinstance(request, CreateAccounts) else TransferFlag.IMPORTED
        is_import_batch = bool(request.items and request.items[0].flags & imported)
        timed = [(item, time + i, is_import_batch) for i, item in enumerate(request.items)]
        names: list[str] = []
        while len(names) < len(timed):
            end = len(names)
            while end < len(timed) and timed[end][0].flags & LINKED:
                end += 1
            names += self._chain(timed[len(names) : end + 1], judge, is_open=end == len(timed))
        return names

    def _chain(self, chain: list[tuple[Any, int, bool]], judge: Judge, *, is_open: bool) -> list[str]:
        """A chain of one is an ordinary item. judge tells what to call an item and what to keep of it."""
        if len(chain) > 1 and not is_open and all(judge(*item)[0] == "exists" for item in chain):
            return ["exists"] * len(chain)
        before = self.state.copy()
        for i, item in enumerate(chain):
            is_last = i == len(chain) - 1
            name, stored = ("linked_event_chain_open", None) if is_open and is_last else judge(*item)
            if name != "created":
                self.state = before
                is_part = name == "exceeds_pending_transfer_amount" and item[0].flags & KEEP_REST
                if name in RECORDED or is_part or (name in OVERFLOWS and self.version > 1):
                    self.state.failed.setdefault(item[0].id, refusal(name) if self.version >= 4 else Receipt())
                names = ["linked_event_failed"] * len(chain)
                names[i] = name
                if is_open:
                    names[-1] = "linked_event_chain_open"
                return names
            self.keep(stored)
        return ["created"] * len(chain)

    def keep(self, stored: Account | Transfer) -> None:
        state = self.state
        if isinstance(stored, Account):
            state.accounts[stored.id] = stored
            state.metadata[stored.id], state.openers[stored.id] = stored.metadata or {}, self.caller
            state.remember((stored.id,), stored.timestamp, "")
            return
        reserved = state.transfers[stored.target_id].amount if stored.target_id else 0
        rest = reserved - stored.amount
        if stored.flags & ADJUST:
            rest, state.totals[stored.id] = stored.amount - state.captured(stored.target_id), stored.amount
            stored = structs.replace(stored, flags=stored.flags | VOID, amount=reserved)
        if stored.flags & REVERSAL and self.version >= 6:
            follows_reversed = state.net_refund(stored.target_id) != state.reversed_amount(stored.target_id)
            state.is_partial_refund[stored.id] = follows_reversed and stored.amount < self._rest(stored)
        state.transfers[stored.id], state.makers[stored.id] = stored, self.caller
        if stored.flags & (POST | VOID):
            state.ended[stored.target_id] = "posted" if stored.flags & POST else "voided"
        state.remember((stored.debit_account, stored.credit_account), stored.timestamp, stored.id)
        if stored.flags & ADJUST or (stored.flags & KEEP_REST and rest > 0):
            cards.keep_continuation(state, stored, rest)

    # What is asked of an account.

    def _account(self, a: Account, time: int, is_import_batch: bool) -> tuple[str, Account | None]:
        is_imported = bool(a.flags & AccountFlag.IMPORTED)
        fault = (
            batch_fault(a, time, is_imported=is_imported, is_import_batch=is_import_batch)
            or ("reserved_flag" if a.flags > sum(AccountFlag) else "")
            or ("" if is_id(a.id) else "id_invalid")
            or self._same_account(a)
            or account_form_fault(a)
        )
        last = max((known.timestamp for known in self.state.accounts.values()), default=0)
        if not fault and is_imported and (a.timestamp <= last or self._is_locked(a)):
            fault = "imported_event_timestamp_must_not_regress"
        return (fault, None) if fault else ("created", structs.replace(a, timestamp=a.timestamp or time))

    def _is_locked(self, item: Account | Transfer) -> bool:
        return cards.is_closed(self.state, cards.day_of(self.state, item.timestamp))

    def _same_account(self, a: Account) -> str:
        known = self.state.accounts.get(a.id)
        if known is None:
            return ""
        for name in ("flags", "reference", "currency", "code", "overdraft_limit"):
            if getattr(a, name) != getattr(known, name):
                return f"exists_with_different_{name}"
        return "exists_with_different_metadata" if a.metadata and a.metadata != known.metadata else "exists"

    # What is asked of a transfer.

    def transfer(self, t: Transfer, time: int, is_import_batch: bool) -> tuple[str, Transfer | None]:
        is_imported = bool(t.flags & TransferFlag.IMPORTED)
        known_flags = 2047 | cards.NEW_FLAGS if self.version >= 5 else 2047 if self.version == 4 else 1023
        fault = (
            batch_fault(t, time, is_imported=is_imported, is_import_batch=is_import_batch)
            or ("reserved_flag" if t.flags & ~known_flags else "")
            or ("" if is_id(t.id) else "id_invalid")
            or self._same_transfer(t)
            or ("id_already_failed" if t.id in self.state.failed else "")
            or transfer_form_fault(t)
            or cards.date_fault(self.state, t, time)
            or ("value_date_out_of_range" if self._is_before_its_target(t) else "")
            or self._names_fault(t, time)
        )
        if fault:
            return self._told(fault, t), None
        if t.flags & TAKE_REST:
            t = structs.replace(t, flags=t.flags - TAKE_REST, amount=self._rest(t))
        stored = self._filled_in(structs.replace(t, timestamp=t.timestamp or time))
        fault = self._import_fault(stored) or self._account_state_fault(stored) or self._room_fault(stored, time)
        return (self._told(fault, t), None) if fault else ("created", stored)

    def _is_before_its_target(self, t: Transfer) -> bool:
        target = self.state.newest(t.target_id)
        if self.version < 6 or not (t.flags & REVERSAL and t.value_date and target and self.sees(target)):
            return False
        booked = cards.day_of(self.state, target.timestamp)
        return t.value_date < min(target.value_date or booked, booked)

    def _rest(self, t: Transfer) -> int:
        if t.flags & REVERSAL:
            refunded = self.state.net_refund if self.version >= 6 else self.state.reversed_amount
            return self.state.transfers[t.target_id].amount - refunded(t.target_id)
        now = self.state.balances(t.debit_account)
        return max(0, now["credits_posted"] - now["debits_posted"] - now["debits_pending"])

    def _same_transfer(self, t: Transfer) -> str:
        state, known = self.state, self.state.transfers.get(t.id)
        if t.id in state.transactions:
            is_seen = self._owns(state.transactions[t.id].receipt.legs[0].debit_account)
            return "exists_with_different_flags" if is_seen else "exists_with_different_debit_account"
        if known is None:
            return ""
        is_leg = t.id in state.transaction_of and self.sees(known)
        return "exists_with_different_flags" if is_leg else self.compared(t, known)

    def compared(self, t: Transfer, known: Transfer) -> str:
        if not self.sees(known):
            return "exists_with_different_debit_account"
        from_target = t.flags & (POST | VOID | ADJUST | REVERSAL)
        if t.flags & TAKE_REST:
            paid = self.state.transfers[known.target_id].amount if known.flags & REVERSAL else 0
            same_amount = t.amount is None and self.state.reversed_amount(known.target_id) >= paid
            same_amount &= not (self.version >= 6 and self.state.is_partial_refund.get(known.id))
        elif known.flags & ADJUST:
            same_amount = t.amount in (None, self.state.totals[known.id])
        elif t.flags & BALANCING:
            same_amount = t.amount is not None and known.amount <= t.amount
        elif from_target and t.amount is None and known.flags == t.flags:
            same_amount = known.amount == self.state.transfers[known.target_id].amount
        else:
            same_amount = known.amount == t.amount
        comparisons = {
            "flags": t.flags & ~TAKE_REST == known.flags - (VOID if known.flags & ADJUST else 0),
            "target_id": t.target_id == known.target_id.split(" ")[0],
            "timeout": t.timeout_s == known.timeout_s,
            "debit_account": t.debit_account == known.debit_account or (from_target and not t.debit_account),
            "credit_account": t.credit_account == known.credit_account or (from_target and not t.credit_account),
            "amount": same_amount,
            "reference": known.reference == self._own_or_targets(t, "reference"),
            "currency": t.currency in ("", known.currency),
            "code": known.code == self._own_or_targets(t, "code"),
            "metadata": not t.metadata or t.metadata == known.metadata,
            "value_date": t.value_date in (None, known.value_date or cards.day_of(self.state, known.timestamp)),
        }
        return next((f"exists_with_different_{name}" for name, is_same in comparisons.items() if not is_same), "exists")

    def _own_or_targets(self, t: Transfer, name: str) -> Any:
        """What stands in the ledger as reference or code of the transfer."""
        target = self.state.transfers.get(t.target_id)
        is_taken_over = self.version > 1 or (name == "code" and t.flags & (POST | VOID))
        return getattr(t, name) or (getattr(target, name) if target and is_taken_over else getattr(t, name))

    def _names_fault(self, t: Transfer, time: int) -> str:
        """Whether the accounts and the target that the transfer names are there and fit."""
        if t.flags & (POST | VOID | ADJUST):
            return self._pending_fault(t, time)
        if t.flags & REVERSAL:
            return self._reversal_fault(t)
        debit, credit = self.state.accounts.get(t.debit_account), self.state.accounts.get(t.credit_account)
        if debit is None:
            return "debit_account_not_found"
        if credit is None:
            return "credit_account_not_found"
        if debit.currency != credit.currency:
            return "accounts_must_have_the_same_currency"
        return "" if t.currency in ("", debit.currency) else "transfer_must_have_the_same_currency_as_accounts"

    def _pending_fault(self, t: Transfer, time: int) -> str:
        target = self.state.newest(t.target_id)
        if target is None or not self.sees(target):
            return "pending_transfer_not_found"
        if not target.flags & PENDING:
            return "pending_transfer_not_pending"
        for name in ("debit_account", "credit_account", "currency", "code"):
            if getattr(t, name) and getattr(t, name) != getattr(target, name):
                return f"pending_transfer_has_different_{name}"
        if t.amount is not None and t.amount > target.amount and not t.flags & (FORCED | ADJUST):
            return "exceeds_pending_transfer_amount"
        if t.flags & VOID and t.amount is not None and t.amount < target.amount:
            return "pending_transfer_has_different_amount"
        end = self.state.ended.get(target.id)
        if end in ("posted", "voided"):
            return f"pending_transfer_already_{end}"
        is_late = target.timeout_s and time >= self.state.deadline(target)
        if end == "expired" or is_late:
            return "pending_transfer_expired"
        is_debit = t.flags & ADJUST and cards.grows(self.state, t, time)
        if not self._may_end(t, target) or (is_debit and not self._owns(target.debit_account)):
            return "target_not_permitted"
        is_low = t.flags & ADJUST and t.amount is not None and t.amount < self.state.captured(target.id)
        return "total_below_captured" if is_low else ""

    def _reversal_fault(self, t: Transfer) -> str:
        target = self.state.transfers.get(t.target_id)
        if target is None or not self.sees(target):
            return "reversed_transfer_not_found"
        if t.currency not in ("", target.currency):
            return "transfer_must_have_the_same_currency_as_accounts"
        if target.flags & (PENDING | VOID):
            return "reversed_transfer_not_posted"
        if not self._owns(target.credit_account):
            return "target_not_permitted"
        amount = max(1, self._rest(t)) if t.flags & TAKE_REST else target.amount if t.amount is None else t.amount
        is_more = amount > self._rest(t)
        after = self.state.copy()
        after.transfers[t.id] = structs.replace(t, amount=amount)
        while self.version >= 6 and target.flags & REVERSAL:
            target = after.transfers[target.target_id]
            is_more |= after.net_refund(target.id) > target.amount
        return "exceeds_reversible_amount" if is_more else ""

    def _filled_in(self, t: Transfer) -> Transfer:
        """The transfer as it is stored: what it left to its target or accounts is filled in."""
        if t.flags & (POST | VOID | ADJUST | REVERSAL):
            target = self.state.newest(t.target_id)
            whole = target.amount + (self.state.captured(target.id) if t.flags & ADJUST else 0)
            debit, credit = target.debit_account, target.credit_account
            if t.flags & REVERSAL:
                debit, credit = credit, debit
            return structs.replace(
                t,
                debit_account=debit,
                credit_account=credit,
                amount=whole if t.amount is None else t.amount,
                target_id=target.id,
                currency=target.currency,
                reference=self._own_or_targets(t, "reference"),
                code=self._own_or_targets(t, "code"),
                metadata=t.metadata or target.metadata,
            )
        amount = t.amount
        if t.flags & TransferFlag.BALANCING_DEBIT:
            now = self.state.balances(t.debit_account)
            most_debits = now["credits_posted"] + self.state.limit(t.debit_account)
            room = most_debits - now["debits_posted"] - now["debits_pending"]
            amount = min(amount, max(0, room))
        if t.flags & TransferFlag.BALANCING_CREDIT:
            now = self.state.balances(t.credit_account)
            room = now["debits_posted"] - now["credits_posted"] - now["credits_pending"]
            amount = min(amount, max(0, room))
        return structs.replace(t, amount=amount, currency=self.state.accounts[t.debit_account].currency)

    def _import_fault(self, t: Transfer) -> str:
        if not t.flags & TransferFlag.IMPORTED:
            return ""
        last_expiry_at = self.state.last_expiry_at if self.version > 1 else 0
        last = max([last_expiry_at, *(known.timestamp for known in self.state.transfers.values())])
        if t.timestamp <= last or self._is_locked(t):
            return "imported_event_timestamp_must_not_regress"
        if t.flags & (POST | VOID | ADJUST | REVERSAL):
            return ""
        if t.timestamp <= self.state.accounts[t.debit_account].timestamp:
            return "imported_event_timestamp_must_postdate_debit_account"
        if t.timestamp <= self.state.accounts[t.credit_account].timestamp:
            return "imported_event_timestamp_must_postdate_credit_account"
        return "imported_event_timeout_must_be_zero" if t.timeout_s else ""

    def _account_state_fault(self, t: Transfer) -> str:
        is_closing = t.target_id and self.state.transfers[t.target_id].flags & CLOSING
        if t.flags & VOID or (t.flags & ADJUST and not is_closing and not cards.grows(self.state, t, t.timestamp)):
            return ""
        if is_closing and t.flags & FORCED and not t.flags & KEEP_REST:
            return cards.final_fault(self.state, t, self.version)
        if self._is_stopped(t, t.debit_account, "debits", TransferFlag.CLOSING_DEBIT):
            return "debit_account_frozen"
        if self._is_stopped(t, t.credit_account, "credits", TransferFlag.CLOSING_CREDIT):
            return "credit_account_frozen"
        if self.state.is_closed(t.debit_account):
            return "debit_account_already_closed"
        return "credit_account_already_closed" if self.state.is_closed(t.credit_account) else ""

    def _is_stopped(self, t: Transfer, account_id: str, direction: str, closing_flag: int) -> bool:
        if account_id not in self.state.frozen or t.flags & FORCED:
            return False
        only, _ = self.state.frozen[account_id]
        if not only:
            return True
        if t.flags & POST and self.version >= 8 and self._prefix(self.caller) and self._owns(account_id):
            return only == direction == "debits"
        return not t.flags & POST and (only == direction or bool(t.flags & closing_flag))

    def _room_fault(self, t: Transfer, time: int) -> str:
        if t.flags & ADJUST and expires_at(t, time) > TIME_MAX:
            return "overflows_timeout"
        if t.flags & (POST | VOID | ADJUST):
            t = structs.replace(t, amount=cards.more_reserved(self.state, t), flags=t.flags & FORCED or PENDING)
            if t.amount <= 0:
                return ""
        dr, cr = self.state.balances(t.debit_account), self.state.balances(t.credit_account)
        debits_pending, credits_pending = dr["debits_pending"] + t.amount, cr["credits_pending"] + t.amount
        debits_posted, credits_posted = dr["debits_posted"] + t.amount, cr["credits_posted"] + t.amount
        debits, credits = dr["debits_pending"] + debits_posted, cr["credits_pending"] + credits_posted
        debits_most = dr["credits_posted"] + self.state.limit(t.debit_account)
        debit_flags = 0 if t.flags & FORCED else self.state.accounts[t.debit_account].flags
        credit_flags = 0 if t.flags & FORCED else self.state.accounts[t.credit_account].flags
        return first(
            {
                "overflows_debits_pending": t.flags & PENDING and debits_pending > AMOUNT_MAX,
                "overflows_credits_pending": t.flags & PENDING and credits_pending > AMOUNT_MAX,
                "overflows_debits_posted": debits_posted > AMOUNT_MAX,
                "overflows_credits_posted": credits_posted > AMOUNT_MAX,
                "overflows_debits": debits > AMOUNT_MAX,
                "overflows_credits": credits > AMOUNT_MAX,
                "overflows_timeout": expires_at(t, time) > TIME_MAX,
                "exceeds_credits": debit_flags & DEBITS_LIMITED and debits > debits_most,
                "exceeds_debits": credit_flags & CREDITS_LIMITED and credits > cr["debits_posted"],
            }
        )
