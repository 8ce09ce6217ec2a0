"""Finds the columns that --key names, and turns a line's cells in these columns into the line's id (ids.py).

With `--key Employee --run wages-2026-12`, the id of a line depends only on that run name and on the line's cell under
Employee. So the employee is paid once under that name, however the file is sorted, split or corrected.
"""

from raftpay.errors import ConfigError
from raftpay.payment_files import csv_writer
from raftpay.payment_files.formats.columns import ColumnMapping, column_key, find_column, listed_names
from raftpay.payment_files.forms import KEY, malformed
from raftpay.payment_files.ids import KeyedIds, normal_key
from raftpay.payment_files.options import PayOptions


class KeyColumns:
    """The columns of --key in one table.

    The constructor adds them to `columns.places`, which maps the columns that are read to their indexes. Their names
    there have the prefix KEY, as in "key.employee". It raises ConfigError if --key does not fit the header.
    """

    def __init__(self, columns: ColumnMapping, options: PayOptions) -> None:
        places = {_place_of(given, columns, options) for given in options.layout.key_columns}
        by_name = {_comparable_name(columns.names[place]): place for place in places}
        # Ids and the ledger's record of the key use this order. Sorting makes it independent of the order of the --key
        # options and of the columns.
        self.names = sorted(by_name)
        # The names as the header spells them, for messages.
        self._headings = [columns.names[by_name[name]].strip() for name in self.names]
        self._fields = [KEY + name for name in self.names]
        self._ids = KeyedIds(options.run)
        columns.places |= {KEY + name: place for name, place in by_name.items()}

    @property
    def described(self) -> str:
        """A phrase that tells the user which columns form the key."""
        return f"key from {' and '.join(map(repr, self._headings))}"

    def take_id(self, fields: dict[str, str]) -> str:
        """Remove the key's cells from a line's fields, and return the line's id. Raises LineError for a bad cell."""
        parts = []
        for field, heading in zip(self._fields, self._headings, strict=True):
            cell = fields.pop(field)
            if problem := _problem_of(cell):
                raise malformed(f"the key {heading[:40]!r} {problem}")
            parts.append(normal_key(cell))
        return self._ids.id_of(parts)


def _comparable_name(heading: str) -> str:
    """Normalise a heading, so that "Employee No." equals "employee_no". A heading such as "#" is kept as it is."""
    return column_key(heading) or heading.strip()


def _place_of(given: str, columns: ColumnMapping, options: PayOptions) -> int:
    """Return the index of the column that one --key names. Raises ConfigError if it cannot serve as a key."""
    where = f"{options.path}, line {columns.line or 1}: --key {given}"
    place = find_column(given, columns.names)
    if place is None:
        raise ConfigError(f"{where}, but the header has only {listed_names(columns)}")
    names = [_comparable_name(heading) for heading in columns.names]
    if not names[place] or names.count(names[place]) > 1:
        raise ConfigError(f"{where} needs a column with a name that no other column has. Rename the column")
    if place == columns.places.get(columns.amount):
        raise ConfigError(
            f"{where} is the amount, so a corrected amount would be paid again. Name a column that a correction "
            "never changes, such as the employee's or the invoice's number"
        )
    return place


def _problem_of(cell: str) -> str | None:
    """Return why a cell cannot identify a payment, as the end of a sentence, or None if it can."""
    text = "".join(cell.split())
    if not text:
        return "is empty: every line needs its key"
    if csv_writer.SCIENTIFIC.fullmatch(text):
        return f"is {text}: a spreadsheet has rounded a long number. Export the file again with this column as text"
    # This also refuses a character that this version of Python does not know yet. A later version could normalise it
    # differently, which would give the payment another id.
    if not text.isprintable():
        return f"is {cell[:40]!r}, which has an invisible or unknown character: remove that"
    return None
