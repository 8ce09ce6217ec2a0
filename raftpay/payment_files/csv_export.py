"""Formats statements and totals as rows of CSV, which are the same from the command line and over HTTP."""

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Final

import msgspec

from raftpay.client.period_sums import PeriodTotals
from raftpay.client.periods import Period
from raftpay.client.statement import StatementLine
from raftpay.model import GroupTotals, money
from raftpay.payment_files.csv_writer import csv_of_columns
from raftpay.payment_files.iso20022.values import END_TO_END_ID, time_text

# The columns of a statement. Those from `id` to `reference` have the same names as in a file for `raftpay pay`.
LINE_COLUMNS: Final = (
    *("time", "id", "debit_account", "credit_account", "amount", "currency", "code", "reference"),
    *("kind", "change", "balance", END_TO_END_ID, "metadata", "value_date"),
)
# The columns of a report of totals, which has one row for each group of accounts and currency.
SUMS: Final = ("balance", "debits_posted", "credits_posted", "debits_pending", "credits_pending")
GROUP_COLUMNS: Final = ("group", "currency", "accounts", *SUMS)
# The columns of a report of totals for a period.
PERIOD_SUMS: Final = ("opening", "debits", "credits", "closing")
PERIOD_COLUMNS: Final = ("group", "currency", "accounts", *PERIOD_SUMS)


def lines_csv(lines: Sequence[StatementLine], period: Period, decimals: int) -> str:
    """Return a page of a statement as CSV, in the order of LINE_COLUMNS. `decimals` are those of its currency."""
    transfers = [line.transfer for line in lines]
    columns: list[Sequence[object]] = [
        [time_text(transfer.timestamp) for transfer in transfers],
        [transfer.id for transfer in transfers],
        [transfer.debit_account for transfer in transfers],
        [transfer.credit_account for transfer in transfers],
        [money.format(transfer.amount, transfer.currency, exponent=decimals) for transfer in transfers],
        [transfer.currency for transfer in transfers],
        [transfer.code for transfer in transfers],
        [transfer.reference for transfer in transfers],
        [line.kind for line in lines],
        [money.format(line.change, line.transfer.currency, exponent=decimals) for line in lines],
        [money.format(line.balance, line.transfer.currency, exponent=decimals) for line in lines],
        [transfer.metadata.get(END_TO_END_ID, "") for transfer in transfers],
        [pairs_text(transfer.metadata) for transfer in transfers],
        [period.value_date(transfer) or "" for transfer in transfers],
    ]
    return csv_of_columns(columns)


def group_columns(lines: Sequence[GroupTotals], decimals_of: Callable[[str], int]) -> list[list[str]]:
    """Return the totals of groups of accounts as columns of text, in the order of GROUP_COLUMNS or PERIOD_COLUMNS."""
    currencies = [line.currency for line in lines]
    decimals = {currency: decimals_of(currency) for currency in set(currencies)}
    exponents = [decimals[currency] for currency in currencies]
    names = PERIOD_SUMS if lines and isinstance(lines[0], PeriodTotals) else SUMS
    sums = [money.format_all(map(attrgetter(name), lines), exponents) for name in names]
    return [[line.group for line in lines], currencies, [str(line.accounts) for line in lines], *sums]


def groups_csv(lines: Sequence[GroupTotals], decimals_of: Callable[[str], int]) -> str:
    """Return the totals of groups of accounts as CSV, with the columns of `group_columns`."""
    groups, currencies, *numbers = group_columns(lines, decimals_of)
    return csv_of_columns([groups, currencies], numbers=numbers)


def pairs_text(metadata: dict[str, str]) -> str:
    """Return metadata as JSON for one cell, or "" if there is none."""
    return msgspec.json.encode(metadata).decode() if metadata else ""
