"""Tells whether a row that row_rule.py takes for a payment may be a total that is wrong.

A wrong total adds up nothing, so only its size speaks against it. Below 500 and 50, "Total payments 650" may be a total
from which a line was deleted. "Total Fuels 60" cannot be one.
"""

from decimal import Decimal
from typing import Final

from raftpay.payment_files.formats.row_rule import JUST_TOTAL, Facts, Label, Names, Place

# A row is no total if it has less than this share of one line above it. The margin allows for a mistyped total.
_SHARE_MIN: Final = Decimal("0.9")


class WrongTotalWatch:
    """Follows the payments of a table from the top."""

    def __init__(self) -> None:
        self._payments = 0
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
        self._payments += 1

    def end_section(self) -> None:
        """Note a row that is or may be a total."""
        self._is_section_over = True

    def may_be_total(self, facts: Facts, amount: Decimal, currency: str) -> bool:
        if facts.names is Names.NEW_ACCOUNT or not self._payments:
            return False
        if facts.place is Place.REPEATED and not self._is_section_over:
            return False
        if facts.label in JUST_TOTAL:
            return True
        if self._payments == 1 and (facts.label is Label.BARE or facts.names is Names.ID):
            return False
        return self._may_have_credit_note or currency != self._currency or amount >= _SHARE_MIN * self._largest
