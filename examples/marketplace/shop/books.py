"""The month-end report, and the check that our rows agree with the ledger."""

from collections import Counter
from datetime import timedelta

from django.db.models import Value

from raftpay import BalancesQuery
from shop import money
from shop.models import BankEvent, CardEvent, Invoice, Order, Payout, Refund, Release
from shop.rules import BANK, FEES, PROCESSOR, SUBSCRIPTIONS, TRANSIT, VAT

REPORT_DEPTHS = {"assets:": 2, "income:": 2, "liabilities:": 2, "buyers:": 1, "escrow:": 1, "sellers:": 1}


def month_report(first):
    last = (first + timedelta(days=31)).replace(day=1) - timedelta(days=1)
    report = []
    for prefix, depth in REPORT_DEPTHS.items():
        sheet = money.ledger().period_balances(BalancesQuery(prefix, depth=depth, value_date=last), first)
        report += [(line.group, line.opening, line.debits, line.credits, line.closing) for line in sheet.items]
    return report


# Each kind of row, with the columns of its debit account, its credit account and its amount.
def moves():  # glue:check+13
    escrow, seller = "shipment__seller__escrow", "shipment__seller__account"
    yield CardEvent.objects, Value(PROCESSOR), "buyer__account", "change"
    yield Order.objects, "buyer__account", escrow, "shipment__gross"
    yield Refund.objects, escrow, "shipment__order__buyer__account", "amount"
    for payee, part in ((seller, "seller_part"), (Value(FEES), "fee_part"), (Value(VAT), "vat_part")):
        yield Release.objects, escrow, payee, part
        yield Refund.objects.filter(is_late=True), payee, escrow, part
    yield Invoice.objects, "buyer__account", Value(SUBSCRIPTIONS), "net"
    yield Invoice.objects, "buyer__account", Value(VAT), "vat"
    yield Payout.objects, "seller__account", Value(TRANSIT), "entry__amount"
    yield BankEvent.objects.filter(is_return=False), Value(TRANSIT), Value(BANK), "payout__entry__amount"
    yield BankEvent.objects.filter(is_return=True), Value(BANK), "payout__seller__account", "payout__entry__amount"


def check():  # glue:check+10
    """Return what is wrong, by id. Our sums are taken at the instant of the report, so payments may go on."""
    report = money.outbox.check()
    surplus = Counter(report.balances)
    for rows, *columns in moves():
        done = rows.filter(entry__state="done", entry__ledger_time__lte=report.ledger_time)
        for debit, credit, amount in done.values_list(*columns).iterator():
            surplus.update({debit: amount, credit: -amount})
    wrong = {account: f"The ledger differs from our rows by {cents:+}." for account, cents in surplus.items() if cents}
    return wrong | {difference.id: difference.detail for difference in report.differences}
