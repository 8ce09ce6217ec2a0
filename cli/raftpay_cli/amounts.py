"""Parses and formats amounts of money on the command line, and refuses any amount that could mean two things.

In a currency with cents, 1234 could mean 1234.00 or 12.34, and the wrong reading pays a hundred times too much. So a
whole number is refused for such a currency, unless the user passes --minor. For a currency without decimals, such as
JPY, whole numbers are accepted. Regional forms such as 1.234,50 or €5 are parsed by the same rules as in payment files.
"""

import re
from collections.abc import Callable
from functools import cache
from typing import Final

import click

from raftpay.model import money
from raftpay.model.money.units import FIXED, NO_UNITS, Units, decimals_of
from raftpay.model.records import TransferRecord
from raftpay.model.types import AMOUNT_MAX
lazy from raftpay.model.money import notation

MINOR_HELP: Final = "The amount is in minor units (cents): 1234 is 12.34 EUR."
# The key in click's `context.meta` under which `use_units` stores its function.
_UNITS_KEY: Final = "raftpay.units"


def use_units(fetch_units: Callable[[], Units]) -> None:
    """Register the function that returns the number of decimals of each custom currency (a "unit").

    `decimals` calls that function at most once, and only for a currency whose decimals are not built in.
    """
    click.get_current_context().meta[_UNITS_KEY] = cache(fetch_units)


def decimals(currency: str) -> int:
    """Return how many decimals a currency has. A custom currency needs the cluster, so this can raise ClientError."""
    is_custom = currency and currency not in FIXED
    context = click.get_current_context(silent=True) if is_custom else None
    fetch_units = None if context is None else context.meta.get(_UNITS_KEY)
    return decimals_of(currency, NO_UNITS if fetch_units is None else fetch_units())


def parse_amount(text: str, currency: str, *, is_minor: bool) -> int:
    """Convert an amount that the user typed to minor units. Raises AmountError, which says what to write instead."""
    if is_minor:
        if not re.fullmatch(r"[0-9]{1,19}", text, re.ASCII) or int(text) > AMOUNT_MAX:
            raise money.AmountError(
                f"{text!r} is not a number of minor units: with --minor write digits only, at most {AMOUNT_MAX}"
            )
        return int(text)
    if decimals(currency) > 0 and text != "0" and re.fullmatch(r"[0-9]{1,40}", text, re.ASCII):
        as_minor = format_amount(int(text), currency)
        zeros = "0" * decimals(currency)
        raise money.AmountError(
            f"{text} could mean {text}.{zeros} {currency} or {as_minor} {currency}: "
            f"write {text}.{zeros} for the one, {as_minor} (or {text} with --minor) for the other"
        )
    return money.parse(_to_plain_notation(text, currency), currency, exponent=decimals(currency))


def parse_account_amount(account_id: str, currency: str, text: str, *, is_minor: bool) -> int:
    """Convert a typed amount such as "12.34 EUR" to minor units, checking that its currency matches the account's."""
    amount, typed_code = split_currency(text)
    if typed_code not in ("", currency):
        raise money.AmountError(f"{account_id} is in {currency}, not in {typed_code}: nothing was sent")
    return 0 if amount == "0" else parse_amount(amount, currency, is_minor=is_minor)


def _to_plain_notation(text: str, currency: str) -> str:
    """Rewrite a regional form for `money.parse`, such as "1.234,50" as "1234.50". Raises AmountError if ambiguous."""
    parts = notation.split_amount(text)
    places = decimals(currency)
    # Leave two forms unchanged, so that `money.parse` refuses them. ".50" is what a shell makes of $1.50, and digits
    # with spaces, such as "12 345", may have been meant as two arguments.
    if parts is None or re.fullmatch(r"[.,].*|[0-9 ]+", text):
        return text
    # In a currency with three decimals or more, such as KWD, "1.234" is the ordinary form, and does not mean 1234.
    if places >= 3 and re.fullmatch(r"[0-9]+\.[0-9]{3}", text):
        return text
    if parts.is_ambiguous and not notation.is_grouped(text, currency):
        raise money.AmountError(
            f"{notation.describe_ambiguity(text, parts)} {currency}: write it without thousands separators, and with "
            + (f"a point and {places} decimals" if places else "no decimals")
        )
    # `readings` has the number's value for each possible decimal mark. Here either all those values agree, or the comma
    # is known to separate thousands, and that reading comes first.
    decimal_mark = next(iter(parts.readings))
    return notation.plain_number(parts, decimal_mark, currency, places)


def split_currency(text: str) -> tuple[str, str]:
    """Split "12.34 eur" or "EUR 12.34" into ("12.34", "EUR"). The currency is "" if the text names none."""
    words = text.split()
    if len(words) > 1 and words[0].upper() in money.EXPONENTS:
        return " ".join(words[1:]), words[0].upper()
    # The last word is no currency if it is part of the amount, as in "1 234,50" or "5 €".
    if len(words) < 2 or (notation.split_amount(text) and words[-1].upper() not in money.EXPONENTS):
        return text.strip(), ""
    return " ".join(words[:-1]), notation.currency_code(words[-1])


def normalize_currency_argument(_context: object, _parameter: object, text: str | None) -> str | None:
    """Normalize a currency argument, as a click callback: "eur" and "€" become "EUR"."""
    return text and notation.currency_code(text)


def format_amount(amount: int, currency: str) -> str:
    """Format minor units as a decimal number without the currency, such as "12.34"."""
    return money.format(amount, currency, exponent=decimals(currency))


def current_amount(record: TransferRecord) -> int:
    """Return a transfer's amount, or that of a hold after any adjustments. A node of 0.14.0 gives only the first."""
    return record.amount if record.last_amount is None else record.last_amount


def format_money(amount: int, currency: str) -> str:
    """Format minor units as a decimal number followed by the currency, such as "12.34 EUR"."""
    return f"{format_amount(amount, currency)} {currency}"
