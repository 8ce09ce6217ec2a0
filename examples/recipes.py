"""Common tasks, each a few lines on raftpay's API. Copy the ones that you need.

docs/develop/recipes.md says what each cannot do.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping
from datetime import date, timedelta, timezone
from itertools import batched
from typing import Any

from msgspec.structs import replace

from raftpay import (
    Account,
    AccountFlag,
    AccountRecord,
    Change,
    Client,
    Condition,
    OperatorAction,
    Transaction,
    TransactionOutcome,
    Transfer,
    TransferFlag,
    new_id,
    to_datetime,
)
from raftpay.testing import InMemoryClient

# ---- splits


def divide(amount: int, weights: Mapping[str, int]) -> dict[str, int]:
    """Divide an amount in proportion to the weights. The largest remainders get the odd cents."""
    total = sum(weights.values())
    if amount < 0 or total <= 0 or min(weights.values()) < 0:
        raise ValueError(f"found {amount} and {weights}, expected nothing below 0, and a weight above 0")
    parts = {name: amount * weights[name] // total for name in sorted(weights)}
    by_remainder = sorted(parts, key=lambda name: -(amount * weights[name] % total))
    for name in by_remainder[: amount - sum(parts.values())]:
        parts[name] += 1
    return parts


def split(id_: str, payer: str, amount: int, shares: Mapping[str, int]) -> Transaction:
    """Return a request that pays each payee its share of the amount."""
    return Transaction(id_, [Transfer("", payer, payee, part) for payee, part in divide(amount, shares).items()])


def partial_refund(client: Client, id_: str, split_id: str, amount: int) -> Transaction:
    """Return a request that takes the amount back, in proportion to what each payee still has. Store it for retries."""
    (paid,) = client.lookup_transactions([split_id])
    legs = client.lookup_transfers([leg.id for leg in paid.legs]) if paid else []
    left = {leg.id: leg.amount - (leg.refunded or 0) for leg in legs if leg}
    if not 0 < amount <= sum(left.values()):
        raise ValueError(f"found a refund of {amount}, but {split_id} has {sum(left.values())} left to refund")
    return Transaction(id_, [Transfer.refund("", leg, part) for leg, part in divide(amount, left).items() if part])


# ---- spending limits


def within_limit(payment: Transfer, *, limit: int, window_s: int) -> Transaction:
    """Return a request that pays unless the payer would spend more than the limit within any `window_s` seconds.

    Open "spent" and "spent:PAYER" first. The amount counts for as long as a hold on that counter is open.
    """
    counter = f"spent:{payment.debit_account}"
    count = Transfer.hold("", "spent", counter, amount_to_count(payment), timeout_s=window_s)
    # Beside a voided hold, `post_transaction` captures nothing, and so cannot make the amount count for ever.
    guard = [Transfer.hold("", "spent", counter, 0, timeout_s=0), Transfer.void("", f"{payment.id}:limit/2")]
    return Transaction(
        f"{payment.id}:limit", [payment, count, *guard], [Condition(counter, balance_max=limit, with_holds=True)]
    )


def pay_within_limit(client: Client, payment: Transfer, *, period: str, limit: int) -> TransactionOutcome:
    """Pay unless the payer's total for a period of the calendar would pass the limit. Open "spent" first."""
    counter = f"spent:{payment.debit_account}:{period}"
    count = Transfer("", "spent", counter, amount_to_count(payment))
    (spent,) = client.lookup_accounts(["spent"])
    if spent is None:
        raise ValueError('found no account "spent", expected one in the currency of the limit')
    client.create_account(Account(counter, spent.currency)).raise_for_refusal()
    limited = Transaction(f"{payment.id}:limit", [payment, count], [Condition(counter, balance_max=limit)])
    return client.create_transaction(limited)


def amount_to_count(payment: Transfer) -> int:
    if payment.flags & TransferFlag.PENDING:
        raise ValueError(f"found the hold {payment.id}, which could be raised later: limit its capture instead")
    is_other_kind = payment.target_id and not payment.flags & TransferFlag.POST_PENDING
    if is_other_kind or payment.amount is None or not payment.debit_account:
        raise ValueError(f"found {payment.id}, expected a payment or a capture with its debit account and amount")
    return payment.amount


# ---- undoing many payments


def reversals(client: Client, payment_ids: Iterable[str], *, attempt: int = 1) -> list[Transfer]:
    """Return requests that send back what is left of each payment. No attempt can send back more than was paid.

    Refunds among the ids are skipped, because undoing one would charge the payer again.
    """
    requests, flags = [], TransferFlag.REVERSAL | TransferFlag.TAKE_REST
    for ids in batched(payment_ids, 1000, strict=False):
        for id_, paid in zip(ids, client.lookup_transfers(ids), strict=True):
            if paid is None or not paid.flags & TransferFlag.REVERSAL:
                # The payment's id may already have the greatest length that an id can have.
                short_id = hashlib.sha256(id_.encode()).hexdigest()[:32]
                requests.append(Transfer(f"undo{attempt}-{short_id}", "", "", None, flags=flags, target_id=id_))
    return requests


# ---- a migration beside a live service


def as_imported(client: Client, rows: Iterable[Account | Transfer], *, after: int) -> list[Account | Transfer]:
    """Return the old system's new rows as an import, whose times ascend from `after`, the last time of the one before.

    A row that was committed late gets a later time than its own. That can overdraw an account for a moment, so the
    payments are forced. If that time is on a later day of the ledger, the payment gets its own day as the value date.
    """
    zone = timezone(timedelta(minutes=client.period().offset_minutes))
    imported = []
    for row in sorted(rows, key=lambda row: (row.timestamp, isinstance(row, Transfer))):
        after = max(after + 1, row.timestamp)
        if isinstance(row, Transfer) and not row.flags & (TransferFlag.PENDING | TransferFlag.VOID_PENDING):
            day, booked = (to_datetime(time).astimezone(zone).date() for time in (row.timestamp, after))
            value_date = row.value_date or (day if day < booked else None)
            row = replace(row, flags=row.flags | TransferFlag.FORCED, value_date=value_date)
        flags = AccountFlag.IMPORTED if isinstance(row, Account) else TransferFlag.IMPORTED
        imported.append(replace(row, timestamp=after, flags=row.flags | flags))
    return imported


# ---- standing orders


def instalments_due(order: Transfer, *, first: date, every_days: int, today: date) -> list[Transfer]:
    """Return every instalment up to today. Each has its day in its id, so any number of schedulers may send them."""
    days = [first + timedelta(days=passed) for passed in range(0, (today - first).days + 1, every_days)]
    return [replace(order, id=f"{order.id}:{day}") for day in days]


# ---- dry runs


def dry_run(client: Client, transaction: Transaction) -> TransactionOutcome:
    """Return what the real rules say to the transaction, on a copy of its accounts in memory."""
    if transaction.reverses or any(leg.target_id for leg in transaction.legs):
        raise ValueError("found a capture, void or refund, expected only new transfers and holds")
    ids = {id_ for leg in transaction.legs for id_ in (leg.debit_account, leg.credit_account)}
    ids |= {condition.account_id for condition in transaction.conditions}
    with InMemoryClient() as copy:
        for account in filter(None, client.lookup_accounts(sorted(ids))):
            copy_account(account, copy)
        return copy.create_transaction(transaction)


def copy_account(account: AccountRecord, copy: Client) -> None:
    id_, other = account.id, f"dry-run:{account.currency}"
    limit: dict[str, Any] = {} if account.overdraft_limit is None else {"overdraft_limit": 2**62}
    opened = [Account(other, account.currency), Account(id_, account.currency, flags=account.flags, **limit)]
    copy.create_accounts(opened).raise_for_refusal()
    totals = [
        Transfer(new_id(), other, id_, account.credits_posted, flags=TransferFlag.FORCED),
        Transfer(new_id(), id_, other, account.debits_posted, flags=TransferFlag.FORCED),
        Transfer.hold(new_id(), other, id_, account.credits_pending, timeout_s=0),
        Transfer.hold(new_id(), id_, other, account.debits_pending, timeout_s=0),
    ]
    copy.create_transfers(totals).raise_for_refusal()
    if account.overdraft_limit is not None:
        copy.operate(OperatorAction.FORCE_OVERDRAFT_LIMIT, id_, account.overdraft_limit)
    if account.status == "frozen":
        copy.operate(OperatorAction.FREEZE, id_, only=account.freeze_only)


# ---- checkpoints for auditors


def checkpoint(changes: Iterable[Change], up_to: int) -> str:
    """Hash the events up to a sequence number. An auditor keeps the result, and computes it again later."""
    digest = hashlib.sha256()
    for change in changes:
        fields: list[object] = [change.sequence, change.kind, change.time, change.by, change.account_id]
        if moved := change.transfer:
            fields += [moved.id, moved.debit_account, moved.credit_account, moved.amount, moved.currency]
            fields += [moved.flags, moved.target_id, moved.reference, moved.metadata]
        digest.update(json.dumps(fields, sort_keys=True).encode())
        if change.sequence == up_to:
            return digest.hexdigest()
    raise ValueError(f"the events lack number {up_to}")
