"""Finds the header of a table, and decides which of its columns is which of ours."""

import difflib
import re
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from raftpay.errors import ConfigError
from raftpay.money import written
from raftpay.payments.formats import headers
from raftpay.payments.formats.headers import column_key
from raftpay.payments.formats.records import TableRow
from raftpay.payments.forms import AccountForm, Form, PaymentForm, is_metadata_column
from raftpay.payments.options import Noun, PayOptions

# The header is among the first rows that are not empty.
TITLE_ROWS_MAX: Final = 50
COLUMNS_MAX: Final = 1000
MINOR: Final = "amount_minor"

_UNIT_IN_NAME: Final = re.compile(
    r"(.+?)[ _]*(?:[(\[\uff08] *(?:in )?([^)\]\uff09]+?) *[)\]\uff09]|[ _](?:in )?(\S{1,3}))"
)
_LIKE_ACCOUNT: Final = re.compile("[0-9]{6}|@")
_OPTIONAL: Final = re.compile(r"\((?:optional|required|deprecated)\)", re.IGNORECASE)


@dataclass(slots=True)
class ColumnMapping:
    """A row, taken for the header of its table.

    rows: the table. line: of the header; 0 if there is none. names: as in the file. titles: the rows above it.
    places: our column -> its place in a row. values: our column -> its value on every line.
    rivals: the names of several columns that could each be the amount. unit: the currency sign in the amount's name.
    is_documented: it has the required columns under our own names.
    """

    rows: Iterable[TableRow]
    form: Form
    line: int = 0
    names: Sequence[str] = ()
    titles: Sequence[TableRow] = ()
    problem: str = ""
    places: dict[str, int] = field(default_factory=dict)
    values: dict[str, str] = field(default_factory=dict)
    amount_candidates: list[str] = field(default_factory=list)
    unit: str = ""
    is_negated: bool = False
    is_documented: bool = False

    @property
    def amount(self) -> str:
        """Our column that has money."""
        return next((name for name in (MINOR, "overdraft_limit") if name in self.places), "amount")

    @property
    def missing(self) -> list[str]:
        present = {*self.places, *self.values, *(["amount"] if MINOR in self.places else [])}
        return [name for name in self.form.required if name not in present]

    @property
    def is_likely(self) -> bool:
        """Whether it lacks no more than a list of payees does."""
        return bool(self.places) and set(self.missing) <= {"debit_account", "currency"}

    @property
    def unused(self) -> list[str]:
        used = set(self.places.values())
        return [name.strip() for place, name in enumerate(self.names) if place not in used and name.strip()]


def find_header(tables: Iterable[Iterable[TableRow]], options: PayOptions) -> ColumnMapping:
    """The best header of any of the tables, which are one file read with different separators."""
    form: Form = AccountForm() if options.noun is Noun.ACCOUNTS else PaymentForm("")
    _check_options(form, options)
    found = []
    for rows in tables:
        first = list(islice(rows, TITLE_ROWS_MAX + 1))
        for place, record in enumerate(first):
            names = record.fields if len(record.fields) <= COLUMNS_MAX else []
            problem = record.problem or ("" if names else f"it has more than {COLUMNS_MAX:,} columns")
            columns = ColumnMapping(rows, form, record.line, names, first[:place], problem)
            if place == 0 and (implied := _implied_header(names, options)):
                columns.line, columns.names = 0, implied
            _match(columns, options)
            if not columns.missing and (columns.line == 0 or not _has_number(columns)):
                return columns
            found.append(columns)
    empty = ColumnMapping((), form)
    return max(found, key=lambda each: (not _has_number(each), len(each.places), not each.titles), default=empty)


def _has_number(columns: ColumnMapping) -> bool:
    """Whether the row has an amount where the name of that column should be."""
    place = columns.places.get(columns.amount)
    return place is not None and written.split_amount(columns.names[place]) is not None


def _implied_header(cells: Sequence[str], options: PayOptions) -> list[str]:
    """The names of the columns if the first row is no header, but is in a known or given order."""
    numbers = [f"column {number}" for number in range(1, len(cells) + 1)]
    given = {name: str(place).removeprefix("-") for name, place in options.layout.map.items()}
    if given and all(place.isdecimal() for place in given.values()):
        found = {name: cells[int(place) - 1] for name, place in given.items() if 0 < int(place[:9]) <= len(cells)}
        cell = found.get("amount") or found.get(MINOR) or found.get("currency", "")
        # An amount that is mistyped, missing or a spreadsheet's #REF! must not turn its line into a header.
        is_amount = any(map(str.isdigit, cell)) or cell.startswith("#") or written.currencies_of(cell)
        is_account = _LIKE_ACCOUNT.search(found.get("credit_account", "").replace(" ", ""))
        return numbers if is_amount or is_account or written.currencies_of(found.get("currency", "")) else []
    if len(cells) > 2 and "@" in cells[0] and written.split_amount(cells[1]) and written.currencies_of(cells[2]):
        return [*headers.PAYPAL_COLUMNS, "Social feed privacy", "Holler URL", "Logo URL"]
    return []


def _known(form: Form) -> tuple[str, ...]:
    return (*form.required, *form.optional, *([MINOR] if "amount" in form.required else []))


def _check_options(form: Form, options: PayOptions) -> None:
    for option, names in (("--map", options.layout.map), ("--set", options.layout.set)):
        for name in names:
            if name not in _known(form) and not is_metadata_column(name):
                raise ConfigError(f"{option} {name}=…: expected one of {', '.join(_known(form))} before the =")
            if option == "--set" and name in ("id", "amount", MINOR):
                raise ConfigError(f"--set {name}=…: each line needs its own {name}")


def _match(columns: ColumnMapping, options: PayOptions) -> None:
    """Fill in the places: first by --map, then by our own names, then by those of others."""
    layout, places, form = options.layout, columns.places, columns.form
    keys = [column_key(_OPTIONAL.sub("", name)) for name in columns.names]
    exact = [name.strip().lower() for name in columns.names]
    columns.is_documented = set(form.required) <= set(exact)
    columns.values = {name: str(value) for name, value in layout.set.items()}
    for name, given in layout.map.items():
        theirs = str(given).removeprefix("-")
        columns.is_negated |= name in ("amount", MINOR) and theirs != str(given)
        if theirs.strip().lower() in exact:
            places[name] = exact.index(theirs.strip().lower())
        elif theirs.isdecimal() and 0 < int(theirs[:9]) <= len(keys):
            places[name] = int(theirs) - 1
        elif column_key(theirs) and column_key(theirs) in keys:
            places[name] = keys.index(column_key(theirs))

    def take(name: str, found: Iterable[int]) -> None:
        free = [place for place in found if place not in places.values()]
        is_settled = name in places or name in layout.map or (name in ("amount", MINOR) and columns.amount in places)
        if free and not is_settled:
            places[name] = free[0]
            if name == "amount" and len(free) > 1:
                columns.amount_candidates = [columns.names[place] for place in free]

    for name in _known(form):
        take(name, [place for place, each in enumerate(exact) if each == name])
    for place, name in enumerate(columns.names):
        if is_metadata_column(exact[place]):
            take(exact[place].partition(".")[0] + "." + name.strip().partition(".")[2], [place])
    aliases = headers.ACCOUNT_ALIASES if options.noun is Noun.ACCOUNTS else headers.PAYMENT_ALIASES
    units = _take_off_units(columns.names, keys, aliases)
    for name in dict.fromkeys([*_known(form), *aliases]):
        # Under our own header another column was always unknown, and --ignore-columns still ignores it.
        is_open = not columns.is_documented and (name not in layout.set or name == "currency")
        wanted = dict.fromkeys((column_key(name), *(aliases.get(name, ()) if is_open else ())))
        if name in _known(form) or is_open:
            take(name, [place for each in wanted if each in keys for place, its in enumerate(keys) if its == each])
    if (amount := places.get(columns.amount)) is not None:
        columns.unit = units.get(amount) or _name_and_unit(columns.names[amount])[1]


def _name_and_unit(name: str) -> tuple[str, str]:
    """Splits "Amount (EUR)". Other brackets stay in the name: "Amount (cents)" is not the amount."""
    found = _UNIT_IN_NAME.fullmatch(name.strip()[:100])
    unit = found and (found[2] or found[3])
    return (found[1], unit) if found and unit and written.currencies_of(unit) else (name, "")


def _take_off_units(names: Sequence[str], keys: list[str], aliases: dict[str, tuple[str, ...]]) -> dict[int, str]:
    """Gives "Amount (EUR)" the key of "Amount". Returns the units by place."""
    units = {}
    for place, name in enumerate(names):
        bare, unit = _name_and_unit(name)
        if unit and column_key(bare) in ("amount", "overdraftlimit", *aliases.get("amount", ())):
            keys[place], units[place] = column_key(bare), unit
    return units


def check_header(columns: ColumnMapping, options: PayOptions) -> None:
    """Raises ConfigError if the header cannot be used. A missing currency may still come from the amounts."""
    form, layout = columns.form, options.layout
    where = f"{options.path}, line {columns.line or 1}"
    if columns.problem:
        raise ConfigError(f"{where}, the header: {columns.problem}")
    if not columns.names:
        example = ",".join(form.required)
        raise ConfigError(
            f"{options.path} is empty: expected a header line like {example}, and a line for each of the {form.noun}"
        )
    for name, theirs in layout.map.items():
        if name not in columns.places:
            raise ConfigError(f"{where}: --map {name}={theirs}, but the header has only {_listed(columns)}")
    unused = [name for name in columns.unused if column_key(name) not in map(column_key, layout.ignore)]
    told = [name for name in unused if column_key(_name_and_unit(name)[0]) in headers.STATEMENT_COLUMNS]
    is_vouched = columns.is_documented or columns.amount in layout.map or options.noun is Noun.ACCOUNTS
    if told and not is_vouched:
        raise ConfigError(
            f"{where}: the column {told[0][:40]!r} belongs to a statement of payments that were already made, and "
            "paying it would make them again. If every line is still to be paid, say which column has the amount: "
            "--map amount=COLUMN"
        )
    if set(columns.missing) - {"currency"} or _has_number(columns):
        raise missing_columns_error(columns, options)
    names = [name.strip().lower() for name in columns.names]
    for name, place in columns.places.items():
        if names.count(names[place]) > 1 and not str(layout.map.get(name, "")).removeprefix("-").isdecimal():
            raise ConfigError(
                f"{where}: the header has {names[place]} more than once. Choose by number: --map {name}=N"
            )
    if columns.amount_candidates:
        option = shlex.quote(f"amount={columns.amount_candidates[0]}")
        raise ConfigError(
            f"{where}: {' and '.join(columns.amount_candidates)} could each be the amount. Choose: --map {option}"
        )
    if not (options.may_ignore_columns or layout.ignore_columns):
        _check_unused_names(columns, unused, options, where)


def missing_columns_error(columns: ColumnMapping, options: PayOptions) -> ConfigError:
    missing = columns.missing or list(columns.form.required)
    fixed = [name for name in missing if name in ("debit_account", "currency")]
    setting = f", or give all lines one value with --set {fixed[0]}=VALUE" if fixed else ""
    return ConfigError(
        f"{options.path}, line {columns.line or 1}: the header lacks {', '.join(missing)}; it has {_listed(columns)}. "
        f"Name a column, or give its number, with --map {missing[-1]}=COLUMN{setting}"
    )


def _listed(columns: ColumnMapping) -> str:
    return ", ".join(name.strip()[:40] for name in columns.names[:20])


def _check_unused_names(columns: ColumnMapping, unused: Sequence[str], options: PayOptions, where: str) -> None:
    """A column that is ignored by mistake, such as a misspelt `pending`, changes what is paid."""
    form = columns.form
    aliases = headers.ACCOUNT_ALIASES if options.noun is Noun.ACCOUNTS else headers.PAYMENT_ALIASES
    # With --map and no list of what to ignore, other columns are judged by their cells: see unused.py.
    is_mapped = options.layout.map and not options.layout.ignore
    for name in unused:
        its = column_key(_OPTIONAL.sub("", name))
        meant = [ours for ours, theirs in aliases.items() if its in theirs and ours in _known(form)]
        close = difflib.get_close_matches(
            name.lower(), [each for each in _known(form) if each not in columns.places], 1, 0.75
        )
        is_spare = bool(meant) and not columns.is_documented
        if (
            its in headers.HARMLESS_COLUMNS
            or is_spare
            or (is_mapped and not (close or headers.SCHEDULE_COLUMN.search(its)))
        ):
            continue
        hint = f"did you mean {close[0]}? " if close else ""
        use = f"To use it: --map {shlex.quote(f'{meant[0]}={name}')}. " if meant else ""
        raise ConfigError(
            f"{where}: the header has a column {name[:40]!r} that means nothing here: {hint}expected "
            f"{', '.join(form.required)}, optionally {', '.join(form.optional)}. {use}To ignore it: "
            f"--ignore {shlex.quote(name)}. To ignore all such columns: --ignore-columns"
        )
