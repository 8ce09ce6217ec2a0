"""Formats statements and totals as rows of CSV, which are the same from the command line and over HTTP."""

import io
from collections.abc import Iterable
from typing import Final

import msgspec

from raftpay import money
from raftpay.client.period_sums import PeriodTotals
from raftpay.client.periods import Period
from raftpay.client.statement import StatementLine
from raftpay.ledger import GroupTotals
from raftpay.payment_files.csv_writer import CsvWriter
from raftpay.payment_files.iso20022.values import END_TO_END_ID, time_text

# The columns of a statement. Those from `id` to `reference` have the same names as in a file for `raftpay pay`.
_LINE_COLUMNS: Final = (
    *("time", "id", "debit_account", "credit_account", "amount", "currency", "code", "reference"),
    *("kind", "change", "balance", END_TO_END_ID, "metadata"),
)
# The columns of a report of totals, which has one row for each group of accounts and currency.
SUMS: Final = ("balance", "debits_posted", "credits_posted", "debits_pending", "credits_pending")
GROUP_COLUMNS: Final = ("group", "currency", "accounts", *SUMS)
# The columns of a report of totals for a period.
PERIOD_SUMS: Final = ("opening", "debits", "credits", "closing")
PERIOD_COLUMNS: Final = ("group", "currency", "accounts", *PERIOD_SUMS)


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
    """Return the totals of one group of accounts as cells, in the order of GROUP_COLUMNS or PERIOD_COLUMNS."""
    sums = [getattr(line, name) for name in (PERIOD_SUMS if isinstance(line, PeriodTotals) else SUMS)]
    figures = [money.format(figure, line.currency, exponent=decimals) for figure in sums]
    return line.group, line.currency, str(line.accounts), *figures


def pairs_text(metadata: dict[str, str]) -> str:
    """Return metadata as JSON for one cell, or "" if there is none."""
    return msgspec.json.encode(metadata).decode() if metadata else ""


def encode_csv(rows: Iterable[Iterable[object]]) -> bytes:
    CsvWriter(text := io.StringIO(newline="")).writerows(rows)
    return text.getvalue().encode()
