"""Refuses a table for a column that is not read: for an unknown name, or for a warning sign such as "cancelled".

Only --ignore and --ignore-columns turn the search for such signs off. So a refusal that suggests one of them first
reads the whole table, and names every sign that the option would let through.
"""

import datetime
import re
import shlex
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from raftpay import money
from raftpay.errors import ConfigError
from raftpay.money import notation
from raftpay.payment_files.formats.columns import (
    HARMLESS_COLUMNS,
    PAYMENT_ALIASES,
    ColumnMapping,
    column_key,
    is_statement_column,
    map_effects,
    quoted,
    unknown_columns,
)
from raftpay.payment_files.formats.csv_reader import TableRow, cell_at
from raftpay.payment_files.options import Noun, PayOptions, due_clock, machine_clock

# PAY_DAY_COLUMN matches the names of columns that may contain a payment date. STATUS_COLUMN matches the names of
# columns whose values may exclude some lines from payment, such as "status" or "paid".
PAY_DAY_COLUMN: Final = re.compile(
    "^(date|datum|fecha|日期)$|pay|value|valuta|transfer|zahl|ueberweis|paiement|付款|发放"
)
STATUS_COLUMN: Final = re.compile(
    "status|statut|estado|状态|sollhaben|debitcredit|creditdebit|借贷|收支|direction|richtung|approved$|freigabe$|freigegeben$"
    "|^(sh|dc|drcr|crdr|pay|paid|bezahlt|done|erledigt|hold|onhold|skip|blocked|gesperrt|cancell?ed|storno|storniert)$"
)
NOT_TO_PAY: Final = frozenset(
    [
        "paid",
        "already paid",
        "cancelled",
        "canceled",
        "void",
        "voided",
        "rejected",
        "declined",
        "blocked",
        "on hold",
        "do not pay",
        "bezahlt",
        "storniert",
        "storno",
        "gesperrt",
        "abgelehnt",
        "nicht zahlen",
        "payé",
        "annulé",
        "pagado",
        "anulado",
        "已付款",
        "已支付",
        "已取消",
        "作废",
    ]
)
# A message shows this many values and line numbers for each kind of sign in a column, and counts the rest.
_SHOWN_MAX: Final = 10
_DATE: Final = re.compile(r"([0-9]{1,4})([-./年]) ?([0-9]{1,2})[-./月] ?([0-9]{1,4})").match
_NAMES_ACCOUNT: Final = re.compile("account|iban|konto|compte|账").search


@dataclass(slots=True)
class _Cells:
    """Some cells of one column: their number, and the first few of their values and line numbers."""

    count: int = 0
    values: list[str] = field(default_factory=list)
    lines: list[int] = field(default_factory=list)

    def add(self, line: int, cell: str) -> None:
        self.count += 1
        if len(self.lines) < _SHOWN_MAX:
            self.lines.append(line)
        if cell not in self.values and len(self.values) <= _SHOWN_MAX:
            self.values.append(cell)

    def __str__(self) -> str:
        values = quoted(self.values[:_SHOWN_MAX]) + (" and other values" if len(self.values) > _SHOWN_MAX else "")
        more = f" and {self.count - len(self.lines):,} more" if self.count > len(self.lines) else ""
        return f"{values} in {'line' if self.count == 1 else 'lines'} {', '.join(map(str, self.lines))}{more}"


# The cells with a warning sign, by their column's name and the objection to them, in the order of the table.
# The objection "" is for the other cells of a column that holds a status.
_Signs = dict[tuple[str, str], _Cells]


def check_unused_names(columns: ColumnMapping, rows: Iterable[TableRow], options: PayOptions) -> None:
    """Raise ConfigError if the header has an unknown column."""
    if not (unknown := unknown_columns(columns, options)):
        return
    first, *others = unknown
    form = columns.form
    hint = f"did you mean {first.similar}? " if first.similar else ""
    parts = [
        f"{options.path}, line {columns.line or 1}: the header has a column {first.name[:40]!r} that means nothing "
        f"here: {hint}expected {', '.join(form.required)}, optionally {', '.join(form.optional)}"
    ]
    if others:
        names = (repr(one.name[:40]) + (f" (did you mean {one.similar}?)" if one.similar else "") for one in others)
        parts.append(f"Also unknown: {', '.join(names)}")
    if signs := _find_signs(columns, rows, options):
        parts.append(f"Lines are paid whatever an ignored column says, and {_described(signs)}")
    if first.alias_of:
        option = shlex.quote(f"{first.alias_of}={first.name}")
        parts.append(f"To use {first.name[:40]!r}: --map {option}{map_effects(columns, options, first.alias_of)}")
    parts.append(f"To ignore one column: --ignore {shlex.quote(first.name)}. To ignore all of them: --ignore-columns")
    raise ConfigError(". ".join(parts))


def check_unused_cells(columns: ColumnMapping, rows: Iterable[TableRow], options: PayOptions) -> None:
    """Raise ConfigError if an unused column has a cell, such as "cancelled", that suggests not paying its line now."""
    signs = _find_signs(columns, rows, options)
    for (name, why), cells in signs.items():
        if why:
            everything = f"In all, {_described(signs)}. " if len(signs) > 1 or cells.count > 1 else ""
            raise ConfigError(
                f"{options.path}, line {cells.lines[0]}: the column {name[:40]!r} is not read, and has "
                f"{cells.values[0][:40]!r}{why}. Nothing was sent. {everything}Move the lines that are not to be "
                "paid now to another file, or use the column with --map. To pay them whatever that column says: "
                f"--ignore {shlex.quote(name)}"
            )


def _described(signs: _Signs) -> str:
    return "; ".join(f"{name[:40]!r} has {cells}{why}" for (name, why), cells in signs.items())


def _find_signs(columns: ColumnMapping, rows: Iterable[TableRow], options: PayOptions) -> _Signs:
    waived = HARMLESS_COLUMNS | {"", *map(column_key, options.layout.ignore)}
    keys = {at: column_key(name) for at, name in enumerate(columns.names) if at not in columns.places.values()}
    keys = {at: key for at, key in keys.items() if key not in waived}
    if not keys or options.noun is not Noun.PAYMENTS or options.may_ignore_columns or options.layout.ignore_columns:
        return {}
    statuses = {at for at, key in keys.items() if STATUS_COLUMN.search(key) or is_statement_column(columns.names[at])}
    today = due_clock(options.clock or machine_clock()).now.date()
    signs: _Signs = defaultdict(_Cells)
    # Each column's first cell and the objection to it. Most cells repeat it, and need no new judgement.
    firsts: dict[int, tuple[str, str]] = {}
    for line, cells, _, _ in rows:
        for at, key in keys.items():
            cell = cell_at(cells, at).strip()
            if at not in firsts:
                firsts[at] = cell, _objection(columns, key, cell, cell, today)
            first, why = firsts[at]
            if cell != first:
                why = _objection(columns, key, cell, first, today)
            if why or (cell and at in statuses):
                signs[columns.names[at].strip(), why].add(line, cell)
    return signs


def _objection(columns: ColumnMapping, name: str, cell: str, first: str, today: datetime.date) -> str:
    """Return why a cell of an unused column suggests not paying its line, or "" if it does not.

    The result continues the error message. `name` is the column's normalised name, and `first` its first data cell.
    """
    if cell.casefold() in NOT_TO_PAY:
        return ", which speaks against paying the line"
    if PAY_DAY_COLUMN.search(name) and _is_future_date(cell, today):
        return ", but pay pays at once"
    currency = "" if "currency" in columns.places else columns.values.get("currency", columns.unit)
    if currency and cell in money.EXPONENTS and cell not in notation.currencies_of(currency):
        return f", but all lines are paid in {currency}"
    parties = [ours for ours in columns.values if ours.endswith("_account") and name in PAYMENT_ALIASES.get(ours, ())]
    if parties and _NAMES_ACCOUNT(name):
        given = columns.values[parties[0]]
        return "" if column_key(cell) in ("", column_key(given)) else f", but --set says {given!r}"
    is_significant = parties or STATUS_COLUMN.search(name)
    return (
        f" where the first line has {first[:40]!r}" if is_significant and column_key(cell) != column_key(first) else ""
    )


def _is_future_date(cell: str, today: datetime.date) -> bool:
    """Return whether the cell is a date after today. An ambiguous date like 02/03/2026 must be so in both readings."""
    found = _DATE(cell)
    if found is None:
        return False
    one = int(found[1])
    two = int(found[3])
    three = int(found[4])
    year = three + 2000 * (three < 100)
    days = [(one, two, three)] if one > 31 else [(year, two, one), (year, one, two)][: 1 + (found[2] == "/")]
    return min((day for day in days if day[1] <= 12), default=()) > today.timetuple()[:3]
