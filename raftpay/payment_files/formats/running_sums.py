"""Adds up the lines of a table from the top, to tell whether a row's amount is a total of the lines above it.

totals.py feeds it the rows in order. A total may add up all lines above it, or only its *section*: the lines since the
previous total.

A doubtful row may be a payment or a total, so the sums are kept for both *readings*. After payments of 1 and 2, a
doubtful 3 and a payment of 4, a total may be 7 or 4 (if the 3 was a subtotal), or 10 (if the 3 was a payment).

Throughout, `stated` lists the values that a row's amount may have (1,234 has two), without their sign. `places` is the
currency's number of decimals.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Final, NamedTuple

# Sums are kept for each currency, and under this key for all of them together.
ALL_CURRENCIES: Final = ""
# Each doubtful row doubles the readings. At most this many are followed.
_READINGS_MAX: Final = 16
_ZERO: Final = Decimal()


class _Reading(NamedTuple):
    """One way to read the doubtful rows so far."""

    # By currency, the sum of the doubtful rows that this reading takes for payments.
    paid: Mapping[str, Decimal]
    # By currency, the sum of all payments above the last total.
    closed: Mapping[str, Decimal]


class RunningSums:
    """The sums of the rows so far, by currency, for each reading of the doubtful rows."""

    def __init__(self) -> None:
        # The sums of the rows that are certainly payments.
        self.paid = defaultdict[str, Decimal](Decimal)
        # The amount and account of the last payment, and the sum of that account's consecutive payments.
        self.last_amount = _ZERO
        self._account = ""
        self._account_sum = _ZERO
        # The first reading takes every doubtful row for a total.
        self._readings = [_Reading({}, {})]

    def add_payment(self, amount: Decimal, currency: str, account: str) -> None:
        self.paid[ALL_CURRENCIES] += amount
        if currency:
            self.paid[currency] += amount
        self._account_sum = amount + (self._account_sum if account == self._account else 0)
        self._account = account
        self.last_amount = amount

    def add_total(self, currency: str) -> None:
        """Begin a new section. In a table with several currencies, each of them has its own sections."""
        has_several_currencies = len(self.paid.keys() - {ALL_CURRENCIES}) > 1
        currencies = [currency] if has_several_currencies else list(self.paid)
        for index, reading in enumerate(self._readings):
            closed = {code: self._sum_from_top(reading, code) for code in currencies}
            self._readings[index] = reading._replace(closed={**reading.closed, **closed})
        self._account_sum = _ZERO

    def add_doubtful(self, amount: Decimal, currency: str) -> None:
        """Split each reading in two: one takes this row for a total, and the other for a payment.

        To stay within _READINGS_MAX, only the first readings continue with a total, and only the last with a payment.
        So the two extremes always survive: that all doubtful rows are totals, and that all are payments.
        """
        as_payment = []
        for reading in self._readings[-_READINGS_MAX // 2 :]:
            paid = {code: reading.paid.get(code, _ZERO) + amount for code in (ALL_CURRENCIES, currency)}
            as_payment.append(_Reading({**reading.paid, **paid}, reading.closed))
        del self._readings[_READINGS_MAX // 2 :]
        self.add_total(currency)
        self._readings += as_payment

    def is_total(self, stated: Sequence[Decimal], currency: str, places: int) -> bool:
        """Return whether in some reading a `stated` amount adds up all lines above, or those since the last total."""
        return any(self._is_total_in(reading, stated, currency, places) for reading in self._readings)

    def try_settle(self, stated: Sequence[Decimal], currency: str, places: int) -> bool:
        """Drop all readings but the first, if this row is a grand total only when no doubtful row is a payment.

        Return whether that was the case.
        """
        if not agrees(stated, self.paid[ALL_CURRENCIES], places):
            return False
        if any(self._is_total_in(reading, stated, currency, places) for reading in self._readings[1:]):
            return False
        del self._readings[1:]
        return True

    def is_sum_of_account(self, stated: Sequence[Decimal], account: str, places: int) -> bool:
        """Return whether a `stated` amount adds up the consecutive payments of `account` directly above."""
        return account == self._account and agrees(stated, self._account_sum, places)

    def _is_total_in(self, reading: _Reading, stated: Sequence[Decimal], currency: str, places: int) -> bool:
        overall = self._sum_from_top(reading, currency)
        section = overall - reading.closed.get(currency, _ZERO)
        return agrees(stated, overall, places) or agrees(stated, section, places)

    def _sum_from_top(self, reading: _Reading, currency: str) -> Decimal:
        """Return the sum of all rows so far that are payments in this reading."""
        return self.paid.get(currency, _ZERO) + reading.paid.get(currency, _ZERO)


def agrees(stated: Sequence[Decimal], exact: Decimal, places: int) -> bool:
    """Return whether a stated amount is `exact`, apart from its sign and a spreadsheet's rounding noise."""
    exact = abs(exact)
    # Allow a billionth of the sum, but at most 0.4 minor units. For a huge sum, allow the precision of a float.
    noise = max(exact / 10**15, min(exact / 10**9, Decimal("0.4").scaleb(-places)))
    return any(abs(amount - exact) <= noise for amount in stated)
