"""Checks the totals rows of a table against the lines above them."""

import re
from collections.abc import Iterable
from decimal import Decimal

from raftpay import money
from raftpay.errors import ConfigError
from raftpay.money import written
from raftpay.payments.formats.amounts import AmountReader
from raftpay.payments.formats.columns import ColumnMapping
from raftpay.payments.formats.records import TableRow
from raftpay.payments.formats.shown import NumberCell
from raftpay.payments.formats.survey import TableSurvey


def check_totals(
    name: str, columns: ColumnMapping, survey: TableSurvey, amounts: AmountReader, rows: Iterable[TableRow]
) -> list[str]:
    """Raises ConfigError if a totals row is neither the sum of all lines above it, nor of those since the last.

    Returns what to say about them. They are not checked if an amount is malformed.
    """
    totals = {line: cell for line, cell in survey.skipped_rows.items() if cell is not None}
    if not totals:
        return []
    is_complete = True
    # By currency, and under "" for all.
    overall: dict[str, Decimal] = {}
    section: dict[str, Decimal] = {}
    for line, cells, _, _ in rows:
        fields = {ours: cells[place] for ours, place in columns.places.items() if place < len(cells)}
        currency = written.currency_code(fields.get("currency") or columns.values.get("currency", ""))
        if line in totals:
            named = [each for each in re.findall(r"\b[A-Z]{3}\b", " ".join(cells).upper()) if each in overall]
            unit = named[0] if named else ""
            if is_complete:
                sums = [overall.get(unit, Decimal()), *([section.pop(unit)] if unit in section else [])]
                places = max((amounts.places(each) for each in overall if each), default=3)
                _check_total(f"{name}, line {line}", totals[line], amounts, sums, places)
        elif line not in survey.skipped_rows:
            value = _value(amounts, fields.get(columns.amount, ""), currency)
            is_complete &= value is not None or (columns.amount == "overdraft_limit" and not fields.get(columns.amount))
            for each in (overall, section):
                for unit in {"", currency}:
                    each[unit] = each.get(unit, Decimal()) + (value or 0)
    return [f"the total in line {', '.join(map(str, list(totals)[:5]))} agrees"] if is_complete else []


def find_subtotals(
    columns: ColumnMapping, survey: TableSurvey, amounts: AmountReader, rows: Iterable[TableRow]
) -> set[int]:
    """The labelled lines that add up those above them: all, those since the last, or those of their payee."""
    found, payee = set[int](), ""
    overall = section = of_payee = Decimal()
    for line, cells, _, _ in rows if survey.labelled else ():
        fields = {ours: cells[place] for ours, place in columns.places.items() if place < len(cells)}
        currency = written.currency_code(fields.get("currency") or columns.values.get("currency", ""))
        value = _value(amounts, fields.get(columns.amount, ""), currency) or Decimal()
        is_sum = any(_agree(value, each, amounts.places(currency)) for each in (overall, section, of_payee))
        if line in survey.labelled and value and is_sum:
            found.add(line)
            section = of_payee = Decimal()
        elif line not in survey.skipped_rows:
            of_payee = value + (of_payee if fields.get("credit_account", "") == payee else 0)
            overall, section, payee = overall + value, section + value, fields.get("credit_account", "")
    return found


def _agree(said: Decimal, exact: Decimal, places: int) -> bool:
    """A sum of many floats has noise in its last digits. That never excuses half a minor unit."""
    return abs(said - exact) <= max(exact / 10**15, min(exact / 10**9, Decimal("0.4").scaleb(-places)))


def _value(amounts: AmountReader, cell: str, currency: str) -> Decimal | None:
    found = written.split_amount(cell)
    try:
        return None if found is None else Decimal(found.readings[amounts.mark_of(cell, found, currency)])
    except money.AmountError:
        return None


def _check_total(where: str, cell: str, amounts: AmountReader, sums: list[Decimal], places: int) -> None:
    found = written.split_amount(cell)
    assert found is not None
    mark = "." if isinstance(cell, NumberCell) else amounts.mark
    said = [found.readings[mark]] if mark in found.readings else found.readings.values()
    if not any(_agree(Decimal(one), each, places) for one in said for each in sums):
        raise ConfigError(
            f"{where}: the total is {cell.strip()}, but the lines above it add up to "
            f"{sums[0]}. Nothing was sent. A line may be missing or altered: correct it, or the total"
        )
