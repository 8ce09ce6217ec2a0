"""All movements of money. Each stores its rows and adds their request in one transaction, and may run twice."""

from functools import cache, partial

from django.conf import settings
from django.db import transaction

from raftpay import Account, AccountFlag, ActivityQuery, Client, Transaction, Transfer, TransferFlag
from raftpay.outbox.django import Outbox
from shop import rules
from shop.models import BankEvent, Buyer, CardEvent, Payout, Refund, Release, Seller, Shipment
from shop.rules import BANK, FEES, PROCESSOR, SUBSCRIPTIONS, TRANSIT, VAT

# glue:wiring+3
outbox = Outbox(balances=["assets:", "buyers:", "escrow:", "income:", "liabilities:", "sellers:"])
ledger = cache(partial(Client.from_env, deadline_s=2))

NO_OVERDRAFT = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS


# After the commit, this sends a payment at once, and returns its state. If that is "waiting", a worker goes on.
def finish(payment):  # glue:wiring+2
    return outbox.wait(outbox.get(payment.pk), timeout_s=3).state


@transaction.atomic
def open_house():
    for name in rules.HOUSE:
        outbox.add("default", Account(name, "EUR"))


@transaction.atomic
def open_buyer(name):
    """The wallet can be used at once, because no payment overtakes the entry that opens its account."""
    outbox.add("default", Account(f"buyers:{name}", "EUR", flags=NO_OVERDRAFT))
    return Buyer.objects.get_or_create(id=name, account_id=f"buyers:{name}")[0]


@transaction.atomic
def open_seller(name, **details):
    accounts = {"account_id": f"sellers:{rules.check_id(name)}", "escrow_id": f"escrow:{name}"}
    for account in accounts.values():
        outbox.add("default", Account(account, "EUR", flags=NO_OVERDRAFT))
    return Seller.objects.get_or_create(id=name, **accounts, defaults=details)[0]


@transaction.atomic
def card_event(kind, payment_id, buyer, amount):
    """The card's money has moved already, so nothing may decline this. A chargeback can overdraw the wallet."""
    name, change = f"card:{payment_id}:{kind}", -amount if kind == "disputed" else amount
    sides = (PROCESSOR, buyer.account_id) if change > 0 else (buyer.account_id, PROCESSOR)
    outbox.add("default", Transfer(name, *sides, amount, flags=TransferFlag.FORCED))
    return CardEvent.objects.get_or_create(pk=name, buyer=buyer, change=change)[0]


@transaction.atomic
def checkout(order_id, buyer, product_ids):
    order, shipments = rules.place_order(f"order:{order_id}", buyer, product_ids)
    if legs := [Transfer("", buyer.account_id, shipment.seller.escrow_id, shipment.gross) for shipment in shipments]:
        outbox.add("default", Transaction(order.pk, legs))
    return order


def lock_paid_shipment(shipment_id):
    shipment = Shipment.objects.select_for_update(no_key=True).get(id=shipment_id)
    if shipment.order.entry.state != "done":
        raise rules.Invalid("the order is not paid")
    return shipment


@transaction.atomic
def release(shipment_id):
    """Pay out of escrow what has not been refunded. It is forced, so that a later refund can count on it."""
    shipment = lock_paid_shipment(shipment_id)
    if not hasattr(shipment, "release"):
        row = Release.objects.create(pk=f"{shipment.id}:out", shipment=shipment, parts=shipment.parts)
        payees = zip([shipment.seller.account_id, FEES, VAT], row.parts, strict=True)
        legs = [Transfer("", shipment.seller.escrow_id, *payee, flags=TransferFlag.FORCED) for payee in payees]
        outbox.add("default", Transaction(row.pk, legs))
    return shipment.release


@transaction.atomic
def refund(refund_id, shipment_id, amount):
    """This also claws money back after a chargeback. A seller who was paid out goes below zero."""
    shipment, name = lock_paid_shipment(shipment_id), f"refund:{refund_id}"
    if row := Refund.objects.filter(pk=name).first():
        if (row.shipment_id, row.amount) != (shipment_id, amount):
            raise rules.Invalid("this id belongs to another refund")
        return row
    parts, is_late = rules.split(amount, shipment.parts), hasattr(shipment, "release")
    shipment.parts = [left - back for left, back in zip(shipment.parts, parts, strict=True)]
    shipment.save()
    targets = {f"{shipment.release.pk}/{place}": cents for place, cents in enumerate(parts)} if is_late else {}
    targets[shipment.id] = amount
    legs = [Transfer.refund("", target, cents, forced=True) for target, cents in targets.items() if cents]
    outbox.add("default", Transaction(name, legs))
    return Refund.objects.create(pk=name, shipment=shipment, amount=amount, parts=parts, is_late=is_late)


def charge_for(invoice):
    wallet = invoice.buyer.account_id
    legs = [Transfer("", wallet, SUBSCRIPTIONS, invoice.net), Transfer("", wallet, VAT, invoice.vat)]
    return Transaction(invoice.pk, legs)


@transaction.atomic
def bill_some(month):
    return len(outbox.add_many("default", map(charge_for, rules.next_invoices(month, 500))))


def start_payouts(night):
    """The joined balance only selects the sellers. The ledger decides the amount."""
    for seller in Seller.objects.filter(account__balance__gte=settings.PAYOUT_MIN):
        name = f"payout:{night}:{seller.id}"
        with transaction.atomic():
            outbox.add("default", Transfer(name, seller.account_id, TRANSIT, None, flags=TransferFlag.TAKE_REST))
            Payout.objects.get_or_create(pk=name, seller=seller)


@transaction.atomic
def bank_says(payout_id, *, is_returned):
    """A return may overtake the news that the payout was paid, so it books both."""
    payout = Payout.objects.get(pk=payout_id, entry__state="done")
    steps = [("paid", TRANSIT, BANK), ("back", BANK, payout.seller.account_id)]
    for step, *sides in steps if is_returned else steps[:1]:
        outbox.add("default", Transfer(f"{payout.pk}:{step}", *sides, payout.entry.amount, flags=TransferFlag.FORCED))
        BankEvent.objects.get_or_create(pk=f"{payout.pk}:{step}", payout=payout, is_return=step == "back")


def balances(account_ids):
    """Ask the ledger, because a buyer expects to see a payment at once. The joined balances lag a little."""
    return [account.balance if account else 0 for account in ledger().lookup_accounts(account_ids)]


def activity(account_id):
    lines = ledger().account_activity(ActivityQuery(account_id, limit=20)).items
    return [{"id": line.transfer.id, "change": line.change, "other": line.counterparty} for line in lines]
