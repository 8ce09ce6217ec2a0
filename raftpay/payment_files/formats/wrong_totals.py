"""Tells whether a row that row_rule.py takes for a payment may be a total with a wrong amount.

Such a total is not the sum of the lines above, so it can be recognised only by its wording and its size. Below 500 and
50, "Total payments 650" may be a total from which a line was deleted. "Total Fuels 60" cannot be a total, because it is
much smaller than the 500.

totals.py reports each row to `WrongTotalWatch`, and does not pay a row that may be a wrong total unless a later total
confirms it. A *section* is the run of payments between two rows that are or may be totals.
"""

from decimal import Decimal
from typing import Final

from raftpay.payment_files.formats.row_rule import JUST_TOTAL, Facts, Label, Names, Place

# A row is no total if its amount is below this share of the largest line that it would add up. The margin allows for a
# mistyped total.
_SHARE_MIN: Final = Decimal("0.9")


class WrongTotalWatch:
    """Follows the payments of a table from the top."""

    def __init__(self) -> None:
        self._payment_count = 0
        # The largest of the latest payments that a subtotal would cover: those of one section, account and currency.
        self._largest = Decimal()
        self._account = ""
        self._currency = ""
        self._is_section_over = False
        # A credit note can make a total smaller than a line above it.
        self._may_have_credit_note = False

    def add_payment(self, amount: Decimal, currency: str, account: str) -> None:
        """Note a line that is no total. `amount` is 0 if it is malformed."""
        self._may_have_credit_note |= amount <= 0
        if self._is_section_over or (account, currency) != (self._account, self._currency):
            self._largest = Decimal()
        self._largest = max(self._largest, amount)
        self._account = account
        self._currency = currency
        self._is_section_over = False
        self._payment_count += 1

    def end_section(self) -> None:
        """Note a row that is or may be a total."""
        self._is_section_over = True

    def may_be_total(self, facts: Facts, amount: Decimal, currency: str) -> bool:
        """Return whether a row that has a word for "total", or only an amount, may be a wrong total."""
        # A total has payments above it, and does not name a new account.
        if facts.names is Names.NEW_ACCOUNT or not self._payment_count:
            return False
        # "Total Fuels" directly below an accepted payment with the same label is a further invoice.
        if facts.place is Place.REPEATED and not self._is_section_over:
            return False
        # A cell that says just "Total" is suspect whatever the amount.
        if facts.label in JUST_TOTAL:
            return True
        # Below a single payment, a row with only an amount, or with an id of its own, is taken for the second payment.
        if self._payment_count == 1 and (facts.label is Label.BARE or facts.names is Names.ID):
            return False
        # A small amount clears the row, unless a credit note or another currency makes the sizes incomparable.
        return self._may_have_credit_note or currency != self._currency or amount >= _SHARE_MIN * self._largest
