"""Describes the rows of a table that do not look like ordinary payments, such as totals and remarks.

Each row is judged by its own cells and by the payment above it. With the columns reference, debit_account,
credit_account and amount:

    Rent,firm,ann,1         None: an ordinary row
    Total,,,3               a `Look`: it lacks both accounts (Names.MISSING), and says just "Total" (Label.EXACT)
    Total Fuels,firm,ann,7  a `Look`: it repeats the payee (Names.SAME_ACCOUNT), and begins with "Total" (Label.LEADING)
    Approved by Bob,,,      a `Note`

totals.py then decides by row_rule.py whether a row with a `Look` is a total or a payment. The option --set can supply
an account or the currency for all rows, so an empty cell does not always make a row unpayable.

A *word* is one that may mean "total", and a *label* is a cell that has such a word. A *name* is an id or an account.
The methods of `RowLooks` see a row's cells in up to three forms:

- `cells` lists all of them.
- `filled` maps the index of each cell that is not empty to its stripped text.
- `texts` is like `filled`, but without the amount and without currencies.
"""

import re
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from typing import Final, NamedTuple

from raftpay import money
from raftpay.money import notation
from raftpay.payment_files.formats.columns import ColumnMapping
from raftpay.payment_files.formats.csv_reader import TableRow, cell_at
from raftpay.payment_files.formats.row_rule import JUST_TOTAL, NAMELESS, UNSENDABLE, Label, Names
from raftpay.times import MONTHS

# The words for "total". All patterns for labels expect lower case.
_WORDS: Final = (
    r"(?:grand |sub-?)?totals?|totale|totaal|sum|suma|somme|(?:gesamt|zwischen|end|teil)?summe|gesamt(?:betrag)?"
    r"|(?:gesamt|zwischen|teil)ergebnis|insgesamt|итого"
)
_CHINESE_WORDS: Final = r"[合总小共] *计|[合總]計"
# A label is still just a total if these follow the word, as in "Total due (EUR)" or "Total June 2026".
_QUALIFIERS: Final = "|".join(["amount|due|to pay|20[0-9][0-9]|[€$£]", *MONTHS, *money.EXPONENTS]).lower()
# No firm's name begins with one of these words, so any text may follow them, as in "Subtotal Berlin office".
_SURE_WORDS: Final = rf"(?:grand |sub-?)totals? |(?:gesamt|zwischen|end)summe |{_CHINESE_WORDS}"
# A count in brackets, as in "Total (12 payments)".
_COUNT: Final = r" *\([0-9][^)]*\)"
# Matches a cell that says only "total": "total", "summe:" or "total due (eur)", but not "total sales".
_EXACT: Final = re.compile(
    rf"(?:{_WORDS})(?:[ (]+(?:{_QUALIFIERS})\)?)*(?:{_COUNT})? *:?|(?:{_SURE_WORDS}).*"
).fullmatch
# Matches a cell that begins with a word: "total sales", but not "totalenergies".
_LEADING: Final = re.compile(rf"(?:{_WORDS})(?:[ :(]|$)|{_CHINESE_WORDS}").match
# Finds the words anywhere in a cell: "sales total", "lump sum". It leaves out some, such as "suma" and "somme".
_LOOSE: Final = re.compile(
    r"\b(?:(?:sub)?totals?|totale|totaal|sum|(?:gesamt|zwischen|teil)?(?:summe|ergebnis)|gesamt|итого?)\b"
    r"|[合总小]计|汇总"
).findall
_NUMBER_OR_MONTH: Final = re.compile("|".join(["[0-9]+", *MONTHS]))
# Every word in the patterns above contains one of these parts, which are much faster to search for.
_PART_OF_WORD: Final = re.compile("tota|sum|somme|samt|gebnis|итог|计|計|汇总").search
# This word for "total" is a common given name too.
_GIVEN_NAME: Final = "suma"
# Matches printable ASCII without spaces, as ids and accounts are: "shop:17", but not "Total Sales".
_LIKE_ID: Final = re.compile("[!-~]+").fullmatch
# Finds a sign that a cell holds payment data instead of a remark: another field separator ("ann;5"), two decimals
# ("12.50"), or a number and what may be a currency code ("EUR 12", "12 EUR", "12 eur").
_LIKE_DATA: Final = re.compile(
    r"[;|\t]|[0-9][.,][0-9]{2}(?![0-9.])|[A-Z]{3}\b.*[0-9]|[0-9] *[A-Z]{3}\b"
    rf"|[0-9] *(?i:{'|'.join(money.EXPONENTS)})\b"
).search
_PAYER: Final = "debit_account"
_PAYEE: Final = "credit_account"


class Note(Enum):
    """A row without an amount that is not meant as a payment."""

    # The header once more, or a comment that begins with #. It is skipped anywhere.
    MARKED = auto()
    # A remark in a single cell. It is skipped below the last payment, and is malformed elsewhere.
    FOOTNOTE = auto()


class Look(NamedTuple):
    """Describes a row that has an amount and may be a total."""

    names: Names
    label: Label
    # The label as it is written, and the cell with the amount.
    text: str
    amount: str

    @property
    def may_be_paid(self) -> bool:
        """Whether the row can be a payment. It cannot if it lacks a needed cell, or names nobody and says "Total"."""
        return self.names not in UNSENDABLE and not (self.names in NAMELESS and self.label in JUST_TOTAL)

    @property
    def is_total_or_firm(self) -> bool:
        """Whether nothing in the row itself tells "Total Sales" from a payment to "Total Hygiene"."""
        return self.names in NAMELESS and self.label is Label.LEADING

    @property
    def stem(self) -> str:
        return _stem_of(self.text)


def _stem_of(label: str) -> str:
    """Return what the labels of similar payments share, such as "Total Fuels, May" and "Total Fuels, bill 7".

    This *stem* is the first two words with numbers and months masked, followed by all of the label's words for "total".
    """
    text = label.lower()
    return " ".join([*_NUMBER_OR_MONTH.sub("#", text).split()[:2], *_LOOSE(text)])


class RowLooks:
    """Describes the rows below a table's header, from the top. An instance serves for one pass."""

    def __init__(self, columns: ColumnMapping) -> None:
        places = columns.places
        self._columns = columns
        self._amount_at = places.get(columns.amount)
        self._currency_at = places.get("currency")
        self._name_places: dict[str, int] = {name: places[name] for name in ("id", _PAYER, _PAYEE) if name in places}
        # The cells of the last row that may be paid.
        self._cells_above: list[str] = []
        # Whether any such row had text besides its amount. Only then does a row with a bare amount stand out.
        self._has_texts = False
        # Whether any ordinary row named no payee, and so left the payee to --set.
        self._has_set_payee = False

    def describe(self, rows: Iterable[TableRow]) -> Iterator[tuple[TableRow, Look | Note | None]]:
        """Yield each row with its description, which is None for an ordinary row."""
        payer_at = self._name_places.get(_PAYER, 0)
        payee_at = self._name_places.get(_PAYEE, 0)
        has_both = _PAYER in self._name_places and _PAYEE in self._name_places
        width = max(payer_at, payee_at) + 1
        heading = self._columns.names[payee_at].strip()
        # A repeated header is no payment. It may begin with a byte order mark if two files were joined.
        not_payees = {"", heading, "\ufeff" + heading}
        payee_above = ""
        for row in rows:
            cells = row.fields
            is_paired = has_both and len(cells) >= width and cells[payer_at].strip()
            payee = cells[payee_at].strip() if is_paired else ""
            # For speed: most rows have both accounts, and either a new payee or no word for "total".
            has_payee = payee not in not_payees
            if has_payee and (payee != payee_above or not _PART_OF_WORD("".join(cells).lower())):
                self._cells_above = cells
                self._has_texts = True
                yield row, None
            else:
                yield row, None if row.problem else self._describe_row(cells)
            payee_above = payee or payee_above

    def stem_of_ordinary_row(self, cells: list[str]) -> str | None:
        """Return the stem of the label of a row that has no description, or None if the row has no label.

        With both accounts in the table, the first payment to a payee is ordinary whatever its reference says.
        """
        name_places = self._name_places.values()
        texts = (cell.strip() for at, cell in enumerate(cells) if at not in name_places)
        labels = [text for text in texts if _has_total_word(text)]
        return _stem_of(" ".join(labels)) if labels else None

    def _describe_row(self, cells: list[str]) -> Look | Note | None:
        """Describe a row that is not plainly ordinary, and remember what the next rows are compared with."""
        header = self._columns.names
        # The row repeats the header.
        if cells[1:] == header[1:] and cells[0].strip().lstrip("\ufeff") == header[0].strip():
            return Note.MARKED
        filled = {at: text for at, cell in enumerate(cells) if (text := cell.strip())}
        if len(filled) == 1:
            ((at, text),) = filled.items()
            if description := self._describe_single_cell(cells, at, text):
                return description

        texts = {}
        for at, text in filled.items():
            if at != self._amount_at and not self._is_currency_cell(at, text):
                texts[at] = text
        is_unusually_bare = self._has_texts and not texts
        look = None
        if is_unusually_bare or _PART_OF_WORD("".join(cells).lower()):
            look = self._look(cells, filled, texts)

        if look is None or look.may_be_paid:
            self._cells_above = cells
            self._has_texts |= bool(texts)
        if look is None and self._name_places.get(_PAYEE) not in texts:
            self._has_set_payee = True
        return look

    def _describe_single_cell(self, cells: list[str], at: int, text: str) -> Look | Note | None:
        """Describe a row whose only filled cell, at the index `at`, may be a total or a remark."""
        word, _, rest = text.partition(" ")
        if _LEADING(word.lower()) and notation.split_amount(rest):  # As in "Total 12.50".
            return Look(Names.MISSING, Label.EXACT, word, rest)
        words, _, last = text.rpartition(" ")
        if _has_total_word(words) and notation.split_amount(last) and _LIKE_DATA(last):  # As in "Sales total 12.50".
            return Look(Names.ONE_MISSING, _classify_label([words], has_other_text=False), words, last)
        # A single word, or something like "ann;5" or "EUR 12", may be a damaged payment, and must not be skipped.
        if not rest or _LIKE_DATA(text) or notation.split_amount(text):
            return None
        # With only the columns reference and amount, `Office rent,` could be a payment whose amount was forgotten. So a
        # row counts as a remark only if it also lacks its separators, a payee or a currency.
        lacks_more = len(cells) == 1 or _PAYEE in self._name_places or self._currency_at not in (None, at)
        if not lacks_more:
            return None
        return Note.MARKED if text.startswith("#") else Note.FOOTNOTE

    def _is_currency_cell(self, at: int, text: str) -> bool:
        """Return whether a cell only names a currency.

        In a column for accounts, "BOB" may be a person or the Bolivian currency. It counts as the currency only if the
        payment above, the amount's heading or --set names that currency too.
        """
        if at == self._currency_at:
            return True
        if text.upper() not in money.EXPONENTS:
            return False
        if at not in self._name_places.values():
            return True
        known = (
            *self._cells_above[:at],
            *self._cells_above[at + 1 :],
            self._columns.unit,
            *self._columns.values.values(),
        )
        return text.upper() in map(notation.currency_code, known)

    def _look(self, cells: list[str], filled: dict[int, str], texts: dict[int, str]) -> Look | None:
        """Describe a row that has an amount, and either a label or no text. Return None for any other row."""
        labels = {at: text for at, text in filled.items() if _has_total_word(text)}
        amount = self._amount_cell(cells)
        if amount is None or (texts and not labels):
            return None
        own_names = self._own_names(texts)
        is_file_of_accounts = "amount" not in self._columns.form.required
        if is_file_of_accounts and self._is_account_row(own_names, filled):
            return None

        # These labels are not the row's id or account, as "total:fr" may be.
        plain_labels = [text for at, text in labels.items() if at not in own_names.values()]
        if labels and not plain_labels:
            return _look_with_word_in_name(" ".join(labels.values()), amount, has_other_text=len(texts) > 1)
        names = Names.MISSING if is_file_of_accounts else self._classify_names(own_names, filled, texts)
        look = Look(names, _classify_label(plain_labels, has_other_text=len(texts) > 1), " ".join(plain_labels), amount)
        # Some words, which `_LOOSE` leaves out, also begin ordinary names. A payable row with its own id or account and
        # the text "Suma Foods" is therefore ordinary.
        is_like_a_firm = look.label is Label.LEADING and not _LOOSE(look.text.lower())
        if is_like_a_firm and own_names and look.may_be_paid:
            return None
        return look

    def _is_account_row(self, own_names: dict[str, int], filled: dict[int, str]) -> bool:
        """In a file of accounts, a row with an id or a currency is an account, even one named "total"."""
        return bool(own_names) or self._currency_at is None or self._currency_at in filled

    def _own_names(self, texts: dict[int, str]) -> dict[str, int]:
        """Return the index of each id and account that the row names, as in {"credit_account": 2}."""
        written = {column: at for column, at in self._name_places.items() if at in texts}
        return {column: at for column, at in written.items() if self._is_name(column, texts)}

    def _amount_cell(self, cells: list[str]) -> str | None:
        """Return the cell in the amount's column. A total may stand in another column, if it is the only number."""
        if self._amount_at is None:
            return None
        if self._amount_at < len(cells) and notation.split_amount(cells[self._amount_at]):
            return cells[self._amount_at]
        numbers = [cell for cell in cells if notation.split_amount(cell)]
        return numbers[0] if len(numbers) == 1 else None

    def _is_name(self, column: str, texts: dict[int, str]) -> bool:
        """Return whether the text in a column for an id or account really is an id or account, and not a label."""
        text = texts[self._name_places[column]]
        if not _LIKE_ID(text):
            return not _has_total_word(text)  # "Ann Smith" is meant as a name, but "Total Sales" is a label.
        if text == self._columns.values.get(column) or not _EXACT(text.lower()):
            return True  # As for "ann" or "total:fr".
        # The text is just a word such as "total". It is an account only if the rest of the row looks like a payment.
        if column == "id" or column in self._columns.values:
            return False
        # With the columns payer, payee and amount, `total,ann,5` is a payment, and `Total,,5` is not.
        if column == _PAYER and _PAYEE in self._name_places:
            return self._name_places[_PAYEE] in texts
        # In `firm,total,5`, the payer shows that "total" is the payee.
        if column == _PAYEE and any(self._name_places.get(other) in texts for other in ("id", _PAYER)):
            return True
        # Otherwise only a payer, or a payee named Suma, can be an account: if it is in lower case or beside other text.
        may_be_account = column == _PAYER or text.lower() == _GIVEN_NAME
        return may_be_account and (text.islower() or len(texts) > 1)

    def _classify_names(self, own_names: dict[str, int], filled: dict[int, str], texts: dict[int, str]) -> Names:
        """Classify the row's ids and accounts for row_rule.py. `own_names` has the index of each that the row names."""
        missing = self._missing_columns(own_names, filled)
        lacks_account = _PAYER in missing or _PAYEE in missing
        if lacks_account or (missing and not own_names):
            return Names.ONE_MISSING if self._may_lack_one_cell(missing, filled, texts) else Names.MISSING
        for column in (_PAYEE, _PAYER):
            if column in own_names:
                at = own_names[column]
                is_same = column in self._columns.values or texts[at] == cell_at(self._cells_above, at).strip()
                return Names.SAME_ACCOUNT if is_same else Names.NEW_ACCOUNT
        if own_names:
            return Names.ID
        # The row names nobody, and is payable only through --set. That stands out (SET_PAYEE) if the table has a column
        # for payees, and every ordinary row so far has filled it in.
        return Names.SET_PAYEE if _PAYEE in self._name_places and not self._has_set_payee else Names.UNNEEDED

    def _missing_columns(self, own_names: dict[str, int], filled: dict[int, str]) -> set[str]:
        """Return the columns in which the row lacks a name or a currency that a payment needs."""
        unnamed = self._name_places.keys() - own_names.keys()
        missing = {column for column in unnamed if self._is_missing(column, filled)}
        if self._currency_at not in (None, *filled) and "currency" not in self._columns.values:
            missing.add("currency")
        return missing

    def _may_lack_one_cell(self, missing: set[str], filled: dict[int, str], texts: dict[int, str]) -> bool:
        """Return whether a row that cannot be sent may be a payment in which a single cell was forgotten."""
        if len(missing) > 1:
            return False
        # As in `Total,firm,ann,3`, where the first column has the ids.
        has_label_as_id = "id" in missing and self._name_places["id"] in texts
        # Count the cells that are empty in this row, but not in the payment above.
        gap_count = sum(at not in filled for at, cell in enumerate(self._cells_above) if cell.strip())
        is_sparse = len(texts) == 1 and gap_count > 1
        return not has_label_as_id and not is_sparse

    def _is_missing(self, column: str, filled: dict[int, str]) -> bool:
        """Return whether a row that has no name in this column cannot be sent."""
        at = self._name_places[column]
        if at in filled:
            return True  # The cell has a label or a currency instead of a name.
        # A column of ids may be empty throughout, so an id is missing only if the payment above has one.
        return bool(cell_at(self._cells_above, at).strip()) if column == "id" else column not in self._columns.values


def _look_with_word_in_name(text: str, amount: str, *, has_other_text: bool) -> Look:
    """Describe a row whose only word for a total is in an id or an account, such as total:fr."""
    if text == _GIVEN_NAME:
        # The account "suma" may be a person, so it gets a weaker label than "total". Beside other text, as in
        # `suma,May,5`, the rule takes the row for a payment. `suma,5` is doubtful if 5 adds up the lines above.
        names = Names.NEW_ACCOUNT if has_other_text else Names.SAME_ACCOUNT
        return Look(names, Label.LEADING, text, amount)
    # An account that is just "total" may be a label after all, so the rule treats it like a repeated account.
    names = Names.SAME_ACCOUNT if _EXACT(text.lower()) else Names.NEW_ACCOUNT
    return Look(names, _classify_label([text], has_other_text=False), text, amount)


def _has_total_word(text: str) -> bool:
    return bool(_LEADING(text.lower()) or _LOOSE(text.lower()))


def _classify_label(texts: list[str], *, has_other_text: bool) -> Label:
    """Classify a row's labels, `texts`. `has_other_text` says whether the row has more than one cell with text."""
    if not texts:
        return Label.BARE
    if any(_EXACT(text.lower()) for text in texts):
        return Label.AMID_TEXT if has_other_text else Label.EXACT
    return Label.LEADING if any(_LEADING(text.lower()) for text in texts) else Label.LOOSE
