"""Which encoding a text file has. Only references and headers depend on it: ids, accounts and digits are ASCII.

A byte order mark decides, then valid UTF-8. Any other encoding is accepted only if the text reads as words in it, and
in no other. Statistical detectors are not used, because they always answer, also for the three umlauts of a payroll.
"""

import codecs
import re
from collections.abc import Callable, Iterator
from typing import BinaryIO, Final

from raftpay.errors import ConfigError

_SCAN_BYTES: Final = 1 << 20
# Of the distinct cells that are not ASCII, so many decide.
_SAMPLE_MAX: Final = 2000
_BOMS: Final = (
    (codecs.BOM_UTF32_LE, "UTF-32"),
    (codecs.BOM_UTF32_BE, "UTF-32"),
    (codecs.BOM_UTF8, "UTF-8"),
    (codecs.BOM_UTF16_LE, "UTF-16"),
    (codecs.BOM_UTF16_BE, "UTF-16"),
)
# No encoding below has one of these bytes inside a character.
_BORDERS: Final = re.compile(rb'[\r\n\t,;"]+')
_WESTERN: Final = ("äöüßé", "àâæçéèêëîïôœùûüÿ", "áéíóúñüªº", "áàâãçéêíóôõúªº", "àèéìòù", "åäöé", "æøåé", "áðéíóúýþæö")
_CENTRAL: Final = ("ąćęłńóśźż", "áčďéěíňóřšťúůýž", "áäčďéíĺľňóôŕšťúýž", "áéíóöőúüű", "ăâîşţ", "čćđšž")
_SYMBOLS: Final = "€£¥¢§°©®™±×·•…«»„“”‚‘’´–—¡¿½¼¾²³µ\u00a0"  # noqa: RUF001 - these very characters are meant
_WORD: Final = re.compile(r"[^\W\d_²³½¼¾µ]+")
_SYMBOL_IN_WORD: Final = re.compile(r"[^\W\d_][^\w\0-\x7f\u00a0\u2019\u00b4\u2013\u2014][^\W\d_]|[^\W\d_][²³][^\W\d_]")
_FOREIGN: Final = re.compile(r"[^\0-\x7f]+")
_INSIDE_WORD: Final = re.compile(r"[a-zA-Z][^\0-\x7f](?![^\0-\x7f])|(?<![^\0-\x7f])[^\0-\x7f][a-zA-Z]")


def _is_latin(text: str, alphabets: tuple[str, ...]) -> bool:
    """Whether each word has the letters of one language, in an ordinary case, and only usual symbols are between."""
    for word in _WORD.findall(text):
        own = set("".join(_FOREIGN.findall(word.lower())))
        if own and not any(own <= set(alphabet) for alphabet in alphabets):
            return False
        if own and len(word) > 1 and not re.search("[a-zA-Z]", word) and not word.islower():
            return False
        # As in MŠrz, which is März from a Mac.
        if any(each.isupper() and not each.isascii() for each in word[1:]) and not word.replace("ß", "").isupper():
            return False
    others = set("".join(_FOREIGN.findall(_WORD.sub("", text))))
    return others <= set(_SYMBOLS) and not _SYMBOL_IN_WORD.search(text)


def _is_cyrillic(text: str) -> bool:
    words = [word for word in _WORD.findall(text) if not word.isascii()]
    letters = "".join(words).lower()
    is_cased = all(word.islower() or word.istitle() or word.isupper() for word in words)
    common = sum(map(letters.count, "оеаинтсрл"))
    return is_cased and re.fullmatch("[\u0430-\u0491]{6,}", letters) is not None and 2 * common > len(letters)


def _has_common(encoding: str, pattern: bytes) -> Callable[[str], bool]:
    """A test for East Asian text: most of its characters are everyday ones, which each encoding keeps together."""

    def test(text: str) -> bool:
        characters = "".join(_FOREIGN.findall(text))
        common = sum(re.fullmatch(pattern, each.encode(encoding, "replace")) is not None for each in characters)
        return common >= 0.75 * len(characters) and 4 * len(_INSIDE_WORD.findall(text)) < len(characters)

    return test


# An encoding, its test, and the currencies that speak for it if another passes its test too.
_CANDIDATES: Final[tuple[tuple[str, Callable[[str], bool], bytes], ...]] = (
    ("Windows-1252", lambda text: _is_latin(text, _WESTERN), b"EUR|USD|GBP|CHF|SEK|NOK|DKK|BRL|CAD|MXN"),
    ("Windows-1250", lambda text: _is_latin(text, _CENTRAL), b"PLN|CZK|HUF|RON"),
    ("Windows-1251", _is_cyrillic, b"RUB|UAH|BYN|BGN|KZT"),
    ("GB18030", _has_common("gb18030", rb"[\xa1\xa3\xb0-\xd7][\xa1-\xfe]"), b"CNY|RMB"),
    ("Big5", _has_common("big5", rb"[\xa1\xa4-\xc6][\x40-\xfe]"), b"TWD|HKD"),
    ("CP932", _has_common("cp932", rb"[\x81-\x83\x88-\x98][\x40-\xfc]"), b"JPY"),
    ("CP949", _has_common("cp949", rb"[\xa1\xb0-\xc8][\xa1-\xfe]"), b"KRW"),
    ("Mac-Roman", lambda text: _is_latin(text, _WESTERN), b""),
    ("CP850", lambda text: _is_latin(text, _WESTERN), b""),
)


def encoding_of(file: BinaryIO, name: str) -> str:
    """Raises ConfigError if it cannot be told."""
    file.seek(0)
    head = file.read(4096)
    for mark, encoding in _BOMS:
        if head.startswith(mark):
            return encoding
    if head.count(0) > len(head) // 4:
        return "UTF-16-LE" if head[1::2].count(0) > head[::2].count(0) else "UTF-16-BE"
    if _is_utf8(file):
        return "UTF-8"
    cells = _sample(file)
    readings = _readings(b"\n".join(cells), head)
    if len(set(readings.values())) == 1:
        return next(iter(readings))
    if not readings and 2 * sum(_try_decode(cell, "utf-8") is not None for cell in cells) >= len(cells):
        # Damaged UTF-8: each line with a bad byte is reported.
        return "UTF-8"
    if b"\0" in head:
        raise ConfigError(f"{name} is not text, a workbook or XML: save it as CSV or xlsx")
    shown = [f"{cells[0][:40].decode(each, 'replace')!r} in {each}" for each in readings or ("Windows-1252",)]
    raise ConfigError(
        f"{name} is not UTF-8, and its encoding cannot be told: it has {' or '.join(shown)}. Name it, as in "
        f"--encoding {next(iter(readings), 'Windows-1252').lower()}, or save the file as UTF-8"
    )


def _readings(sample: bytes, head: bytes) -> dict[str, str]:
    """The sample in each encoding in which it makes sense."""
    readings, favoured = dict[str, str](), dict[str, str]()
    for encoding, test, currencies in _CANDIDATES:
        text = _try_decode(sample, encoding)
        # Those without a currency are rare today, and count only if no other fits.
        if text is not None and (currencies or not favoured) and test(text):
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
    file.seek(0)
    while piece := file.read(_SCAN_BYTES):
        yield piece + file.readline(_SCAN_BYTES)


def _is_utf8(file: BinaryIO) -> bool:
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        for piece in _pieces(file):
            decoder.decode(piece)
        # A character that is cut off at the very end speaks for no encoding but this.
        return len(decoder.getstate()[0]) != 1
    except UnicodeDecodeError:
        return False


def _sample(file: BinaryIO) -> list[bytes]:
    cells: dict[bytes, None] = {}
    for piece in _pieces(file):
        if not piece.isascii():
            cells.update((cell, None) for cell in _BORDERS.split(piece) if not cell.isascii() and len(cell) < 1000)
        if len(cells) >= _SAMPLE_MAX:
            break
    return list(cells)[:_SAMPLE_MAX]
