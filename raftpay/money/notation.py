"""Amounts and currencies as they are written in a region: 1,234.50 or 1.234,50 € or CHF 1'234.50. Pure.

Only a lone point or comma before three digits can be read in two ways. Nothing here chooses between them: a file does
by its other amounts (payments/formats/amounts.py), and the command line refuses. money.parse then judges the plain form.
"""

import re
from typing import Final, NamedTuple

from raftpay import money

MARKS: Final = {".": "point", ",": "comma"}

# The currencies that a sign may stand for.
_SIGNS: Final = {
    sign: tuple(codes.split())
    for signs, codes in {
        "€ EURO 欧元": "EUR",
        "£": "GBP EGP FKP GIP SHP",
        "$": "USD CAD AUD NZD SGD HKD TWD MXN ARS CLP COP UYU BRL DOP JMD BBD BSD BZD BMD BND FJD NAD TTD XCD",
        "US$ 美元": "USD",
        "C$ CA$": "CAD",
        "A$ AU$": "AUD",
        "NZ$": "NZD",
        "S$": "SGD",
        "HK$ 港币": "HKD",
        "NT$": "TWD",
        "MX$": "MXN",
        "R$": "BRL",
        "¥ ￥": "CNY JPY",
        "元": "CNY TWD HKD",
        "RMB CN¥ 人民币": "CNY",
        "円 JP¥ 日元": "JPY",
        "FR FR. SFR SFR.": "CHF",
        "KR KR.": "SEK NOK DKK ISK",
        "₹": "INR",
        "RS RS.": "INR PKR LKR NPR",
        "₩ 원": "KRW",
        "₽": "RUB",
        "₺": "TRY",
        "₴": "UAH",
        "₪": "ILS",
        "₦": "NGN",
        "₱": "PHP",
        "₫": "VND",
        "฿": "THB",
        "ZŁ": "PLN",
        "KČ": "CZK",
        "FT": "HUF",
    }.items()
    for sign in signs.split()
}
# Other spaces, apostrophes, dashes, and the full-width forms of East Asian keyboards.
_ALIKE: Final = str.maketrans(
    "\u00a0\u202f\u2009\u3000\u2019\u02bc\u2212\u2013\u2014\uff0c\uff0e" + "".join(map(chr, range(0xFF10, 0xFF1A))),
    "    ''---,.0123456789",
)
_UNIT: Final = r"[^\d\s.,'()+-]+\.?"
_AMOUNT: Final = re.compile(
    rf"(?P<sign>[+-])? *(?P<before>{_UNIT})? *(?P<inner>[+-])?(?P<number>[.,]?[0-9](?:[0-9.,' ]*[0-9])?)"
    rf"(?P<dash>[.,]--?)? *(?P<after>{_UNIT})?(?P<last>-)?"
)
# Groups of three, or as in India: 12,34,567.
_NUMBERS: Final = {
    mark: re.compile(
        rf"(?P<whole>[0-9]*|[1-9][0-9]{{0,2}}(?P<group>[{other}' ])[0-9]{{3}}(?:(?P=group)[0-9]{{3}})*{indian})"
        rf"(?:[{mark}](?P<decimals>[0-9]+))?"
    )
    for mark, other, indian in ((".", ",", r"|[1-9][0-9]?(?:,[0-9]{2})+,[0-9]{3}"), (",", ".", ""))
}


class WrittenAmount(NamedTuple):
    """readings: decimal mark -> the number in plain form, if it can be read with that mark. unit: as written, or ""."""

    readings: dict[str, str]
    unit: str
    is_negative: bool

    @property
    def is_ambiguous(self) -> bool:
        return len(set(self.readings.values())) > 1


def split_amount(text: str) -> WrittenAmount | None:
    """None if the text is no amount."""
    if len(text) > 2 * money.TEXT_LENGTH_MAX:
        return None
    text = text.translate(_ALIKE).strip()
    is_bracketed = text.startswith("(") and text.endswith(")")
    found = _AMOUNT.fullmatch(text[1:-1].strip() if is_bracketed else text)
    if found is None or (found["before"] and found["after"]):
        return None
    number, unit = found["number"], found["before"] or found["after"] or ""
    # In "Fr.50" the point belongs to the sign; in "EUR.50" nobody knows.
    if unit and not currencies_of(unit):
        return None
    if found["dash"]:
        number += found["dash"][0] + "0"
    readings = {
        mark: (re.sub("[^0-9]", "", parts["whole"]) or "0") + (f".{parts['decimals']}" if parts["decimals"] else "")
        for mark, pattern in _NUMBERS.items()
        if (parts := pattern.fullmatch(number))
    }
    is_negative = is_bracketed or "-" in (found["sign"], found["inner"], found["last"])
    return WrittenAmount(readings, unit, is_negative) if readings else None


def currencies_of(unit: str) -> tuple[str, ...]:
    """The ISO 4217 currencies that a sign or a code in any letter case may stand for."""
    unit = unit.strip().upper()
    return (unit,) if unit in money.EXPONENTS else _SIGNS.get(unit, ())


def currency_code(text: str) -> str:
    """The code that is meant by eur or €. Anything else is returned in capitals, for its reader to judge."""
    meant = currencies_of(text)
    if text.strip() == "£":
        return "GBP"
    # A unit of one's own may be called FT or EURO.
    is_own = re.fullmatch(r"[A-Z0-9._-]+", text.strip())
    return meant[0] if len(meant) == 1 and not is_own else text.strip().upper()


def plain_number(written: WrittenAmount, mark: str, currency: str, places: int) -> str:
    """The number as money.parse takes it, without zeros beyond the currency's decimals.

    Raises AmountError if it has the sign of another currency.
    """
    if written.unit and currency not in currencies_of(written.unit):
        raise money.AmountError(f"it is marked {written.unit}, but the currency is {currency}")
    whole, _, decimals = written.readings[mark].partition(".")
    decimals = decimals[:places] + decimals[places:].rstrip("0")
    return ("-" if written.is_negative else "") + whole + (f".{decimals}" if decimals else "")


def is_grouped(text: str, currency: str) -> bool:
    """Whether an ambiguous amount is one like 1,234 JPY: a currency without decimals, written the English way."""
    return "," in text and money.EXPONENTS.get(currency) == 0


def describe_ambiguity(text: str, written: WrittenAmount) -> str:
    """The start of the message about an ambiguous amount."""
    small, large = sorted(written.readings.values(), key=lambda reading: "." not in reading)
    return f"{text.strip()!r} could mean {large} or {small.rstrip('0').rstrip('.')}"
