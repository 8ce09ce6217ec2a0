"""Reads payments or accounts from a CSV file or a workbook, in the many layouts in which people save such tables.

Conventions such as the decimal separator are detected from the whole file. Each row is then converted to raftpay's
documented format, which forms.py validates. If there is any doubt about an amount, or a payment could be lost, the line
is reported as malformed or the file is refused.
"""

import copy as copying
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import dropwhile
from typing import Final

from raftpay import money
from raftpay.errors import ConfigError
from raftpay.money import notation
from raftpay.payment_files import csv_writer
from raftpay.payment_files.fingerprints import RowsFingerprint, fingerprint_rows
from raftpay.payment_files.formats.amounts import AmountReader, TableSurvey
from raftpay.payment_files.formats.cell_display import text_of
from raftpay.payment_files.formats.columns import (
    MINOR,
    ColumnMapping,
    check_header,
    column_key,
    find_header,
    missing_columns_error,
)
from raftpay.payment_files.formats.csv_reader import CsvReader, TableRow, cell_at, encoding_of
from raftpay.payment_files.formats.key_columns import KeyColumns
from raftpay.payment_files.formats.source import LineSource
from raftpay.payment_files.formats.totals import RowJudge, RowVerdicts
from raftpay.payment_files.formats.unused_columns import check_unused_cells, check_unused_names
from raftpay.payment_files.forms import KEY, Form, LineError, PaymentForm, is_metadata_column, malformed
from raftpay.payment_files.ids import digest
from raftpay.payment_files.lines import ParsedLine, Rejection
from raftpay.payment_files.options import Noun, PayOptions
from raftpay.payment_files.spool import FileCopy

_SEPARATORS: Final = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "bars"}
_IDS: Final = ("id", "debit_account", "credit_account")
_SETTINGS: Final = frozenset(("code", "pending", "timeout_s", "flags", "overdraft_limit"))
_IBAN: Final = re.compile(r"[A-Z]{2}[0-9]{2}( [A-Z0-9]{4}){2,7}( [A-Z0-9]{1,3})?|[0-9]{4}( [0-9]{4}){3}( [0-9]{1,3})?")
_TEXT_FORMULA: Final = re.compile(r'="([^"]*)"')
# Only a row that contains one of these characters needs its cells checked for spreadsheet escapes and damage.
_SUSPECT: Final = re.compile("['\"\r\n+]").search
_CENTS: Final = re.compile(r"[0-9]+\.[0-9][0-9]").fullmatch
_LIKE_A_LINE: Final = "looks like a line of the table: move it below. If it is a title, end its text with a colon"
# As in "Created:" and "Batch no".
_CAPTION_ENDS: Final = (":", " no", " no.", " number")
_YEAR: Final = re.compile("20[1-4][0-9]").fullmatch


def open_text(copy: FileCopy, options: PayOptions) -> "TableSource":
    """Open a text file as a table, detecting its encoding and separator. Raises ConfigError if it is unusable."""
    encoding = options.layout.encoding or encoding_of(copy.file, str(options.path))
    return TableSource(copy, options, [CsvReader(copy.file, str(options.path), encoding, each) for each in _SEPARATORS])


class TableSource(LineSource):
    """Reads payments or accounts from a table.

    `tables` has the file's rows once for each possible field separator. The one with the best header is used.
    """

    def __init__(self, copy: FileCopy, options: PayOptions, tables: Sequence[Iterable[TableRow]]) -> None:
        super().__init__(copy, options)
        columns = self._columns = find_header(tables, options)
        check_header(columns, options)
        self._key = KeyColumns(columns, options) if options.layout.key_columns else None
        self._text = columns.rows if isinstance(columns.rows, CsvReader) else None
        self._is_plain = False
        self._line = 0
        survey = self._survey = TableSurvey(columns, self._rows())
        self._amounts = AmountReader(columns, survey, options, self._text.separator if self._text else "")
        verdicts = self._verdicts = RowJudge(columns, survey, self._amounts).judge(self._rows())
        self.disputed = list(verdicts.disputed.values())
        check_unused_names(columns, self._data_rows(), options)
        if columns.missing and not (
            survey.has_units or len(notation.currencies_of(columns.unit)) == 1 or self._is_yuan
        ):
            raise missing_columns_error(columns, options)
        place = columns.places.get("id")
        if place is not None and not survey.has_ids and column_key(columns.names[place]) != "id":
            del columns.places["id"]
        self.has_ids = "id" in columns.places
        self.shift = int(columns.line == 0)
        self.lines = max(copy.lines if self._text else 0, survey.last.line) + self.shift
        if options.layout.meaning:
            self.content = digest(copy.content + options.layout.meaning)
        if self._key:
            self._use_key(self._key)
        self.is_read_differently = bool(options.layout.meaning) or any(map(is_metadata_column, columns.places))
        if copy.is_pipe:
            # A pipe has no file name, so derive one from its first data row. A later, longer copy gets the same name.
            self.name = "pipe-" + digest(ascii(next(self._rows(), survey.last).fields))[:8]
        self._check_titles()
        self._check_end()
        self._check_units()
        check_unused_cells(columns, self._data_rows(), options)
        if verdicts.wrong_total:
            raise ConfigError(f"{options.path}, {verdicts.wrong_total}")
        self.understood += self._described()
        self._publish_verdicts()

    def _use_key(self, key: KeyColumns) -> None:
        if self.has_ids:
            raise ConfigError(
                f"{self.options.path} has a column of ids, which identify its payments already. Leave out --key. "
                "If the ids begin anew in each period, name their column with --key"
            )
        self.has_ids = True
        self.key_names = key.names
        # The same bytes are other payments under another --run name or key.
        self.content = digest(ascii([self.content, self.options.run, *key.names]))

    def _publish_verdicts(self) -> None:
        verdicts = self._verdicts
        self.left_out = {*verdicts.totals, *verdicts.doubtful}
        self.suspects = verdicts.suspects
        self.skipped_count = len(verdicts.skipped)
        self.understood += verdicts.described()

    def mark_paid(self, lines: Collection[int]) -> None:
        for phrase in self._verdicts.described():
            self.understood.remove(phrase)
        self._verdicts.mark_paid(lines)
        self._publish_verdicts()

    @property
    def _is_yuan(self) -> bool:
        return self._columns.unit == "元" and any("额" in name or "资" in name for name in self._columns.names)

    def legacy_reading(self) -> LineSource | None:
        columns = self._columns
        text = self._text
        if self._key or not (text and text.separator == "," and columns.is_documented and not columns.titles):
            return None
        known = (*columns.form.required, *columns.form.optional)
        places = {name: place for place, each in enumerate(columns.names) if (name := each.strip().lower()) in known}
        if ("id" in places) != self.has_ids or text.encoding.upper().startswith(("UTF-16", "UTF-32")):
            return None
        before = copying.copy(self)
        before._is_plain = True
        before._text = CsvReader(text.file, text.name, is_plain=True)
        before._columns = ColumnMapping(before._text, columns.form, columns.line, columns.names, places=places)
        before._verdicts = RowVerdicts()
        return before

    def widest_reading(self) -> LineSource:
        widest = copying.copy(self)
        widest._verdicts = RowVerdicts()
        return widest

    def rows_fingerprint(self) -> RowsFingerprint:
        columns = self._columns
        rows = (row.fields for row in self._rows())
        return fingerprint_rows(rows, columns.places, columns.values | {"unit": columns.unit})

    def position(self) -> int:
        return super().position() if self._text else self.copy.size * self._line // max(self.lines, 1)

    def _rows(self) -> Iterator[TableRow]:
        return dropwhile(lambda record: record.line <= self._columns.line, self._columns.rows)

    def _data_rows(self) -> Iterator[TableRow]:
        skipped = self._verdicts.skipped
        return (row for row in self._rows() if row.line not in skipped)

    def read(self, form: Form) -> Iterator[ParsedLine]:
        skipped_rows = self._verdicts.skipped
        doubtful = self._verdicts.doubtful
        trial_form = PaymentForm("", None, self.options.exponents) if form.noun == Noun.PAYMENTS else form
        columns = self._columns
        places = list(columns.places.items())
        width = len(columns.names)
        amount = columns.amount
        nameless = [place for place, name in enumerate(columns.names) if not name.strip()]
        nameless = [place for place in nameless if place not in columns.places.values()]
        is_plain = self._amounts.is_plain and not (columns.values or "source_currency" in columns.places)
        is_plain &= self._text is not None
        for line, cells, problem, _ in self._rows():
            if line in skipped_rows:
                continue
            fields: dict[str, str] = {}
            self._line = line
            try:
                if problem or len(cells) != width or nameless:
                    cells = self._fit_to_header(cells, problem, nameless)
                fields = {name: cells[place] for name, place in places}
                if not self._text:
                    fields = {name: text_of(name, cell, is_amount=name == amount) for name, cell in fields.items()}
                if _SUSPECT("".join(cells)):
                    self._unescape(fields, cells)
                # For speed, skip the conversion if the row is already in raftpay's format, as most rows are.
                if not (is_plain and _CENTS(fields.get(amount, "")) and self._is_documented(fields)):
                    self._normalise(fields, cells)
                if self._key:
                    fields["id"] = self._key.take_id(fields)
                if line in doubtful:
                    # A row that could not be sent anyway keeps the result that says what it lacks.
                    trial_form.event(fields, line)
                    raise malformed("")
                yield line, form.event(fields, line)
            except LineError as error:
                reason = "; ".join(filter(None, (error.reason, doubtful.get(line))))
                given_id = fields.get("id", "").strip()[:64]
                yield line, Rejection(line, given_id, error.result, error.iso_reason, reason)
        self.is_read_differently |= self._text is not None and self._text.has_padded_quotes

    @staticmethod
    def _is_documented(fields: dict[str, str]) -> bool:
        is_spaced = " " in fields.get("debit_account", " ") or " " in fields.get("credit_account", " ")
        is_float = "." in fields.get("code", "") or "." in fields.get("timeout_s", "")
        return money.EXPONENTS.get(fields.get("currency", "")) == 2 and not (is_spaced or is_float)

    def _fit_to_header(self, cells: list[str], problem: str, nameless: list[int]) -> list[str]:
        """Pad or trim a row to the header's width. Raises LineError if that could lose or misplace a value."""
        if problem:
            raise malformed(problem)
        columns = self._columns
        width = len(self._columns.names)
        omitted = {name for name, place in columns.places.items() if place >= len(cells)}
        is_short = bool(omitted & {*columns.form.required, "id", MINOR}) and columns.line > 0
        # A short row that ends in "true" probably lacks an earlier cell. Padding it could turn a hold into a payment.
        is_short |= bool(omitted & {"pending", "flags", "overdraft_limit"}) and self._is_misplaced(cells[-1])
        # A row that is too long may have an unquoted separator, which shifts text into columns such as `code`.
        is_pushed = len(cells) > width and len(self._survey.widths) > 1 and bool(columns.places.keys() & _SETTINGS)
        if is_short or is_pushed or "".join(cells[width:]).strip() or (self._is_plain and len(cells) != width):
            mark = self._text.separator if self._text else ","
            hint = f": put a field that has {'a comma' if mark == ',' else repr(mark)} in double quotes"
            raise malformed(f"it has {len(cells)} fields, the header has {width}{hint if len(cells) > width else ''}")
        cells = cells + [""] * (width - len(cells))
        if stray := next((text for place in nameless if (text := cells[place].strip())), ""):
            raise malformed(f"{stray[:40]!r} is in a column without a name: put a field that has a comma in quotes")
        return cells

    def _is_misplaced(self, cell: str) -> bool:
        is_limit = "overdraft_limit" in self._columns.places and notation.split_amount(cell) is not None
        return is_limit or cell.strip().lower() in ("true", "yes", "1", "closed") or "_must_not_" in cell

    def _unescape(self, fields: dict[str, str], cells: list[str]) -> None:
        """Remove the escapes that mark a cell as text. Raises LineError for a cell that a spreadsheet has damaged."""
        for cell in cells:
            if self._text and re.search("[\r\n]", cell) and self._has_payment(cell, self._text.separator):
                raise malformed(
                    'a quote (") opens here and closes on a later line, so that a whole line has become part of one '
                    "field. If the quotes are ditto marks, write the text out"
                )
        for name, cell in fields.items():
            if (name in _IDS or name == "reference") and csv_writer.SCIENTIFIC.fullmatch(cell.strip()):
                raise malformed(
                    f"{name} is {cell.strip()}: a spreadsheet has rounded a long number. Export the file again with "
                    "this column as text"
                )
            if not self._is_plain and cell.startswith(("'", '="')):
                formula = _TEXT_FORMULA.fullmatch(cell)
                fields[name] = formula[1] if formula else csv_writer.unescape_cell(cell)
                self.is_read_differently |= fields[name] != cell

    def _has_payment(self, cell: str, separator: str) -> bool:
        places = self._columns.places
        pieces = re.split(f"[\r\n{separator}]", cell)
        needed = sum(name in places for name in (*self._columns.form.required, MINOR))
        has_amount = "credit_account" not in places or any(map(notation.split_amount, pieces))
        has_currency = "currency" not in places or any(
            notation.currencies_of(piece) or piece.strip() in (*self.options.own_currencies, *self.options.exponents)
            for piece in pieces
        )
        return cell.count(separator) >= needed and has_amount and has_currency

    def _normalise(self, fields: dict[str, str], cells: list[str]) -> None:
        """Convert a row's fields, in place, to the documented format that forms.py expects."""
        columns = self._columns
        cell = fields.get(columns.amount, "")
        if not self._is_plain:
            self._tidy(fields, cell)
        place = columns.places.get(columns.amount, len(cells)) + 1
        currency = fields["currency"].strip()
        try:
            if place < len(cells):
                beside = next((name for name, at in columns.places.items() if at == place), "")
                self._amounts.check_whole(cell.strip(), cells[place], beside, currency)
            if cell.strip() and not self._is_plain:
                cell = self._amounts.plain(cell, currency)
        except money.AmountError as error:
            result = "overdraft_limit_invalid" if columns.amount == "overdraft_limit" else "amount_invalid"
            raise LineError(result, "AM12", f"{columns.amount}: {error}") from error
        fields["amount" if columns.amount == MINOR else columns.amount] = cell

    def _tidy(self, fields: dict[str, str], amount: str) -> None:
        # Strip the reference's leading space only if other cells have one too, as in a file with ", " separators.
        reference = fields.get("reference", "")
        if reference.startswith(" ") and any(fields.get(name, "").startswith(" ") for name in ("currency", *_IDS)):
            fields["reference"] = reference.strip()
            self.is_read_differently = True
        for name in _IDS:
            if _IBAN.fullmatch(fields.get(name, "").strip()):
                fields[name] = fields[name].replace(" ", "")
        for name in ("code", "timeout_s"):
            # Accept 7.0 for 7, because pandas writes integers that way in a column that has empty cells.
            if name in fields:
                fields[name] = fields[name].strip().removesuffix(".0")
        if "currency" in fields:
            fields["currency"] = notation.currency_code(fields["currency"])
        for name, given in self._columns.values.items():
            value = notation.currency_code(given) if name == "currency" else given
            if fields.get(name, "").strip() not in ("", value):
                raise malformed(f"{name} is {fields[name].strip()[:64]!r}, but --set says {value!r}")
            fields[name] = value
        if "currency" not in fields:
            found = notation.split_amount(amount)
            unit = self._columns.unit or (found.unit if found else "")
            fields["currency"] = "CNY" if self._is_yuan else notation.currency_code(unit.lower())
            if fields["currency"] not in money.EXPONENTS:
                raise malformed(
                    f"{amount[:40]!r} does not say which currency it is in: give --set currency=CODE for all lines"
                )
        source = notation.currency_code(fields.get("source_currency", ""))
        if source not in ("", fields["currency"]):
            raise malformed(f"it asks for an exchange from {source[:12]} to {fields['currency'][:12]}: pay makes none")

    def _check_titles(self) -> None:
        """Raise ConfigError if a row above the header looks like data, which happens when the header is sorted too."""
        for line, cells, problem, _ in self._columns.titles:
            if problem or not self._is_title(cells):
                raise ConfigError(
                    f"{self.options.path}, line {line} is above the header (line {self._columns.line}), and "
                    f"{problem or _LIKE_A_LINE}"
                )

    def _is_title(self, cells: list[str]) -> bool:
        columns = self._columns
        fields = {name: cell_at(cells, place).strip() for name, place in columns.places.items()}
        is_filled = all(text for name, text in fields.items() if name in (*columns.form.required, MINOR))
        if not is_filled or any(cell.strip().endswith(_CAPTION_ENDS) for cell in cells):
            return True
        if self.options.noun is Noun.ACCOUNTS:
            currency = fields.get("currency", cells[0])
            return not (notation.split_amount(currency) or notation.currencies_of(currency))
        amount = fields[columns.amount]
        if not notation.split_amount(amount):
            # A payment whose amount and currency are swapped is no title.
            return not (notation.currencies_of(amount) and any(map(notation.split_amount, cells)))
        has_phrase = any(" " in text and not _IBAN.fullmatch(text) for name, text in fields.items() if name in _IDS)
        is_year = bool(_YEAR(amount)) and not self._survey.has_whole_amounts
        if "credit_account" in fields:
            return has_phrase and is_year
        return has_phrase or is_year

    def _check_end(self) -> None:
        """Raise ConfigError if the file may be truncated: it has no final line break, and its last field may be cut."""
        line, cells, _, tail = self._survey.last
        if not tail or self.options.layout.complete or self.options.is_lenient or line in self._verdicts.totals:
            return
        columns = self._columns
        name = next((name for name, place in columns.places.items() if place == len(cells) - 1), "")
        last = cells[-1].strip()
        is_whole = (
            tail == '"'
            or not name
            or (name == "currency" and last.upper() in money.EXPONENTS)
            or (name == "pending" and last.lower() in ("true", "false", "yes", "no"))
            or (name in ("amount", "overdraft_limit") and self._has_all_decimals(cells))
        )
        if (
            not is_whole
            or len(cells) < min(len(columns.names), max(self._survey.widths, default=0))
            or (len(cells) <= max(columns.places.values()) and columns.line > 0)
        ):
            raise ConfigError(
                f"{self.options.path} may be truncated: line {line} has no line break at its end, and its last field "
                "may be cut short. If the file is complete, add one or give --complete. Nothing was sent"
            )

    def _has_all_decimals(self, cells: list[str]) -> bool:
        """Return whether the last cell ends in two decimals, with the same decimal mark as the other amounts."""
        mark = self._amounts.mark
        place = self._columns.places.get("currency")
        currency = self._columns.values.get("currency", "") if place is None else cell_at(cells, place)
        is_cents = self._amounts.places(notation.currency_code(currency)) == 2 and self._survey.marks[mark] > 1
        return is_cents and re.search(rf"[{mark}][0-9]{{2}}$", cells[-1].strip()) is not None

    def _check_units(self) -> None:
        columns = self._columns
        layout = self.options.layout
        is_settled = self._survey.has_fractions or layout.decimal or columns.amount in (MINOR, *layout.map)
        if columns.is_stripe and not is_settled:
            name = columns.names[columns.places["amount"]].strip()
            raise ConfigError(
                f"{self.options.path} has Stripe's columns and only whole amounts, which may be cents. If they are: "
                f"--map {MINOR}={name}. If 12 means 12.00: --map amount={name}"
            )

    def _described(self) -> Iterator[str]:
        columns = self._columns
        text = self._text
        if text:
            yield f"{text.encoding}, separated by {_SEPARATORS[text.separator]}"
        if self._amounts.mark:
            yield f"decimal {notation.MARKS[self._amounts.mark]}"
        if columns.titles or not columns.line:
            yield f"header in line {columns.line}" if columns.line else "no header"
        for name, place in columns.places.items():
            if column_key(columns.names[place]) != column_key(name) and not name.startswith(KEY):
                yield f"{name} from {columns.names[place].strip()!r}"
        if self._key:
            yield self._key.described
        for name, value in columns.values.items():
            yield f"{name} is {value!r}"
        if columns.unused and columns.line:
            listed = [repr(name[:40]) for name in columns.unused[:20]]
            unlisted_count = len(columns.unused) - len(listed)
            yield f"ignored: {', '.join(listed)}" + (f" and {unlisted_count:,} more" if unlisted_count else "")
        place = columns.places.get(columns.amount, len(columns.names))
        for line, cells, _, _ in columns.titles:
            if place < len(cells) and notation.split_amount(cells[place]):
                yield f"left out as a title: line {line} ({cells[place].strip()})"
