"""Decides what a lost request becomes, and what depends on a mistake. `raftpay reconcile` and the outbox both use this.

A lost request comes back as a `Step` of a replay, which has the day of its original booking. The nodes apply it by
ledger/rules/replays.py, so it keeps its value date, and the capture of an expired hold becomes a plain transfer.

A record differs from its request: for example, the ledger fills in the accounts of a reversal, and stores an adjustment
as a void. `then` is a record of the old ledger.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from raftpay.model.continuations import hold_id
from raftpay.model.days import Calendar
from raftpay.model.flags import ADJUST, BALANCING, KEEP_REST, LINKED, PENDING, POST, REVERSAL, VOID
from raftpay.model.internal_accounts import FILES_ACCOUNT
from raftpay.model.late_captures import without_marks
from raftpay.model.records import AccountRecord, TransactionRecord, TransferRecord
from raftpay.model.types import Account, CreateTransactions, CreateTransfers, Step, Transaction, Transfer

type _Leg = Transfer | TransferRecord


def as_sent(record: TransferRecord) -> Transfer:
    """Return the request that would create this transfer record, with the accounts and the amount that it has moved."""
    record = without_marks(record)
    amount = record.amount
    flags = record.flags
    if flags & ADJUST:
        # An adjustment is recorded as a void of the old reservation.
        amount = record.hold_total
        flags &= ~VOID
    return Transfer(
        record.id,
        record.debit_account,
        record.credit_account,
        amount,
        code=record.code,
        flags=flags,
        reference=record.reference,
        currency=record.currency,
        # A record may name a continuation of a hold, such as "ID 2". A request may name only "ID".
        target_id=hold_id(record.target_id),
        timeout_s=record.timeout_s,
        metadata=record.metadata or None,
        value_date=record.value_date,
    )


def transaction_as_sent(then: TransactionRecord, legs: list[Transfer]) -> Transaction:
    """Return the transaction with these legs. Unlike an ordinary reversal, a lost one lists its legs."""
    return Transaction(then.id, legs, then.conditions, then.metadata or None, then.reverses)


def as_opened(then: AccountRecord, *, is_last: bool) -> Account:
    """Return the request that opens this account again. If `is_last`, it ends its chain, and so loses LINKED."""
    flags = then.flags & ~LINKED if is_last else then.flags
    metadata = then.metadata or None
    # `created_at` goes into the request's `timestamp`, which a replay uses only if the account was imported.
    return Account(
        then.id, then.currency, then.code, flags, then.reference, then.overdraft_limit or 0, then.created_at, metadata
    )


def without_hold(capture: Transfer) -> Transfer:
    """Turn a capture into a plain transfer, for when its hold was posted or voided in the new ledger.

    If the hold has expired, the nodes convert the capture themselves, since a hold can expire after planning.
    """
    return replace(capture, flags=capture.flags & ~(POST | KEEP_REST), target_id="")


def as_replayed(transfer: Transfer, *, is_linked: bool = False) -> Transfer:
    """Return the request that makes a lost transfer again. `is_linked` links it to the next one in its chain."""
    flags = transfer.flags | LINKED if is_linked else transfer.flags & ~LINKED
    if flags & REVERSAL:
        return replace(transfer, flags=flags, debit_account="", credit_account="")
    # A void is sent without an amount, so it releases whatever is left, even if an earlier capture does not come back.
    return replace(transfer, flags=flags, amount=None if flags & VOID else transfer.amount)


def step_of(
    payment: Sequence[Transfer] | Transaction, by: str, booked_at: int, calendar: Calendar, expired: Sequence[str] = ()
) -> Step:
    """Return the step that brings back a transaction, or one linked chain of transfers, which `by` had sent."""
    transfers = payment.legs if isinstance(payment, Transaction) else payment
    # A day of 0 names no original day, which the bookkeeping records of `raftpay pay` do not need.
    is_bookkeeping = bool(transfers) and transfers[-1].debit_account == FILES_ACCOUNT
    day = 0 if is_bookkeeping else calendar.day_of(booked_at)
    if isinstance(payment, Transaction):
        transaction = replace(payment, legs=[as_replayed(leg) for leg in transfers])
        return Step(CreateTransactions([transaction], by), expired=[*expired], day=day)
    chain = [as_replayed(item, is_linked=place < len(transfers)) for place, item in enumerate(transfers, 1)]
    return Step(CreateTransfers(chain, by), expired=[*expired], day=day)


class IdNames:
    """Ids, and prefixes that end in a *. It remembers which of them have matched."""

    def __init__(self, names: Collection[str]) -> None:
        self._names = set(names)
        self._prefix_lengths = {len(name) - 1 for name in names if name.endswith("*")}
        self.matched = set[str]()

    def try_match(self, *ids: str) -> bool:
        """Return whether a name stands for one of the ids. An empty id stands for none."""
        # There may be many names. So instead of testing each prefix, this builds those that could match.
        prefixes = [f"{id_[:length]}*" for id_ in ids if id_ for length in self._prefix_lengths]
        matching = self._names.intersection([*ids, *prefixes])
        self.matched |= matching
        return bool(matching)


class Blame(NamedTuple):
    """The id of the mistake that a transfer is or may have depended on, or "" if there is none."""

    cause: str
    is_mistake: bool


class MistakeTracer:
    """Follows mistakes through the lost transfers, which it must be given in their original order.

    A mistake stays undone. These transfers may have depended on one, and are *withheld* until a person decides:

    1. a post, void or reversal of a withheld transfer, and the rest of its linked chain or transaction;
    2. a payment out of an account that a withheld transfer had funded, and so on downstream;
    3. a payment into an account that a mistake had drained, because it may be a refund;
    4. a balancing transfer on any of these accounts, because its amount came from their balances.

    For example, the mistake paid bob, and bob then paid carol. Bob's payment is withheld.

    `mistakes` names transfers, transactions or accounts. `unaffected` lists accounts whose later payments did not
    depend on the mistakes.
    """

    def __init__(self, mistakes: Collection[str], unaffected: Collection[str] = ()) -> None:
        self.mistakes = IdNames(mistakes)
        self._unaffected = set(unaffected)
        # These map each withheld transfer, and each account that it funded or drained, to the mistake that caused it.
        self._withheld: dict[str, str] = {}
        self._funded: dict[str, str] = {}
        self._drained: dict[str, str] = {}
        # While the rest of a linked chain or transaction is being withheld, the id of the mistake behind it. Else "".
        self._chain_cause = ""

    def begin(self, legs: Sequence[_Leg], transaction_id: str) -> None:
        """Look ahead in a chain or a transaction, whose legs are withheld together. Then `trace` each of them."""
        causes = (leg.id if self._is_mistake(leg, transaction_id) else self._cause(leg) for leg in legs)
        self._chain_cause = next(filter(None, causes), "")

    def trace(self, leg: _Leg, transaction_id: str) -> Blame:
        """Judge the next transfer."""
        is_mistake = self._is_mistake(leg, transaction_id)
        cause = leg.id if is_mistake else self._cause(leg)
        self._chain_cause = cause if leg.flags & LINKED else ""
        if cause:
            self._withheld[leg.id] = cause
            # A hold funds nobody until it is captured, and its capture is withheld with it.
            if is_mistake or not leg.flags & (PENDING | VOID | ADJUST):
                self._record_affected_accounts(leg, cause)
        return Blame(cause, is_mistake)

    def _is_mistake(self, leg: _Leg, transaction_id: str) -> bool:
        return self.mistakes.try_match(leg.id, transaction_id, leg.debit_account, leg.credit_account)

    def _cause(self, leg: _Leg) -> str:
        """Return the id of the mistake that this transfer may have depended on, or ""."""
        causes = [
            self._chain_cause,
            self._withheld.get(leg.target_id),
            self._funded.get(leg.debit_account),
            self._drained.get(leg.credit_account),
        ]
        if leg.flags & BALANCING:
            causes += [self._drained.get(leg.debit_account), self._funded.get(leg.credit_account)]
        return next(filter(None, causes), "")

    def _record_affected_accounts(self, leg: _Leg, cause: str) -> None:
        """Record the account that a withheld transfer had funded and, for a mistake, the account that it drained."""
        funded = leg.credit_account
        drained = leg.debit_account
        # A void gives the reserved money back to the debit account, and so may an adjustment.
        if leg.flags & (VOID | ADJUST):
            funded, drained = drained, funded
        # Withholding a refund of a mistake leaves the account no poorer, so its later payments need not be withheld.
        is_refund = cause != leg.id and funded in self._drained
        if funded not in self._unaffected and not is_refund:
            self._funded.setdefault(funded, cause)
        if drained not in self._unaffected and cause == leg.id:
            self._drained.setdefault(drained, cause)
