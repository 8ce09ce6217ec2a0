"""Converts between decimal text and the integer minor units that the ledger stores, without ever using a float.

A *minor unit* is the smallest unit of a currency, such as a cent: "12.34" EUR is 1234 minor units.

A currency's number of decimals (its exponent) comes from the 2026 edition of ISO 4217, plus the codes withdrawn since
2019. A code without an exponent, such as a token or gold, is counted in whole units. Payment files and all commands use
this module, so "12.34" means the same everywhere.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from raftpay.errors import ConfigError
from raftpay.model.types import AMOUNT_MAX

# An amount with more characters than this is refused without parsing. The largest valid amount has 19 digits.
TEXT_LENGTH_MAX: Final = 40
# With more decimals than this, one whole unit would not fit into a 64-bit amount.
EXPONENT_MAX: Final = 18

_CODES_BY_EXPONENT: Final = {
    0: "BIF CLP DJF GNF ISK JPY KMF KRW PYG RWF UGX UYI VND VUV XAF XOF XPF",
    2: "AED AFN ALL AMD AOA ARS AUD AWG AZN BAM BBD BDT BMD BND BOB BOV BRL BSD BTN BWP BYN BZD CAD CDF CHE CHF CHW "
    "CNY COP COU CRC CUP CVE CZK DKK DOP DZD EGP ERN ETB EUR FJD FKP GBP GEL GHS GIP GMD GTQ GYD HKD HNL HTG HUF IDR "
    "ILS INR IRR JMD KES KGS KHR KPW KYD KZT LAK LBP LKR LRD LSL MAD MDL MGA MKD MMK MNT MOP MRU MUR MVR MWK MXN MXV "
    "MYR MZN NAD NGN NIO NOK NPR NZD PAB PEN PGK PHP PKR PLN QAR RON RSD RUB SAR SBD SCR SDG SEK SGD SHP SLE SOS SRD "
    "SSP STN SVC SYP SZL THB TJS TMT TOP TRY TTD TWD TZS UAH USD USN UYU UZS VED VES WST XAD XCD XCG YER ZAR ZMW ZWG "
    # The following codes have been withdrawn from ISO 4217.
    "ANG BGN CUC HRK SLL ZWL",
    3: "BHD IQD JOD KWD LYD OMR TND",
    4: "CLF UYW",
}
EXPONENTS: Final[dict[str, int]] = {
    code: exponent for exponent, codes in _CODES_BY_EXPONENT.items() for code in codes.split()
}

# ISO 4217 lists these codes without a minor unit: metals, bond market units, drawing rights, and special codes.
_WITHOUT_EXPONENT: Final = frozenset(
    ("XAG", "XAU", "XBA", "XBB", "XBC", "XBD", "XDR", "XPD", "XPT", "XSU", "XTS", "XUA", "XXX")
)

# Matches an amount such as 12 or 12.345. The groups are its whole part and its decimals.
_PLAIN: Final = re.compile(r"([0-9]+)(?:\.([0-9]+))?", re.ASCII)
# Matches amounts like 12.34 that are too short to overflow. `parse` has a fast path for them.
_CENTS: Final = re.compile(r"[0-9]{1,16}\.[0-9][0-9]").fullmatch


class AmountError(ConfigError):
    """Raised for a value that is not a valid amount in its currency. The message says what was expected."""


def exponent_of(currency: str) -> int:
    """Return the number of decimals of the currency, or 0 if ISO 4217 defines none."""
    return EXPONENTS.get(currency, 0)


def check_listed(currency: str, *, otherwise: str) -> None:
    """Raise AmountError unless ISO 4217 defines the currency's decimals. This catches mistyped currency codes.

    `otherwise` is appended to the message, and tells the user what to do if the code is intended.
    """
    if currency in EXPONENTS:
        return
    if currency in _WITHOUT_EXPONENT:
        raise AmountError(
            f"ISO 4217 gives {currency} no number of decimals, so raftpay does not assume one. {otherwise}"
        )
    raise AmountError(f"{currency!r} is not an ISO 4217 currency code, such as EUR. {otherwise}")


def parse(text: str, currency: str, *, exponent: int | None = None) -> int:
    """Return the minor units of an amount: parse("12.34", "EUR") and parse("1234", "JPY") are both 1234.

    `text` consists of digits, and optionally a point and at most as many decimals as the currency has. `exponent` gives
    the number of decimals of a custom unit. Raises AmountError for signs, separators, spaces, too many decimals, or
    more than 2^63-1 minor units.
    """
    places = EXPONENTS.get(currency, 0) if exponent is None else exponent
    if places == 2 and _CENTS(text):
        return int(text.replace(".", ""))
    match = _PLAIN.fullmatch(text) if len(text) <= TEXT_LENGTH_MAX else None
    if match is None:
        raise AmountError(
            f"{_quote_shortened(text)} is not an amount in {currency}: "
            f"{_describe_mistake(text)}{_describe_valid_form(places)}"
        )
    whole = match[1]
    decimals = match[2] or ""
    if len(decimals) > places:
        allowed = "none" if places == 0 else f"at most {places}"
        raise AmountError(
            f"{text!r} has {len(decimals)} decimal(s), {currency} has {allowed}: {_describe_valid_form(places)}"
        )
    amount = int(whole + decimals.ljust(places, "0"))
    if amount > AMOUNT_MAX:
        most = format(AMOUNT_MAX, currency, exponent=places)
        raise AmountError(f"{text!r} {currency} is more than one amount can hold, at most {most}")
    return amount


def format(amount: int, currency: str, *, exponent: int | None = None) -> str:
    """Return minor units as text with all decimals of the currency, such as "12.34" or "-0.05"."""
    places = exponent_of(currency) if exponent is None else exponent
    if places == 0:
        return str(amount)
    # `zfill` puts its zeros after a minus sign.
    digits = str(amount).zfill(places + (2 if amount < 0 else 1))
    return f"{digits[:-places]}.{digits[-places:]}"


def format_all(amounts: Iterable[int], exponents: Sequence[int]) -> list[str]:
    """Do what `format` does for many amounts. It takes about half the time if all have the same exponent."""
    if not exponents or exponents.count(exponent := exponents[0]) < len(exponents):
        return [format(amount, "", exponent=places) for amount, places in zip(amounts, exponents, strict=True)]
    if exponent == 0:
        return [*map(str, amounts)]
    zero = format(0, "", exponent=exponent)
    units, decimals, short_length = slice(-exponent), slice(-exponent, None), exponent + 1
    texts = []
    for amount in amounts:
        if not amount:
            texts.append(zero)
        elif len(digits := f"{amount}") > short_length:
            texts.append(f"{digits[units]}.{digits[decimals]}")
        else:
            texts.append(format(amount, "", exponent=exponent))
    return texts


def _describe_valid_form(places: int) -> str:
    if places == 0:
        return "expected whole units, like 1234"
    return f"expected digits with a point and up to {places} decimals, like 1234.{'50'.ljust(places, '0')[:places]}"


def _describe_mistake(text: str) -> str:
    """Describe the most likely mistake in an invalid amount, for the error message. Return "" if none is obvious."""
    if len(text) > TEXT_LENGTH_MAX:
        return f"it is longer than {TEXT_LENGTH_MAX} characters; "
    if not text.strip():
        return "it is empty; "
    if text != text.strip():
        return "it has spaces around it; "
    if text.startswith("-"):
        return "amounts are never negative, to send money back swap the accounts; "
    if text.startswith("+"):
        return "leave out the sign; "
    if re.fullmatch(r"[0-9.,' ]+", text):
        return "write it without thousands separators, and with a point before the decimals; "
    if re.fullmatch(r"[0-9]*\.?[0-9]+[eE][+-]?[0-9]+", text):
        return "write it without an exponent; "
    return ""


def _quote_shortened(text: str) -> str:
    return repr(text) if len(text) <= TEXT_LENGTH_MAX else repr(text[:TEXT_LENGTH_MAX]) + "…"
