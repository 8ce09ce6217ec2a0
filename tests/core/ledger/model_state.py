"""What the naive model remembers, and what can be asked of it. No rule of the ledger is here: those are in model.py.

Nothing is kept that can be found out: balances, what is reversed and what is closed are summed or searched over all
transfers each time they are asked for. Written from the contract alone, without a look at raftpay's own code.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from msgspec import structs

from raftpay.model import (
    Access,
    Account,
    AccountFlag,
    AccountQuery,
    AccountRecord,
    AccountsQuery,
    BalanceRecord,
    CurrencyTotals,
    Receipt,
    Transfer,
    TransferFlag,
    TransferQuery,
    TransferRecord,
)

SECOND = 10**9
# Plain integers: an IntFlag costs a microsecond at each test of a bit.
PENDING = int(TransferFlag.PENDING)
POST = int(TransferFlag.POST_PENDING)
VOID = int(TransferFlag.VOID_PENDING)
REVERSAL = int(TransferFlag.REVERSAL)
CLOSING_DEBIT = int(TransferFlag.CLOSING_DEBIT)
CLOSING_CREDIT = int(TransferFlag.CLOSING_CREDIT)
CLOSED = int(AccountFlag.CLOSED)
BALANCES = ("debits_pending", "debits_posted", "credits_pending", "credits_posted")


def is_id(text: str) -> bool:
    return 1 <= len(text) <= 64 and all("!" <= character <= "~" for character in text)


def is_metadata(pairs: dict[str, str] | None) -> bool:
    size = len(json.dumps(pairs, ensure_ascii=False, separators=(",", ":")).encode())
    are_short = all(1 <= len(key) <= 40 and len(value) <= 255 for key, value in (pairs or {}).items())
    return are_short and len(pairs or {}) <= 16 and size <= 8192


def expires_at(transfer: Transfer, created_at: int) -> int:
    return created_at + transfer.timeout_s * SECOND


@dataclass
class ModelState:
    """Items are kept as they were asked for, with everything that they left open filled in."""

    accounts: dict[str, Account] = field(default_factory=dict)
    transfers: dict[str, Transfer] = field(default_factory=dict)
    ended: dict[str, str] = field(default_factory=dict)  # pending transfer → posted, voided, expired
    failed: dict[str, Receipt] = field(default_factory=dict)  # spent id → why
    transactions: dict[str, Any] = field(default_factory=dict)  # id → model_transactions.Made
    transaction_of: dict[str, str] = field(default_factory=dict)  # leg → its transaction
    makers: dict[str, str] = field(default_factory=dict)  # transfer → caller
    openers: dict[str, str] = field(default_factory=dict)  # account → caller
    metadata: dict[str, dict[str, str]] = field(default_factory=dict)  # account → its current pairs
    access: dict[str, Access] = field(default_factory=dict)
    # The direction and the reason of each present freeze.
    frozen: dict[str, tuple[str, str]] = field(default_factory=dict)
    freezes: dict[str, list[tuple[str, str]]] = field(
        default_factory=dict
    )  # account → directions and reasons, in order
    freeze_ids: dict[tuple[str, str], tuple[object, int]] = field(default_factory=dict)  # → the request and its time
    limits: dict[str, int] = field(default_factory=dict)  # as the operator set them
    history: list[tuple[str, BalanceRecord]] = field(default_factory=list)  # account → its balances since then
    last_expiry_at: int = 0
    deadlines: dict[str, int] = field(default_factory=dict)  # continuation → when it expires, or 0
    totals: dict[str, int] = field(default_factory=dict)  # continuation or adjustment → hold_total
    is_partial_refund: dict[str, bool] = field(default_factory=dict)  # known only after a reversed refund
    period: dict[str, int] = field(default_factory=dict)  # "closed" and "offset"

    def copy(self) -> ModelState:
        return ModelState(*[type(part)(part) for part in vars(self).values()])

    # What follows from the transfers.

    def balances(self, account_id: str) -> dict[str, int]:
        sums = dict.fromkeys(BALANCES, 0)
        for transfer in self.transfers.values():
            if transfer.flags & VOID or transfer.id in self.ended:
                continue
            kind = "pending" if transfer.flags & PENDING else "posted"
            if transfer.debit_account == account_id:
                sums[f"debits_{kind}"] += transfer.amount
            if transfer.credit_account == account_id:
                sums[f"credits_{kind}"] += transfer.amount
        return sums

    def holds_still_open(self) -> Iterator[Transfer]:
        return (t for t in self.transfers.values() if t.flags & PENDING and t.id not in self.ended)

    def rows_of(self, hold_id: str) -> list[Transfer]:
        """A hold and its continuations, by the id of any of them."""
        rows = [self.transfers[hold_id.split()[0]]]
        while continuation := self.transfers.get(f"{rows[0].id} {len(rows)}"):
            rows.append(continuation)
        return rows

    def newest(self, target_id: str) -> Transfer | None:
        known = self.transfers.get(target_id)
        return self.rows_of(target_id)[-1] if known and known.flags & PENDING else known

    def captures(self, hold_id: str) -> list[Transfer]:
        ids = [row.id for row in self.rows_of(hold_id)]
        return [t for t in self.transfers.values() if t.flags & POST and t.target_id in ids]

    def captured(self, hold_id: str) -> int:
        return sum(t.amount for t in self.captures(hold_id))

    def deadline(self, hold: Transfer) -> int:
        return self.deadlines.get(hold.id, expires_at(hold, hold.timestamp) if hold.timeout_s else 0)

    def next_expiry(self) -> int | None:
        return min((self.deadline(t) for t in self.holds_still_open() if t.timeout_s), default=None)

    def counts(self) -> dict[str, int]:
        holds = sum(1 for _ in self.holds_still_open())
        return {"accounts": len(self.accounts), "transfers": len(self.transfers), "pendings": holds}

    def reversed_amount(self, transfer_id: str) -> int:
        reversals = (t for t in self.transfers.values() if t.flags & REVERSAL)
        return sum(t.amount for t in reversals if t.target_id == transfer_id)

    def net_refund(self, transfer_id: str) -> int:
        reversals = (t for t in self.transfers.values() if t.flags & REVERSAL and t.target_id == transfer_id)
        return sum(t.amount - self.net_refund(t.id) for t in reversals)

    def is_closed(self, account_id: str) -> bool:
        return bool(self.accounts[account_id].flags & CLOSED) or any(
            (t.flags & CLOSING_DEBIT and t.debit_account == account_id)
            or (t.flags & CLOSING_CREDIT and t.credit_account == account_id)
            for t in self.transfers.values()
            if self.ended.get(t.id) in (None, "posted")
        )

    def status(self, account_id: str) -> str:
        if self.is_closed(account_id):
            return "closed"
        return "frozen" if account_id in self.frozen else "open"

    def limit(self, account_id: str) -> int:
        return self.limits.get(account_id, self.accounts[account_id].overdraft_limit)

    def remember(self, account_ids: Sequence[str], timestamp: int, transfer_id: str) -> None:
        for account_id in account_ids:
            record = BalanceRecord(timestamp, **self.balances(account_id), transfer_id=transfer_id)
            self.history.append((account_id, record))

    # What can be asked. Lists are whole: the model knows no pages.

    def lookup_account(self, account_id: str) -> AccountRecord | None:
        account = self.accounts.get(account_id)
        only, reason = self.frozen.get(account_id, ("", ""))
        return account and AccountRecord(
            id=account.id,
            currency=account.currency,
            code=account.code,
            reference=account.reference,
            flags=account.flags,
            overdraft_limit=self.limit(account_id),
            status=self.status(account_id),
            created_at=account.timestamp,
            **self.balances(account_id),
            metadata=self.metadata[account_id],
            by=self.openers[account_id],
            freeze_only=only,
            freeze_reason=reason,
        )

    def lookup_transfer(self, transfer_id: str) -> TransferRecord | None:
        record = self.row(transfer_id)
        if record is None or record.flags & VOID or (record.flags & PENDING and " " in record.id):
            return record
        if not record.flags & PENDING:
            return structs.replace(record, refunded=self.net_refund(transfer_id))
        newest = self.newest(transfer_id)
        return structs.replace(
            record,
            pending_status=self.ended.get(newest.id, "pending"),
            captured=self.captured(transfer_id),
            remaining=0 if newest.id in self.ended else newest.amount,
            expires_at=self.deadline(newest),
            last_amount=self.totals.get(newest.id, newest.amount),
        )

    def open_holds(self, account_id: str) -> list[TransferRecord]:
        holds = (t for t in self.holds_still_open() if account_id in ("", t.debit_account, t.credit_account))
        return [self.lookup_transfer(t.id.split()[0]) for t in holds]

    def row(self, transfer_id: str) -> TransferRecord | None:
        transfer = self.transfers.get(transfer_id)
        return transfer and TransferRecord(
            id=transfer.id,
            debit_account=transfer.debit_account,
            credit_account=transfer.credit_account,
            amount=transfer.amount,
            currency=transfer.currency,
            code=transfer.code,
            reference=transfer.reference,
            flags=transfer.flags,
            target_id=transfer.target_id,
            timeout_s=transfer.timeout_s,
            timestamp=transfer.timestamp,
            pending_status=self.ended.get(transfer_id, "pending") if transfer.flags & PENDING else "",
            metadata=transfer.metadata or {},
            by=self.makers[transfer_id],
            transaction_id=self.transaction_of.get(transfer_id, ""),
            value_date=transfer.value_date,
            hold_total=self.totals.get(transfer_id, 0),
        )

    def listed(self, transfer_id: str) -> TransferRecord:
        record = self.row(transfer_id)
        if not record.flags & PENDING:
            return record
        return structs.replace(record, pending_status=self.ended.get(self.newest(record.hold_id).id, "pending"))

    def account_transfers(self, query: AccountQuery) -> list[TransferRecord]:
        sides = {"debit": ["debit_account"], "credit": ["credit_account"], "": ["debit_account", "credit_account"]}
        found = [
            self.listed(t.id)
            for t in self.transfers.values()
            if query.account_id in [getattr(t, side) for side in sides[query.direction]]
            and query.time_from <= t.timestamp <= query.time_to
            and query.code in (None, t.code)
        ]
        return found[::-1] if query.newest_first else found

    def account_balances(self, query: AccountQuery) -> list[BalanceRecord]:
        after = {record.transfer_id: record for account, record in self.history if account == query.account_id}
        return [after[transfer.id] for transfer in self.account_transfers(query)]

    def balance_at(self, account_id: str, time: int) -> BalanceRecord | None:
        past = [record for account, record in self.history if account == account_id and record.timestamp <= time]
        return past[-1] if past and self.accounts[account_id].timestamp <= time else None

    def query_transfers(self, query: TransferQuery) -> list[TransferRecord]:
        found = [
            self.listed(t.id)
            for t in self.transfers.values()
            if query.reference in (None, t.reference)
            and query.code in (None, t.code)
            and query.currency in (None, t.currency)
            and (query.metadata or {}).items() <= (t.metadata or {}).items()
            and query.time_from <= t.timestamp <= query.time_to
        ]
        return found[::-1] if query.newest_first else found

    def list_accounts(self, query: AccountsQuery) -> list[AccountRecord]:
        return [
            self.lookup_account(account.id)
            for account in self.accounts.values()
            if account.id.startswith(query.prefix)
            and query.currency in (None, account.currency)
            and query.status in (None, self.status(account.id))
            and (query.metadata or {}).items() <= self.metadata[account.id].items()
        ]

    def trial_balance(self) -> list[CurrencyTotals]:
        totals = []
        for currency in sorted({account.currency for account in self.accounts.values()}):
            accounts = [account.id for account in self.accounts.values() if account.currency == currency]
            balances = [self.balances(account_id) for account_id in accounts]
            sums = {name: sum(balance[name] for balance in balances) for name in BALANCES}
            totals.append(CurrencyTotals(currency, len(accounts), **sums))
        return totals
