"""What the ledger tells about a transaction, and what it remembers of a refusal.

Receipts are on the hot path, so they are encoded as msgpack arrays. native/applying_receipts.pxi writes the same.
"""

from typing import Final

from msgspec import Struct

from raftpay.ledger.results import CreateTransferResult


class MovedLeg(Struct, frozen=True, array_like=True, gc=False):
    """What one leg did. amount: what it moved, reserved or released, in minor units."""

    id: str
    debit_account: str
    credit_account: str
    amount: int


class AccountBalances(Struct, frozen=True, array_like=True, gc=False):
    """The totals of an account right after a transaction."""

    account_id: str
    debits_pending: int
    debits_posted: int
    credits_pending: int
    credits_posted: int

    @property
    def balance(self) -> int:
        """Posted credits less posted debits."""
        return self.credits_posted - self.debits_posted


class Receipt(Struct, frozen=True, array_like=True, gc=False):
    """What became of a transaction. A retry gets the same receipt, for ever.

    timestamp: when it took effect; 0 if it was refused.
    balances: of each account of the legs, in order of first appearance, debit before credit.
    reason: the number of the CreateTransferResult that refused it at first; 0 if it took effect, or if an older release
        refused its id.
    leg, condition: the index of the one that the reason is about, if any.
    """

    timestamp: int = 0
    legs: tuple[MovedLeg, ...] = ()
    balances: tuple[AccountBalances, ...] = ()
    reason: int = 0
    leg: int | None = None
    condition: int | None = None


_OF_CONDITIONS: Final = (
    CreateTransferResult.CONDITION_INVALID,
    CreateTransferResult.CONDITION_ACCOUNT_NOT_FOUND,
    CreateTransferResult.CONDITION_NOT_MET,
)


class Refusal(Struct, frozen=True, array_like=True, gc=False):
    """Why an id was spent. Ids that failed before command version 4 have the defaults.

    result: the number of a CreateTransferResult, as its caller was told. caller: as in a row.
    place: which leg or condition of a transaction it is about, from 1; otherwise 0.
    """

    result: int = 0
    place: int = 0
    caller: str = ""

    def receipt(self) -> Receipt:
        index = self.place - 1 if self.place else None
        if self.result in _OF_CONDITIONS:
            return Receipt(reason=self.result, condition=index)
        return Receipt(reason=self.result, leg=index)


NO_REFUSAL: Final = Refusal()
