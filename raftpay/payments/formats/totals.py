"""Checks the totals rows of a table against the lines above them."""

import re
from collections.abc import Iterable
from decimal import Decimal

from raftpay import money
from raftpay.errors import ConfigError
from raftpay.money import written
from raftpay.payments.formats.amounts import Amounts
from raftpay.payments.formats.columns import Columns
from raftpay.payments.formats.records import Record
from raftpay.payments.formats.survey import Survey


def check_totals(name: str, columns: Columns, survey: Survey, amounts: Amounts, rows: Iterable[Record]) -> list[str]:
    """Raises ConfigError if a totals row is neither the sum of all lines above it, nor of those since the last.

    Returns what to say about them. They are not checked if an amount is malformed.
    """
    totals = {line: cell for line, cell in survey.aside.items() if cell is not None}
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
                _check(
                    f"{name}, line {line}", totals[line], amounts, overall.get(unit, Decimal()), section.pop(unit, None)
                )
        elif line not in survey.aside:
            value = _value(amounts, fields.get(columns.amount, ""), currency)
            is_complete &= value is not None or (columns.amount == "overdraft_limit" and not fields.get(columns.amount))
            for sums in (overall, section):
                for unit in {"", currency}:
                    sums[unit] = sums.get(unit, Decimal()) + (value or 0)
    return [f"the total in line {', '.join(map(str, list(totals)[:5]))} agrees"] if is_complete else []


def _value(amounts: Amounts, cell: str, currency: str) -> Decimal | None:
    found = written.split(cell)
    try:
        return None if found is None else Decimal(found.readings[amounts.mark_of(cell, found, currency)])
    except money.AmountError:
        return None


def _check(where: str, cell: str, amounts: Amounts, overall: Decimal, section: Decimal | None) -> None:
    found = written.split(cell)
    assert found is not None
    mark = "." if type(cell) is not str else amounts.mark
    said = [found.readings[mark]] if mark in found.readings else found.readings.values()
    # A sum that a program made of floats has noise in its last digits.
    sums = [each for each in (overall, section) if each is not None]
    if not any(abs(Decimal(one) - each) <= each / 10**15 for one in said for each in sums):
        raise ConfigError(
            f"{where}: the total is {cell.strip()}, but the lines above it add up to "
            f"{overall}. Nothing was sent. A line may be missing or altered: correct it, or the total"
        )
