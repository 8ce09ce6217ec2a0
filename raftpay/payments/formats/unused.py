"""Looks into the columns that are not read, for a cell that speaks against paying its line now, as it is read.

--map and --set say which columns are used. They do not vouch for the others: only --ignore does, by name.
"""

import datetime
import re
import shlex
from collections.abc import Iterable
from typing import Final

from raftpay import money
from raftpay.errors import ConfigError
from raftpay.money import written
from raftpay.payments.clock import machine_clock
from raftpay.payments.formats import headers
from raftpay.payments.formats.columns import ColumnMapping
from raftpay.payments.formats.headers import column_key
from raftpay.payments.formats.records import TableRow
from raftpay.payments.options import PayOptions

_DATE: Final = re.compile(r"([0-9]{1,4})([-./年]) ?([0-9]{1,2})[-./月] ?([0-9]{1,4})").match
_NAMES_ACCOUNT: Final = re.compile("account|iban|konto|compte|账").search


def check_unused_cells(columns: ColumnMapping, rows: Iterable[TableRow], options: PayOptions) -> None:
    """rows: the payments. Raises ConfigError."""
    waived = headers.HARMLESS_COLUMNS | {"", *map(column_key, options.layout.ignore)}
    names = {at: column_key(name) for at, name in enumerate(columns.names) if name.strip() in columns.unused}
    names = {at: name for at, name in names.items() if name not in waived and at not in columns.places.values()}
    if not names or options.may_ignore_columns or options.layout.ignore_columns:
        return
    first: dict[int, str] = {}
    today = (options.clock or machine_clock()).now.date()
    for line, cells, _, _ in rows:
        for at, name in names.items():
            cell = "".join(cells[at : at + 1]).strip()
            if cell != first.get(at) and (why := _objection(columns, name, cell, first.setdefault(at, cell), today)):
                shown = columns.names[at].strip()
                raise ConfigError(
                    f"{options.path}, line {line}: the column {shown[:40]!r} is not read, and has {cell[:40]!r}{why}. "
                    "Nothing was sent. Remove the lines that are not to be paid now, or use the column with --map. If "
                    f"it makes no difference: --ignore {shlex.quote(shown)}"
                )


def _objection(columns: ColumnMapping, name: str, cell: str, first: str, today: datetime.date) -> str:
    """name: the key of the column. first: its cell in the first line."""
    if cell.casefold() in headers.NOT_TO_PAY:
        return ", which speaks against paying the line"
    if headers.PAY_DAY_COLUMN.search(name) and _is_future_date(cell, today):
        return ", but pay pays at once"
    currency = "" if "currency" in columns.places else columns.values.get("currency", columns.unit)
    if currency and cell in money.EXPONENTS and cell not in written.currencies_of(currency):
        return f", but all lines are paid in {currency}"
    parties = [
        ours for ours in columns.values if ours.endswith("_account") and name in headers.PAYMENT_ALIASES.get(ours, ())
    ]
    if parties and _NAMES_ACCOUNT(name):
        given = columns.values[parties[0]]
        return "" if column_key(cell) in ("", column_key(given)) else f", but --set says {given!r}"
    is_telling = parties or headers.STATUS_COLUMN.search(name)
    return f" where the first line has {first[:40]!r}" if is_telling and column_key(cell) != column_key(first) else ""


def _is_future_date(cell: str, today: datetime.date) -> bool:
    """With slashes, day and month may be in either order: then both must be."""
    found = _DATE(cell)
    if found is None:
        return False
    one, two, three = int(found[1]), int(found[3]), int(found[4])
    year = three + 2000 * (three < 100)
    days = [(one, two, three)] if one > 31 else [(year, two, one), (year, one, two)][: 1 + (found[2] == "/")]
    return min((day for day in days if day[1] <= 12), default=()) > today.timetuple()[:3]
