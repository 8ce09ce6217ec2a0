"""Transfers and accounts of a ledger as lines of the files that `raftpay pay` and `raftpay account load` read."""

from typing import Final

from raftpay import money
from raftpay.ledger import AccountRecord, Transfer, TransferFlag
from raftpay.money.units import NO_UNITS, Units
from raftpay.payments.forms import ACCOUNT_FLAGS, TIMEOUT_S_MAX

_PENDING: Final = int(TransferFlag.PENDING)
PAYMENT_COLUMNS: Final = (
    "debit_account",
    "credit_account",
    "amount",
    "currency",
    "id",
    "code",
    "reference",
    "pending",
    "timeout_s",
)
ACCOUNT_COLUMNS: Final = ("id", "currency", "code", "reference", "flags", "overdraft_limit")


def fits_in_line(payment: Transfer) -> bool:
    """Whether a line can mean exactly this transfer, so that whoever sends the original again is told `exists`."""
    return payment.flags in (0, _PENDING) and payment.timeout_s <= TIMEOUT_S_MAX


def payment_line(payment: Transfer, units: Units = NO_UNITS) -> list[str]:
    """The fields for PAYMENT_COLUMNS. Whoever reads them declares currencies unknown to ISO 4217."""
    return [
        payment.debit_account,
        payment.credit_account,
        money.format(payment.amount or 0, payment.currency, exponent=units.get(payment.currency)),
        payment.currency,
        payment.id,
        str(payment.code),
        payment.reference,
        "true" if payment.flags else "",
        str(payment.timeout_s or ""),
    ]


def account_line(account: AccountRecord, units: Units = NO_UNITS) -> list[str]:
    """The fields for ACCOUNT_COLUMNS. How it was opened, with others or from another ledger, is not in them."""
    limit = account.overdraft_limit
    return [
        account.id,
        account.currency,
        str(account.code),
        account.reference,
        "|".join(name for name, flag in ACCOUNT_FLAGS.items() if account.flags & flag),
        money.format(limit, account.currency, exponent=units.get(account.currency)) if limit else "",
    ]
