"""Formats the ledger's data as rows of CSV, with amounts in the decimals of their currency.

Transfers and accounts become lines that `raftpay pay` and `raftpay account load` can read back, for the files that
`raftpay reconcile` writes. Statements and totals become reports that are the same from the command line and over HTTP.
"""

import io
from collections.abc import Iterable
from operator import attrgetter
from typing import Final

import msgspec

from raftpay import money
from raftpay.app.periods import Period
from raftpay.app.statement import StatementLine
from raftpay.ledger import AccountRecord, GroupTotals, Transfer
from raftpay.ledger.flags import PENDING
from raftpay.money.units import NO_UNITS, Units
from raftpay.payment_files.csv_writer import CsvWriter
from raftpay.payment_files.forms import ACCOUNT_FLAGS, TIMEOUT_S_MAX
from raftpay.payment_files.iso20022.values import END_TO_END_ID, time_text

PAYMENT_COLUMNS: Final = (
    "debit_account",
    "credit_account",
    "amount",
    "currency",
    "id",
    "code",
    "reference",
    "pending",
    "timeout_s",
)
ACCOUNT_COLUMNS: Final = ("id", "currency", "code", "reference", "flags", "overdraft_limit")


def fits_in_line(payment: Transfer) -> bool:
    """Return whether a line of a payments file can express this transfer's flags and timeout exactly."""
    return payment.flags in (0, PENDING) and payment.timeout_s <= TIMEOUT_S_MAX


def payment_line(payment: Transfer, units: Units = NO_UNITS) -> list[str]:
    """Return a transfer as the cells of one CSV line, in the order of PAYMENT_COLUMNS."""
    return [
        payment.debit_account,
        payment.credit_account,
        money.format(payment.amount or 0, payment.currency, exponent=units.get(payment.currency)),
        payment.currency,
        payment.id,
        str(payment.code),
        payment.reference,
        "true" if payment.flags else "",
        str(payment.timeout_s or ""),
    ]


def account_line(account: AccountRecord, units: Units = NO_UNITS) -> list[str]:
    """Return an account as the cells of one CSV line, in the order of ACCOUNT_COLUMNS.

    The flags `linked` and `imported` are left out, because an accounts file cannot set them.
    """
    limit = account.overdraft_limit
    return [
        account.id,
        account.currency,
        str(account.code),
        account.reference,
        "|".join(name for name, flag in ACCOUNT_FLAGS.items() if account.flags & flag),
        money.format(limit, account.currency, exponent=units.get(account.currency)) if limit else "",
    ]


# The columns of a statement. Those from `id` to `reference` have the same names as in a file for `raftpay pay`.
_LINE_COLUMNS: Final = (
    *("time", "id", "debit_account", "credit_account", "amount", "currency", "code", "reference"),
    *("kind", "change", "balance", END_TO_END_ID, "metadata"),
)
# The columns of a report of totals, which has one row for each group of accounts and currency.
SUMS: Final = ("balance", "debits_posted", "credits_posted", "debits_pending", "credits_pending")
GROUP_COLUMNS: Final = ("group", "currency", "accounts", *SUMS)
_sums_of: Final = attrgetter(*SUMS)


def line_columns(period: Period) -> tuple[str, ...]:
    """Return the column names of a statement. Only a statement by value date has the column `value_date`.

    Adding it to other statements would break existing programs that load them into tables with fixed columns.
    """
    # A period has `days` only if it selects transfers by value date.
    return (*_LINE_COLUMNS, "value_date") if period.days else _LINE_COLUMNS


def line_cells(line: StatementLine, period: Period, decimals: int) -> tuple[object, ...]:
    """Return one line of a statement as cells, in the order of `line_columns`. `decimals` are its currency's."""
    transfer = line.transfer
    currency = line.transfer.currency
    amount, change, balance = (
        money.format(minor, currency, exponent=decimals) for minor in (transfer.amount, line.change, line.balance)
    )
    return (
        *(time_text(transfer.timestamp), transfer.id, transfer.debit_account, transfer.credit_account),
        *(amount, currency, transfer.code, transfer.reference, line.kind, change, balance),
        *(transfer.metadata.get(END_TO_END_ID, ""), pairs_text(transfer.metadata)),
        *([period.value_date(transfer)] if period.days else []),
    )


def group_cells(line: GroupTotals, decimals: int) -> tuple[str, ...]:
    """Return the totals of one group of accounts as cells, in the order of GROUP_COLUMNS."""
    figures = [money.format(figure, line.currency, exponent=decimals) for figure in _sums_of(line)]
    return line.group, line.currency, str(line.accounts), *figures


def pairs_text(metadata: dict[str, str]) -> str:
    """Return metadata as JSON for one cell, or "" if there is none."""
    return msgspec.json.encode(metadata).decode() if metadata else ""


def encode_csv(rows: Iterable[Iterable[object]]) -> bytes:
    CsvWriter(text := io.StringIO(newline="")).writerows(rows)
    return text.getvalue().encode()
