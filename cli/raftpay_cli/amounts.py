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

from raftpay import money
from raftpay.ledger.types import AMOUNT_MAX
from raftpay.money import notation
from raftpay.money.units import FIXED, NO_UNITS, Units, decimals_of

MINOR_HELP: Final = "The amount is in minor units (cents): 1234 is 12.34 EUR."
_UNITS: Final = "raftpay.units"


def use_units(ask: Callable[[], Units]) -> None:
    """Register `ask`, which fetches the decimals of custom currencies. `decimals` calls it once, when first needed."""
    click.get_current_context().meta[_UNITS] = cache(ask)


def decimals(currency: str) -> int:
    """Return how many decimals a currency has. A custom currency needs the cluster, so this can raise ClientError."""
    context = None if not currency or currency in FIXED else click.get_current_context(silent=True)
    ask = None if context is None else context.meta.get(_UNITS)  # This is the function that `use_units` registered.
    return decimals_of(currency, NO_UNITS if ask is None else ask())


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
    return money.parse(_plain(text, currency), currency, exponent=decimals(currency))


def parse_account_amount(account_id: str, currency: str, text: str, *, is_minor: bool) -> int:
    """Convert a typed amount such as "12.34 EUR" to minor units, checking that its currency matches the account's."""
    amount, named = split_currency(text)
    if named not in ("", currency):
        raise money.AmountError(f"{account_id} is in {currency}, not in {named}: nothing was sent")
    return 0 if amount == "0" else parse_amount(amount, currency, is_minor=is_minor)


def _plain(text: str, currency: str) -> str:
    """Rewrite a regional form for `money.parse`, such as "1.234,50" as "1234.50". Raises AmountError if ambiguous."""
    found = notation.split_amount(text)
    places = decimals(currency)
    # Do not normalize these two forms, so that the parser refuses them. ".50" is what a shell makes of $1.50, and "12
    # 345" may have been meant as two arguments.
    if found is None or re.fullmatch(r"[.,].*|[0-9 ]+", text):
        return text
    # In a currency with three decimals or more, such as KWD, "1.234" is the ordinary form, and does not mean 1234.
    if places >= 3 and re.fullmatch(r"[0-9]+\.[0-9]{3}", text):
        return text
    if found.is_ambiguous and not notation.is_grouped(text, currency):
        raise money.AmountError(
            f"{notation.describe_ambiguity(text, found)} {currency}: write it without thousands separators, and with "
            + (f"a point and {places} decimals" if places else "no decimals")
        )
    # Either all readings agree, or the comma separates thousands, which is the first reading.
    decimal_mark = next(iter(found.readings))
    return notation.plain_number(found, decimal_mark, currency, places)


def split_currency(text: str) -> tuple[str, str]:
    """Split "12.34 eur" or "EUR 12.34" into ("12.34", "EUR"). The currency is "" if the text names none."""
    words = text.split()
    if len(words) > 1 and words[0].upper() in money.EXPONENTS:
        return " ".join(words[1:]), words[0].upper()
    # The last word is no currency if it is part of the amount, as in "1 234,50" or "5 €".
    if len(words) < 2 or (notation.split_amount(text) and words[-1].upper() not in money.EXPONENTS):
        return text.strip(), ""
    return " ".join(words[:-1]), notation.currency_code(words[-1])


def typed_currency(_context: object, _parameter: object, text: str | None) -> str | None:
    """Normalize a currency argument, as a click callback: "eur" and "€" become "EUR"."""
    return text and notation.currency_code(text)


def format_amount(amount: int, currency: str) -> str:
    """Format minor units as a decimal number without the currency, such as "12.34"."""
    return money.format(amount, currency, exponent=decimals(currency))


def format_money(amount: int, currency: str) -> str:
    """Format minor units as a decimal number followed by the currency, such as "12.34 EUR"."""
    return f"{format_amount(amount, currency)} {currency}"
