"""Detects the encoding of a CSV file (RFC 4180), and reads its records with their line numbers, in little memory.

A byte order mark decides the encoding. Without one, a file that is valid UTF-8 is read as UTF-8. Another encoding is
accepted only if it alone turns the bytes into plausible words. Statistical detectors are not used, because they guess
even from a handful of characters. A wrong encoding can affect only references and headers, as all else is ASCII.

For example, the bytes 4D E4 72 7A are "März" in Windows-1252, but "M‰rz" in Mac-Roman, which is no word. If several
encodings give different plausible words, the file's currency may decide, as PLN does for Windows-1250. Otherwise the
user must give --encoding.

Python's csv module is not enough, for two reasons. First, after an error it resumes on the next line, even inside a
quoted field, so text in a reference could be read as a payment. Here a record ends only where its quotes say so.
Second, an invalid byte should make only its own line malformed, not the whole file.
"""

import codecs
import csv
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import count, repeat
from typing import BinaryIO, Final, NamedTuple

from raftpay.errors import ConfigError

_SCAN_BYTES: Final = 1 << 20
# The encoding is decided from at most this many distinct cells that are not ASCII.
_SAMPLE_MAX: Final = 2000
# The byte order marks. UTF-32 comes first, because its little-endian mark begins with that of UTF-16.
_BOMS: Final = (
    (codecs.BOM_UTF32_LE, "UTF-32"),
    (codecs.BOM_UTF32_BE, "UTF-32"),
    (codecs.BOM_UTF8, "UTF-8"),
    (codecs.BOM_UTF16_LE, "UTF-16"),
    (codecs.BOM_UTF16_BE, "UTF-16"),
)
# The raw bytes can be split into cells at these separators, because no supported encoding has them inside a character.
_CELL_SEPARATORS: Final = re.compile(rb'[\r\n\t,;"]+')
# The accented letters of German, French, Spanish, Portuguese, Italian, Swedish, Danish and Icelandic.
_WESTERN: Final = ("äöüßé", "àâæçéèêëîïôœùûüÿ", "áéíóúñüªº", "áàâãçéêíóôõúªº", "àèéìòù", "åäöé", "æøåé", "áðéíóúýþæö")
# Those of Polish, Czech, Slovak, Hungarian, Romanian and Croatian.
_CENTRAL: Final = ("ąćęłńóśźż", "áčďéěíňóřšťúůýž", "áäčďéíĺľňóôŕšťúýž", "áéíóöőúüű", "ăâîşţ", "čćđšž")
# The characters beyond ASCII, other than letters, that plausible text may have.
_SYMBOLS: Final = "€£¥¢§°©®™±×·•…«»„“”‚‘’´–—¡¿½¼¾²³µ\u00a0"  # noqa: RUF001 - these very characters are meant
# Matches a run of letters. Python counts ² and the like as word characters, so they are excluded.
_WORD: Final = re.compile(r"[^\W\d_²³½¼¾µ]+")
# Finds a non-ASCII symbol between two letters, as in "M„rz" or "M³ller", which shows a wrong encoding. Apostrophes,
# dashes and the no-break space are allowed there.
_SYMBOL_IN_WORD: Final = re.compile(r"[^\W\d_][^\w\0-\x7f\u00a0\u2019\u00b4\u2013\u2014][^\W\d_]|[^\W\d_][²³][^\W\d_]")
_NON_ASCII: Final = re.compile(r"[^\0-\x7f]+")
# Finds a lone non-ASCII character next to an ASCII letter. That is typical of Western text, such as "Müller", that is
# decoded with an East Asian encoding.
_BESIDE_ASCII_LETTER: Final = re.compile(r"[a-zA-Z][^\0-\x7f](?![^\0-\x7f])|(?<![^\0-\x7f])[^\0-\x7f][a-zA-Z]")


def _is_latin(text: str, alphabets: tuple[str, ...]) -> bool:
    """Return whether the text looks like real words, each in one of the `alphabets` and with ordinary case."""
    if not all(_is_latin_word(word, alphabets) for word in _WORD.findall(text)):
        return False
    symbols = set("".join(_NON_ASCII.findall(_WORD.sub("", text))))
    return symbols <= set(_SYMBOLS) and not _SYMBOL_IN_WORD.search(text)


def _is_latin_word(word: str, alphabets: tuple[str, ...]) -> bool:
    """Return whether all accented letters of a word belong to one language, and its case is plausible."""
    if accented := set("".join(_NON_ASCII.findall(word.lower()))):
        if not any(accented <= set(alphabet) for alphabet in alphabets):
            return False
        has_only_accented = len(word) > 1 and not re.search("[a-zA-Z]", word)
        if has_only_accented and not word.islower():
            return False
    # An accented capital inside a word means the encoding is wrong, as when "März" is decoded as "MŠrz".
    has_inner_capital = any(letter.isupper() and not letter.isascii() for letter in word[1:])
    return not has_inner_capital or word.replace("ß", "").isupper()


def _is_cyrillic(text: str) -> bool:
    """Return whether the text has Cyrillic words with ordinary case, which consist mostly of the commonest letters."""
    words = [word for word in _WORD.findall(text) if not word.isascii()]
    if not all(map(_has_ordinary_case, words)):
        return False
    letters = "".join(words).lower()
    common = sum(map(letters.count, "оеаинтсрл"))
    return re.fullmatch("[\u0430-\u0491]{6,}", letters) is not None and 2 * common > len(letters)


def _has_ordinary_case(word: str) -> bool:
    return word.islower() or word.istitle() or word.isupper()


def _east_asian_test(encoding: str, pattern: bytes) -> Callable[[str], bool]:
    """Return a function that tests whether a text consists mostly of the common characters of an East Asian encoding.

    `pattern` matches the byte ranges in which that encoding has its common characters. Three quarters of the non-ASCII
    characters must be common, and fewer than a quarter may stand alone next to an ASCII letter.
    """

    def test(text: str) -> bool:
        characters = "".join(_NON_ASCII.findall(text))
        common = sum(
            re.fullmatch(pattern, character.encode(encoding, "replace")) is not None for character in characters
        )
        return common >= 0.75 * len(characters) and 4 * len(_BESIDE_ASCII_LETTER.findall(text)) < len(characters)

    return test


# The encodings to try, each with a test for plausible text, and currency codes that favour it if the file has them.
_CANDIDATES: Final[tuple[tuple[str, Callable[[str], bool], bytes], ...]] = (
    ("Windows-1252", lambda text: _is_latin(text, _WESTERN), b"EUR|USD|GBP|CHF|SEK|NOK|DKK|BRL|CAD|MXN"),
    ("Windows-1250", lambda text: _is_latin(text, _CENTRAL), b"PLN|CZK|HUF|RON"),
    ("Windows-1251", _is_cyrillic, b"RUB|UAH|BYN|BGN|KZT"),
    ("GB18030", _east_asian_test("gb18030", rb"[\xa1\xa3\xb0-\xd7][\xa1-\xfe]"), b"CNY|RMB"),
    ("Big5", _east_asian_test("big5", rb"[\xa1\xa4-\xc6][\x40-\xfe]"), b"TWD|HKD"),
    ("CP932", _east_asian_test("cp932", rb"[\x81-\x83\x88-\x98][\x40-\xfc]"), b"JPY"),
    ("CP949", _east_asian_test("cp949", rb"[\xa1\xb0-\xc8][\xa1-\xfe]"), b"KRW"),
    ("Mac-Roman", lambda text: _is_latin(text, _WESTERN), b""),
    ("CP850", lambda text: _is_latin(text, _WESTERN), b""),
)


def encoding_of(file: BinaryIO, name: str) -> str:
    """Detect the encoding of a text file. Raises ConfigError if it cannot be determined."""
    file.seek(0)
    head = file.read(4096)
    for mark, encoding in _BOMS:
        if head.startswith(mark):
            return encoding
    # In UTF-16, each ASCII character has a zero byte: the second in little-endian order, and otherwise the first.
    if head.count(0) > len(head) // 4:
        return "UTF-16-LE" if head[1::2].count(0) > head[::2].count(0) else "UTF-16-BE"
    if _is_utf8(file):
        return "UTF-8"
    cells = _sample_cells(file)
    readings = _plausible_readings(b"\n".join(cells), head)
    # Several encodings may be plausible, as long as they give the same text.
    if len(set(readings.values())) == 1:
        return next(iter(readings))
    if not readings and 2 * sum(_try_decode(cell, "utf-8") is not None for cell in cells) >= len(cells):
        # The file is mostly valid UTF-8, so treat it as damaged UTF-8. Each line with a bad byte is then reported.
        return "UTF-8"
    if b"\0" in head:
        raise ConfigError(f"{name} is not text, a workbook or XML: save it as CSV or xlsx")
    shown = [
        f"{cells[0][:40].decode(candidate, 'replace')!r} in {candidate}" for candidate in readings or ("Windows-1252",)
    ]
    raise ConfigError(
        f"{name} is not UTF-8, and its encoding cannot be told: it has {' or '.join(shown)}. Name it, as in "
        f"--encoding {next(iter(readings), 'Windows-1252').lower()}, or save the file as UTF-8"
    )


def _plausible_readings(sample: bytes, head: bytes) -> dict[str, str]:
    """Decode the sample in each candidate encoding, and return the plausible results by encoding.

    If the currency codes in `head`, the start of the file, favour some of these encodings, only those are returned.
    """
    readings = dict[str, str]()
    favoured = dict[str, str]()
    for encoding, test, currencies in _CANDIDATES:
        is_rare = not currencies
        if is_rare and favoured:
            continue  # The file's currency already speaks for a common encoding.
        text = _try_decode(sample, encoding)
        if text is None or not test(text):
            continue
        readings[encoding] = text
        if currencies and re.search(rb"\b(?:%b)\b" % currencies, head, re.IGNORECASE):
            favoured[encoding] = text
    return favoured or readings


def _try_decode(data: bytes, encoding: str) -> str | None:
    try:
        return data.decode(encoding)
    except UnicodeDecodeError:
        return None


def _pieces(file: BinaryIO) -> Iterator[bytes]:
    """Yield the whole file in large pieces, which end at a line break where possible."""
    file.seek(0)
    while piece := file.read(_SCAN_BYTES):
        yield piece + file.readline(_SCAN_BYTES)


def _is_utf8(file: BinaryIO) -> bool:
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        for piece in _pieces(file):
            decoder.decode(piece)
        # The file may end in an incomplete character. One leftover byte may be a letter of another encoding, but two or
        # more indicate truncated UTF-8.
        return len(decoder.getstate()[0]) != 1
    except UnicodeDecodeError:
        return False


def _sample_cells(file: BinaryIO) -> list[bytes]:
    """Return some distinct short cells of the file that are not ASCII."""
    cells: dict[bytes, None] = {}
    for piece in _pieces(file):
        if piece.isascii():
            continue
        for cell in _CELL_SEPARATORS.split(piece):
            if not cell.isascii() and len(cell) < 1000:
                cells[cell] = None
        if len(cells) >= _SAMPLE_MAX:
            break
    return list(cells)[:_SAMPLE_MAX]


# The most characters in a CSV record; a typical payment has 200. A longer record is rejected without being stored.
RECORD_MAX: Final = 64 * 1024
# If any line has more characters than this, the whole file is refused, because it cannot be a table.
LINE_MAX: Final = 256 * 1024
_PIECE_BYTES: Final = 64 * 1024

# Finds a NUL, or a byte that could not be decoded: "surrogateescape" turns those into U+DC80 to U+DCFF.
_BAD_CHARACTER: Final = re.compile("[\0\udc80-\udcff]")
# Finds a character that is neither blank nor a separator.
_FILLED: Final = re.compile(r"[^\s,;|]")
# The pattern of what stands between a field's quotes: any text in which each quote is doubled.
_INSIDE: Final = r'[^"]*(?:""[^"]*)*'


class TableRow(NamedTuple):
    """One row of a CSV file or of a workbook's sheet."""

    # The number of the row's first line, counted from 1.
    line: int
    fields: list[str]
    # Why the row is unusable, or "".
    problem: str = ""
    # If this is the last row and the file does not end with a line break, the row's last character. Otherwise "".
    # table_checks.py uses it to notice a file that may be truncated.
    tail: str = ""


def cell_at(cells: list[str], at: int | None) -> str:
    """Return a row's cell, or "" if the table has no such column or the row is too short."""
    return cells[at] if at is not None and at < len(cells) else ""


@dataclass(slots=True)
class CsvReader:
    """Iterates over the non-empty records of a CSV file, from its start each time. Iterating may raise ConfigError."""

    file: BinaryIO
    name: str
    encoding: str = "UTF-8"
    separator: str = ","
    # Whether to follow RFC 4180 strictly, so that a quote after a space is an ordinary character. This is set to read a
    # file as release 0.2.0 did.
    is_plain: bool = False
    # Set once a quoted field with spaces around it has been read.
    has_padded_quotes: bool = False

    def __iter__(self) -> Iterator[TableRow]:
        separator = self.separator
        lines = self._lines()
        quotes = _Quotes(separator, is_plain=self.is_plain)
        for number, text, end, is_simple in lines:
            if is_simple and len(text) <= RECORD_MAX:
                fields = text.split(separator)
                if fields[0].strip() or "".join(fields).strip():
                    # Calling `tuple.__new__` is twice as fast as the NamedTuple's constructor.
                    yield tuple.__new__(TableRow, (number, fields, "", ""))
                continue
            record = self._parse_record(quotes, number, text, end, lines)
            if record.problem or "".join(record.fields).strip():
                yield record

    def _parse_record(
        self, quotes: "_Quotes", first_line: int, text: str, end: str, lines: Iterator["_Line"]
    ) -> TableRow:
        """Parse a record that has quotes or bad bytes, reading lines until its quotes close.

        `first_line`, `text` and `end` are the number, the text and the line break of its first line.
        """
        last_line = first_line
        size = len(text)
        is_open = '"' in text and not quotes.closed.fullmatch(text)
        while is_open and (following := next(lines, None)):
            number, line, line_end, _ = following
            # `_lines` can omit empty lines. Count them here, because they are part of the quoted field.
            break_count = number - last_line
            size += len(end) * break_count + len(line)
            if size <= RECORD_MAX:
                text += end * break_count + line
            last_line = number
            end = line_end
            # This line begins inside a quoted field, so it is tested as if the opening quote stood before it.
            is_open = '"' not in line or not quotes.closed.fullmatch('"' + line)

        span = f"lines {first_line}-{last_line} are" if last_line > first_line else "it is"
        if is_open:
            return TableRow(
                first_line, [], f'a quote (") opens here and never closes: {span} not read; close or remove it'
            )
        if size > RECORD_MAX:
            return TableRow(
                first_line, [], f"{span} one record of {size} characters, at most {RECORD_MAX} are accepted"
            )
        if bad := _BAD_CHARACTER.search(text):
            return TableRow(first_line, [], f"{self._describe_bad_character(bad)}: save it as UTF-8")
        try:
            fields = self._split(quotes, text)
        except csv.Error as error:
            if "new-line" in str(error):
                return TableRow(first_line, [], "it has a line break of another kind inside: end all lines alike")
            return TableRow(first_line, [], f"{span} not valid CSV ({error}): double a quote inside a quoted field")
        return TableRow(first_line, fields, "", "" if end else text[-1:])

    def _describe_bad_character(self, bad: re.Match[str]) -> str:
        if bad[0] == "\0":
            return "it contains a NUL byte"
        return f"byte 0x{ord(bad[0]) & 0xFF:02x} at position {bad.start() + 1} is not {self.encoding}"

    def _split(self, quotes: "_Quotes", text: str) -> list[str]:
        """Split a whole record into its fields. Raises csv.Error."""
        if not self.is_plain and quotes.padded.search(text):
            self.has_padded_quotes = True
            return quotes.split_padded(text)
        return next(csv.reader([text], delimiter=self.separator, strict=True))

    def _lines(self) -> Iterator["_Line"]:
        """Yield the file's lines. Empty lines may be left out."""
        line_count = 0
        # The start of a line that the next piece continues.
        rest = ""
        # The character that ends the file's lines, once one has been seen.
        end = ""
        for piece in self._pieces():
            text = rest + piece
            end = end or _line_end_of(text)
            *lines, rest = text.split(end or "\n")
            # A piece is shorter than LINE_MAX, so only a line that began in an earlier piece can be too long.
            if len(rest) > LINE_MAX:
                raise self._too_long(line_count + len(lines) + 1)
            if lines and len(lines[0]) > LINE_MAX:
                raise self._too_long(line_count + 1)
            if _FILLED.search(text):
                # For speed, a whole piece without bad bytes, quotes or carriage returns needs no look at each line.
                is_clean = "\0" not in text if text.isascii() else not _BAD_CHARACTER.search(text)
                needs_care = not is_clean or '"' in text or "\r" in text
                if end == "\n" and not needs_care:
                    yield from zip(count(line_count + 1), lines, repeat(end), repeat(True))  # noqa: FBT003
                else:
                    yield from self._classify_lines(lines, line_count + 1, end, is_clean=is_clean)
            line_count += len(lines)
        # Some DOS-era programs end a file with Ctrl-Z, which is dropped.
        if rest := rest.removesuffix("\x1a"):
            yield line_count + 1, rest.rstrip("\r"), "\r" if rest.endswith("\r") else "", False

    def _classify_lines(self, lines: list[str], first: int, end: str, *, is_clean: bool) -> Iterator["_Line"]:
        """Yield lines, numbered from `first`, without their trailing carriage returns, and say which are simple.

        `end` is the character at which the lines were split. `is_clean` says that they have no bad bytes.
        """
        for number, line in enumerate(lines, first):
            bare = line.removesuffix("\r") if self.is_plain else line.rstrip("\r")
            line_break = end if bare is line else line[len(bare) :] + end
            is_simple = is_clean and '"' not in bare and "\r" not in bare and "\n" not in bare
            yield number, bare, line_break, is_simple

    def _too_long(self, line: int) -> ConfigError:
        return ConfigError(f"{self.name}, line {line} has more than {LINE_MAX:,} characters: this is no table")

    def _pieces(self) -> Iterator[str]:
        """Yield the decoded text in pieces. Each piece seeks first, because several readers share the file."""
        decoder = codecs.getincrementaldecoder(self.encoding)("surrogateescape")
        position = 0
        while True:
            self.file.seek(position)
            data = self.file.read(_PIECE_BYTES)
            try:
                text = decoder.decode(data, final=not data)
            except UnicodeError as error:
                raise ConfigError(f"{self.name} is not valid {self.encoding}, or is truncated: {error}") from error
            yield text if position else text.lstrip("\ufeff")
            if not data:
                return
            position += len(data)


def _line_end_of(text: str) -> str:
    """Return the last character of the text's first line break, which is LF or CR, or "" if it has none yet."""
    match = re.search(r"\r*\n|\r(?=[^\r])", text[:LINE_MAX].replace("\r\r", "\r"))
    return match[0][-1] if match else ""


# One line of the file as (number, text, line break, is simple). A simple line can be parsed by `str.split`.
_Line = tuple[int, str, str, bool]


class _Quotes:
    """The regular expressions that handle quoted CSV fields for one separator."""

    def __init__(self, separator: str, *, is_plain: bool) -> None:
        mark = re.escape(separator)
        pad = "" if is_plain else " *"
        # A field either opens and closes a quote, as "Smith, Ann" does, or does not begin with a quote at all.
        field = rf'(?:{pad}"{_INSIDE}"(?!")|(?!{pad}"))[^{mark}]*'
        # Matches a line that is a complete record, because every quote that it opens is closed.
        self.closed = re.compile(rf"{field}(?:{mark}{field})*")
        # Finds spaces between a quote and a separator, as in: firm, "Smith, Ann", 5.00
        self.padded = re.compile(rf'(?:^|{mark}) +"|" +(?:{mark}|$)')
        # Matches one field and its separator. Group 1 is the inside of a quoted field, and group 2 any other field.
        self._field = re.compile(rf' *"({_INSIDE})" *(?:{mark}|\Z)|((?! *")[^{mark}]*| +"[^{mark}]*)(?:{mark}|\Z)')
        self._separator = separator

    def split_padded(self, text: str) -> list[str]:
        """Split a record whose quoted fields have spaces around them. Raises csv.Error."""
        fields = []
        position = 0
        text += self._separator
        while position < len(text):
            match = self._field.match(text, position)
            if match is None or re.search("[\r\n]", match[2] or ""):
                raise csv.Error("text follows a closing quote")
            fields.append(match[2] if match[1] is None else match[1].replace('""', '"'))
            position = match.end()
        return fields
