"""Text to records with line numbers: a separator, double quotes (RFC 4180), files of any size in little memory.

The csv module alone would not do, for two reasons. After an error it continues on the next line, and would read the
inside of an open quoted field as separate lines: a payee could smuggle a payment into a reference. Here a record ends
only where its quotes say so, and a damaged record is reported as a whole. And a line with a bad byte must cost only
that line, not the file.
"""

import codecs
import csv
import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, repeat
from typing import BinaryIO, Final, NamedTuple

from raftpay.errors import ConfigError

# In characters. A payment takes some 200. A longer record is damaged, and is skipped without being held in memory.
RECORD_MAX: Final = 64 * 1024
# A file with a longer line is no table.
LINE_MAX: Final = 256 * 1024
_PIECE_BYTES: Final = 64 * 1024

_UNFIT: Final = re.compile("[\0\udc80-\udcff]")
_FILLED: Final = re.compile(r"[^\s,;|]")
_INSIDE: Final = r'[^"]*(?:""[^"]*)*'


class TableRow(NamedTuple):
    """line: its first line, from 1. fields: its texts, one per column. problem: why it is unusable, or "".

    tail: its last character, if the file ends there without a line break; else "".
    """

    line: int
    fields: list[str]
    problem: str = ""
    tail: str = ""


@dataclass(slots=True)
class CsvReader:
    """A text file. Iterating gives its records from the start, without the empty ones. Raises ConfigError.

    name: for messages. is_plain: spaces before a quote make it an ordinary character, as RFC 4180 has it.
    has_padded_quotes: such spaces were met.
    """

    file: BinaryIO
    name: str
    encoding: str = "UTF-8"
    separator: str = ","
    is_plain: bool = False
    has_padded_quotes: bool = False

    def __iter__(self) -> Iterator[TableRow]:
        separator, lines = self.separator, self._lines()
        quotes = _Quotes(separator, is_plain=self.is_plain)
        for number, text, end, is_simple in lines:
            if is_simple and len(text) <= RECORD_MAX:
                fields = text.split(separator)
                if fields[0].strip() or "".join(fields).strip():
                    # Twice as fast as the constructor.
                    yield tuple.__new__(TableRow, (number, fields, "", ""))
                continue
            record = self._careful(quotes, number, text, end, lines)
            if record.problem or "".join(record.fields).strip():
                yield record

    def _careful(self, quotes: "_Quotes", first: int, text: str, end: str, lines: Iterator["_Line"]) -> TableRow:
        """Read until the record's quotes are closed, keeping no more of it than a valid record can have."""
        last, size, is_open = first, len(text), '"' in text and not quotes.closed.fullmatch(text)
        while is_open and (following := next(lines, None)):
            # Empty lines may have been skipped.
            skipped = following[0] - last - 1
            size += len(end) * (1 + skipped) + len(following[1])
            if size <= RECORD_MAX:
                text += end * (1 + skipped) + following[1]
            last, piece, end, _ = following
            is_open = '"' not in piece or not quotes.closed.fullmatch('"' + piece)
        span = f"lines {first}-{last} are" if last > first else "it is"
        if is_open:
            return TableRow(first, [], f'a quote (") opens here and never closes: {span} not read; close or remove it')
        if size > RECORD_MAX:
            return TableRow(first, [], f"{span} one record of {size} characters, at most {RECORD_MAX} are accepted")
        tail = "" if end else text[-1:]
        if unfit := _UNFIT.search(text):
            found = f"byte 0x{ord(unfit[0]) & 0xFF:02x} at position {unfit.start() + 1} is not {self.encoding}"
            return TableRow(first, [], f"{'it contains a NUL byte' if unfit[0] == chr(0) else found}: save it as UTF-8")
        try:
            if not self.is_plain and quotes.padded.search(text):
                self.has_padded_quotes = True
                return TableRow(first, quotes.split_padded(text), "", tail)
            return TableRow(first, next(csv.reader([text], delimiter=self.separator, strict=True)), "", tail)
        except csv.Error as error:
            if "new-line" in str(error):
                return TableRow(first, [], "it has a line break of another kind inside: end all lines alike")
            return TableRow(first, [], f"{span} not valid CSV ({error}): double a quote inside a quoted field")

    def _lines(self) -> Iterator["_Line"]:
        number, rest, end = 0, "", ""
        for piece in self._pieces():
            text = rest + piece
            if not end and (found := re.search(r"\r*\n|\r(?=[^\r])", text[:LINE_MAX].replace("\r\r", "\r"))):
                end = found[0][-1]
            *whole, rest = text.split(end or "\n")
            if len(rest) > LINE_MAX or (whole and len(whole[0]) > LINE_MAX):
                number += 1 + (len(whole) if len(rest) > LINE_MAX else 0)
                raise ConfigError(f"{self.name}, line {number} has more than {LINE_MAX:,} characters: this is no table")
            if whole and not _FILLED.search(text):
                number += len(whole)
                continue
            is_clean = not _UNFIT.search(text) if not text.isascii() else "\0" not in text
            if is_clean and end == "\n" and '"' not in text and "\r" not in text:
                yield from zip(count(number + 1), whole, repeat(end), repeat(True))
                number += len(whole)
                continue
            for line in whole:
                number += 1
                bare = line.removesuffix("\r") if self.is_plain else line.rstrip("\r")
                is_simple = is_clean and '"' not in bare and "\r" not in bare and "\n" not in bare
                yield number, bare, end if bare is line else line[len(bare) :] + end, is_simple
        # Programs from the days of DOS end a file with Ctrl-Z.
        if rest := rest.removesuffix("\x1a"):
            yield number + 1, rest.rstrip("\r"), "\r" if rest.endswith("\r") else "", False

    def _pieces(self) -> Iterator[str]:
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


# Its number, its text, its line break, and whether it can simply be split.
_Line = tuple[int, str, str, bool]


class _Quotes:
    """closed: matches a line that starts a record and ends outside quotes. padded: finds spaces around quotes."""

    def __init__(self, separator: str, *, is_plain: bool) -> None:
        mark, pad = re.escape(separator), "" if is_plain else " *"
        field = rf'(?:{pad}"{_INSIDE}"(?!")|(?!{pad}"))[^{mark}]*'
        self.closed = re.compile(rf"{field}(?:{mark}{field})*")
        self.padded = re.compile(rf'(?:^|{mark}) +"|" +(?:{mark}|$)')
        self._field = re.compile(rf' *"({_INSIDE})" *(?:{mark}|\Z)|((?! *")[^{mark}]*| +"[^{mark}]*)(?:{mark}|\Z)')
        self._separator = separator

    def split_padded(self, text: str) -> list[str]:
        """Raises csv.Error."""
        fields, position = [], 0
        text += self._separator
        while position < len(text):
            found = self._field.match(text, position)
            if found is None or re.search("[\r\n]", found[2] or ""):
                raise csv.Error("text follows a closing quote")
            fields.append(found[2] if found[1] is None else found[1].replace('""', '"'))
            position = found.end()
        return fields
