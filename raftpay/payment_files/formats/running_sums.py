"""Adds up the lines of a table from the top, to tell whether a row's amount is a total of the lines above it.

A doubtful row may be a payment or a total, so the sums below it are kept for both readings.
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

    # The sums by currency of the doubtful rows that it takes for payments.
    paid: Mapping[str, Decimal]
    # By currency, the sum of all payments above the last total.
    closed: Mapping[str, Decimal]


class RunningSums:
    def __init__(self) -> None:
        # The sums of the rows that are certainly payments.
        self.paid = defaultdict[str, Decimal](Decimal)
        # The amount and account of the last payment, and the sum of that account's consecutive payments.
        self.last_amount = _ZERO
        self._account = ""
        self._of_account = _ZERO
        # The first reading takes every doubtful row for a total.
        self._readings = [_Reading({}, {})]

    def add_payment(self, amount: Decimal, currency: str, account: str) -> None:
        self.paid[ALL_CURRENCIES] += amount
        if currency:
            self.paid[currency] += amount
        self._of_account = amount + (self._of_account if account == self._account else 0)
        self._account = account
        self.last_amount = amount

    def add_total(self, currency: str) -> None:
        """Begin a new section. In a table with several currencies, each of them has its own sections."""
        has_several = len(self.paid.keys() - {ALL_CURRENCIES}) > 1
        units = [currency] if has_several else list(self.paid)
        for index, reading in enumerate(self._readings):
            closed = {unit: self._overall(reading, unit) for unit in units}
            self._readings[index] = reading._replace(closed={**reading.closed, **closed})
        self._of_account = _ZERO

    def add_doubtful(self, amount: Decimal, currency: str) -> None:
        as_payment = []
        for reading in self._readings[-_READINGS_MAX // 2 :]:
            paid = {unit: reading.paid.get(unit, _ZERO) + amount for unit in (ALL_CURRENCIES, currency)}
            as_payment.append(_Reading({**reading.paid, **paid}, reading.closed))
        del self._readings[_READINGS_MAX // 2 :]
        self.add_total(currency)
        self._readings += as_payment

    def is_total(self, stated: Sequence[Decimal], currency: str, places: int) -> bool:
        """Return whether in some reading a `stated` amount adds up all lines above, or those since the last total."""
        return any(self._is_total_in(reading, stated, currency, places) for reading in self._readings)

    def try_settle(self, stated: Sequence[Decimal], currency: str, places: int) -> bool:
        """Return whether a total of all lines is right only if no doubtful row is a payment, and keep that reading."""
        if not agrees(stated, self.paid[ALL_CURRENCIES], places):
            return False
        if any(self._is_total_in(reading, stated, currency, places) for reading in self._readings[1:]):
            return False
        del self._readings[1:]
        return True

    def is_sum_of_account(self, stated: Sequence[Decimal], account: str, places: int) -> bool:
        return account == self._account and agrees(stated, self._of_account, places)

    def _is_total_in(self, reading: _Reading, stated: Sequence[Decimal], currency: str, places: int) -> bool:
        overall = self._overall(reading, currency)
        section = overall - reading.closed.get(currency, _ZERO)
        return agrees(stated, overall, places) or agrees(stated, section, places)

    def _overall(self, reading: _Reading, currency: str) -> Decimal:
        return self.paid.get(currency, _ZERO) + reading.paid.get(currency, _ZERO)


def agrees(stated: Sequence[Decimal], exact: Decimal, places: int) -> bool:
    """Return whether a stated amount is `exact`, apart from its sign and float noise of under half a minor unit."""
    exact = abs(exact)
    noise = max(exact / 10**15, min(exact / 10**9, Decimal("0.4").scaleb(-places)))
    return any(abs(amount - exact) <= noise for amount in stated)
