"""The chart of accounts, and the ledger request for each kind of order."""

from decimal import Decimal
from enum import IntEnum

from raftpay import Account, AccountFlag, Transaction, Transfer, to_decimal

CURRENCIES = ("EUR", "USD", "JPY")
EUR_PER_UNIT = {"EUR": Decimal(1), "USD": Decimal("0.92"), "JPY": Decimal("0.0061")}
SPREAD, EXCHANGE_FEE = Decimal("0.005"), Decimal("0.002")
WITHDRAWAL_FEE = {"EUR": 50, "USD": 50, "JPY": 80}
DAILY_LIMIT = 100_000  # Euro cents in any 24 hours.
LIMITED = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS


class Code(IntEnum):
    TOP_UP = 1
    PAYMENT = 2
    EXCHANGE = 3
    FEE = 4
    SPREAD = 5
    WITHDRAWAL = 6
    RETURN = 7
    ALLOWANCE = 8


def wallet(customer: str, currency: str) -> str:
    return f"wallets:{customer}:{currency}"


def house_accounts() -> list[Account]:
    names = ("assets:bank", "assets:fx", "income:fees", "income:spread")
    return [*(Account(f"{name}:{c}", c) for name in names for c in CURRENCIES), Account("limits:used", "LIMIT")]


def customer_accounts(customer: str) -> list[Account]:
    allowance = Account(f"limits:{customer}", "LIMIT", flags=LIMITED, overdraft_limit=DAILY_LIMIT)
    return [*(Account(wallet(customer, c), c, flags=LIMITED) for c in CURRENCIES), allowance]


def convert(amount: int, source: str, target: str) -> int:
    """Convert minor units at the mid rate, rounding down."""
    return int(to_decimal(amount, source) * EUR_PER_UNIT[source] / EUR_PER_UNIT[target] / to_decimal(1, target))


def allowance(customer: str, amount: int, currency: str) -> Transfer:
    """Use up the daily limit with a hold that nobody captures, and that expires after a day."""
    cents = convert(amount, currency, "EUR")
    return Transfer.hold("", f"limits:{customer}", "limits:used", cents, timeout_s=86_400, code=Code.ALLOWANCE)


def top_up(id_: str, customer: str, amount: int, currency: str) -> Transfer:
    bank = f"assets:bank:{currency}"
    return Transfer(id_, bank, wallet(customer, currency), amount, Code.TOP_UP, metadata={"order": id_})


def payment(id_: str, customer: str, payee: str, amount: int, currency: str) -> Transaction:
    pay = Transfer("", wallet(customer, currency), wallet(payee, currency), amount, Code.PAYMENT)
    return Transaction(id_, [pay, allowance(customer, amount, currency)], metadata={"order": id_})


def exchange(id_: str, customer: str, amount: int, source: str, target: str) -> Transaction:
    fee = max(1, int(amount * EXCHANGE_FEE))
    mid = convert(amount - fee, source, target)
    spread = int(mid * SPREAD)
    legs = [
        Transfer("", wallet(customer, source), f"assets:fx:{source}", amount - fee, Code.EXCHANGE),
        Transfer("", wallet(customer, source), f"income:fees:{source}", fee, Code.FEE),
        Transfer("", f"assets:fx:{target}", wallet(customer, target), mid - spread, Code.EXCHANGE),
        Transfer("", f"assets:fx:{target}", f"income:spread:{target}", spread, Code.SPREAD),
    ]
    return Transaction(id_, legs, metadata={"order": id_})


def withdrawal(id_: str, customer: str, amount: int, currency: str) -> Transaction:
    source = wallet(customer, currency)
    legs = [
        Transfer.hold("", source, f"assets:bank:{currency}", amount, timeout_s=0, code=Code.WITHDRAWAL),
        Transfer.hold("", source, f"income:fees:{currency}", WITHDRAWAL_FEE[currency], timeout_s=0, code=Code.FEE),
        allowance(customer, amount, currency),
    ]
    return Transaction(id_, legs, metadata={"order": id_})


# Success and failure share an id, so the ledger takes only one of them.
def withdrawal_paid(id_: str) -> Transaction:
    return Transaction(f"{id_}:end", [Transfer.capture("", f"{id_}/{leg}") for leg in (0, 1)])


def withdrawal_failed(id_: str) -> Transaction:
    return Transaction(f"{id_}:end", [Transfer.void("", f"{id_}/{leg}") for leg in (0, 1)])


def allowance_back(id_: str) -> Transfer:
    """A request of its own, because this hold may have expired, and that would refuse a whole transaction."""
    return Transfer.void(f"{id_}:limit", f"{id_}/2")


def withdrawal_returned(id_: str) -> Transfer:
    return Transfer.refund(f"{id_}:back", f"{id_}:end/0", code=Code.RETURN)
