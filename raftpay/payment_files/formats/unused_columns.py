"""Refuses a table if a column that `pay` does not read suggests that some line should not be paid as it stands.

There are two reasons for a refusal:

1. The header has a name that raftpay does not know, and which may be a typing error (`check_unused_names`).
2. A cell is a *warning sign* (`check_unused_cells`): a word such as "cancelled", a pay date in the future, another
   currency or account than all lines are paid with, or a status that differs from the first line's.

Only --ignore and --ignore-columns turn the search for such signs off. So a refusal that suggests one of them first
reads the whole table, and names every sign that the option would let through.
"""

import datetime
import re
import shlex
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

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

# The patterns for names expect a name after `column_key`: in lower case, without spaces or punctuation. This one finds
# columns that may contain a payment date, such as "Date", "Pay date" or "Valuta".
PAY_DAY_COLUMN: Final = re.compile(
    "^(date|datum|fecha|日期)$|pay|value|valuta|transfer|zahl|ueberweis|paiement|付款|发放"
)
# Finds columns whose values may exclude some lines from payment, such as "Status", "Paid" or "Debit/Credit".
STATUS_COLUMN: Final = re.compile(
    "status|statut|estado|状态|sollhaben|debitcredit|creditdebit|借贷|收支|direction|richtung|approved$|freigabe$|freigegeben$"
    "|^(sh|dc|drcr|crdr|pay|paid|bezahlt|done|erledigt|hold|onhold|skip|blocked|gesperrt|cancell?ed|storno|storniert)$"
)
# A cell with just one of these texts is a warning sign in any column that is searched.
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
# Matches a date such as 2026-03-02, 2. 3. 26 or 03/02/2026. The groups are a number, a separator and two more numbers.
_DATE: Final = re.compile(r"([0-9]{1,4})([-./年]) ?([0-9]{1,2})[-./月] ?([0-9]{1,4})").match
# Finds columns that hold account ids, such as "Payer IBAN", as opposed to "Payer", which may hold people's names.
_ACCOUNT_COLUMN: Final = re.compile("account|iban|konto|compte|账").search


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
        # Keep one value more than is shown, to know that there are others.
        if cell not in self.values and len(self.values) <= _SHOWN_MAX:
            self.values.append(cell)

    def __str__(self) -> str:
        values = quoted(self.values[:_SHOWN_MAX])
        if len(self.values) > _SHOWN_MAX:
            values += " and other values"
        lines = ", ".join(map(str, self.lines))
        if self.count > len(self.lines):
            lines += f" and {self.count - len(self.lines):,} more"
        return f"{values} in {'line' if self.count == 1 else 'lines'} {lines}"


class _Sign(NamedTuple):
    """One kind of noteworthy cell in one column."""

    column: str
    # Why such a cell speaks against paying its line, as the end of a sentence that quotes the cell. It is None for the
    # harmless cells of a status column, which a message shows for comparison.
    objection: str | None


def check_unused_names(columns: ColumnMapping, rows: Iterable[TableRow], options: PayOptions) -> None:
    """Raise ConfigError if the header has an unknown column."""
    unknown = unknown_columns(columns, options)
    if not unknown:
        return
    first, *others = unknown
    form = columns.form
    hint = f"did you mean {first.similar}? " if first.similar else ""
    parts = [
        f"{options.path}, line {columns.line or 1}: the header has a column {first.name[:40]!r} that means nothing "
        f"here: {hint}expected {', '.join(form.required)}, optionally {', '.join(form.optional)}"
    ]
    if others:
        names = (_with_suggestion(other.name, other.similar) for other in others)
        parts.append(f"Also unknown: {', '.join(names)}")
    if signs := _find_signs(columns, rows, options):
        parts.append(f"Lines are paid whatever an ignored column says, and {_describe_signs(signs)}")
    if first.alias_of:
        option = shlex.quote(f"{first.alias_of}={first.name}")
        parts.append(f"To use {first.name[:40]!r}: --map {option}{map_effects(columns, options, first.alias_of)}")
    parts.append(f"To ignore one column: --ignore {shlex.quote(first.name)}. To ignore all of them: --ignore-columns")
    raise ConfigError(". ".join(parts))


def _with_suggestion(name: str, similar: str | None) -> str:
    return f"{name[:40]!r} (did you mean {similar}?)" if similar else repr(name[:40])


def check_unused_cells(columns: ColumnMapping, rows: Iterable[TableRow], options: PayOptions) -> None:
    """Raise ConfigError if an unused column has a cell, such as "cancelled", that suggests not paying its line now."""
    signs = _find_signs(columns, rows, options)
    first = next((sign for sign in signs if sign.objection), None)
    if first is None:
        return
    cells = signs[first]
    has_others = len(signs) > 1 or cells.count > 1
    overview = f"In all, {_describe_signs(signs)}. " if has_others else ""
    raise ConfigError(
        f"{options.path}, line {cells.lines[0]}: the column {first.column[:40]!r} is not read, and has "
        f"{cells.values[0][:40]!r}{first.objection}. Nothing was sent. {overview}Move the lines that are not to be "
        "paid now to another file, or use the column with --map. To pay them whatever that column says: "
        f"--ignore {shlex.quote(first.column)}"
    )


def _describe_signs(signs: dict[_Sign, _Cells]) -> str:
    return "; ".join(f"{sign.column[:40]!r} has {cells}{sign.objection or ''}" for sign, cells in signs.items())


def _find_signs(columns: ColumnMapping, rows: Iterable[TableRow], options: PayOptions) -> dict[_Sign, _Cells]:
    """Return the noteworthy cells of the unused columns by their kind, in the order of the table."""
    places = _places_to_search(columns, options)
    if not places:
        return {}
    # `due_clock` gives the time in the time zone whose dates decide whether a payment is due.
    today = due_clock(options.clock or machine_clock()).now.date()
    unused = {at: _UnusedColumn(columns, columns.names[at], today) for at in places}
    signs = defaultdict[_Sign, _Cells](_Cells)
    for line, cells, _, _ in rows:
        for at, column in unused.items():
            cell = cell_at(cells, at).strip()
            objection = column.objection_to(cell)
            if objection or (cell and column.is_status):
                signs[_Sign(column.name, objection)].add(line, cell)
    return signs


def _places_to_search(columns: ColumnMapping, options: PayOptions) -> list[int]:
    """Return the indexes of the columns that are not read, except harmless ones and those that the user waived."""
    if options.noun is not Noun.PAYMENTS or options.may_ignore_columns or options.layout.ignore_columns:
        return []
    waived = HARMLESS_COLUMNS | {"", *map(column_key, options.layout.ignore)}
    unused = [at for at in range(len(columns.names)) if at not in columns.places.values()]
    return [at for at in unused if column_key(columns.names[at]) not in waived]


class _UnusedColumn:
    """Judges the cells of one column that is not read. It must be shown them in the order of the table."""

    def __init__(self, columns: ColumnMapping, name: str, today: datetime.date) -> None:
        key = column_key(name)
        self.name = name.strip()
        # A statement column, such as "Booking date", suggests a bank statement, whose payments were made already.
        self.is_status = bool(STATUS_COLUMN.search(key)) or is_statement_column(name)
        self._today = today
        self._has_pay_days = bool(PAY_DAY_COLUMN.search(key))
        # The currency of all lines, if the table has no column for it.
        self._currency = "" if "currency" in columns.places else columns.values.get("currency", columns.unit)
        # With --set debit_account=firm, a column "Payer IBAN" must say firm. A column "Payer" may have a person's name
        # instead, so it must only be the same in all lines.
        set_account = _account_set_for(key, columns)
        self._expected_account = set_account if _ACCOUNT_COLUMN(key) else None
        self._must_be_uniform = set_account is not None or bool(STATUS_COLUMN.search(key))
        # The column's first cell and the objection to it. Most cells repeat that cell, and need no new judgement.
        self._first: str | None = None
        self._first_objection: str | None = None

    def objection_to(self, cell: str) -> str | None:
        """Return why the cell suggests not paying its line, in words that continue a message, or None."""
        if cell == self._first:
            return self._first_objection
        if self._first is not None:
            return self._judge(cell, self._first)
        self._first = cell
        self._first_objection = self._judge(cell, cell)
        return self._first_objection

    def _judge(self, cell: str, first: str) -> str | None:
        """Return the objection to a cell, or None. `first` is the column's cell in the first line."""
        if cell.casefold() in NOT_TO_PAY:
            return ", which speaks against paying the line"
        if self._has_pay_days and _is_future_date(cell, self._today):
            return ", but pay pays at once"
        if self._currency and _is_other_currency(cell, self._currency):
            return f", but all lines are paid in {self._currency}"
        if self._expected_account is not None:
            is_expected = column_key(cell) in ("", column_key(self._expected_account))
            return None if is_expected else f", but --set says {self._expected_account!r}"
        if self._must_be_uniform and column_key(cell) != column_key(first):
            return f" where the first line has {first[:40]!r}"
        return None


def _account_set_for(key: str, columns: ColumnMapping) -> str | None:
    """Return the account that --set gives for the payer or payee, if `key` is a name for that party's column."""
    for name, value in columns.values.items():
        if name.endswith("_account") and key in PAYMENT_ALIASES.get(name, ()):
            return value
    return None


def _is_other_currency(cell: str, currency: str) -> bool:
    return cell in money.EXPONENTS and cell not in notation.currencies_of(currency)


def _is_future_date(cell: str, today: datetime.date) -> bool:
    """Return whether the cell is a date after today. An ambiguous date like 02/03/2026 must be so in both readings."""
    readings = _date_readings(cell)
    return bool(readings) and min(readings) > (today.year, today.month, today.day)


def _date_readings(cell: str) -> list[tuple[int, int, int]]:
    """Return each (year, month, day) that the cell may mean."""
    match = _DATE(cell)
    if match is None:
        return []
    first, second, third = int(match[1]), int(match[3]), int(match[4])
    # The year comes first, as in 2026-03-02.
    if first > 31:
        readings = [(first, second, third)]
    else:
        year = third + 2000 if third < 100 else third
        readings = [(year, second, first)]
        if match[2] == "/":
            readings.append((year, first, second))  # Americans write the month first.
    return [(year, month, day) for year, month, day in readings if month <= 12]
