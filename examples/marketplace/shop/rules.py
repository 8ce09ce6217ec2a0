"""Business rules that do not depend on the ledger. Amounts are in cents."""

import re
from collections import defaultdict

from shop.models import Invoice, Order, Product, Shipment, Subscription

PROCESSOR, BANK, TRANSIT = "assets:processor", "assets:bank", "liabilities:payouts"
FEES, VAT, SUBSCRIPTIONS = "income:fees", "liabilities:vat", "income:subscriptions"
HOUSE = [PROCESSOR, BANK, TRANSIT, FEES, VAT, SUBSCRIPTIONS]
AMOUNT_MAX = 10**9
BASKET_MAX = 50


class Invalid(Exception):
    """The request was not carried out."""


def check_id(text):
    """Other ids are derived from a caller's, so it must be short and have none of their separators."""
    if not (isinstance(text, str) and re.fullmatch(r"[A-Za-z0-9_-]{1,36}", text)):
        raise Invalid("an id has 1 to 36 letters, digits, hyphens and underscores")
    return text


def check_amount(cents):
    if type(cents) is not int or not 0 < cents <= AMOUNT_MAX:
        raise Invalid(f"an amount is a whole number of cents from 1 to {AMOUNT_MAX}")
    return cents


def share(amount, bps):
    return (amount * bps + 5000) // 10000


def split(amount, parts):
    """Divide an amount in proportion to the parts, by largest remainder."""
    total = sum(parts)
    if not 0 < amount <= total:
        raise Invalid(f"only {total} is left to refund")
    shares = [amount * part // total for part in parts]
    for index in sorted(range(len(parts)), key=lambda i: -(amount * parts[i] % total))[: amount - sum(shares)]:
        shares[index] += 1
    return shares


def place_order(order_id, buyer, product_ids):
    """Store an order, and return it with its new shipments. An order that was placed before has no new ones."""
    order, is_new = Order.objects.get_or_create(pk=order_id, defaults={"buyer": buyer, "products": product_ids})
    if (order.buyer_id, order.products) != (buyer.id, product_ids):
        raise Invalid("this id belongs to another order")
    if not is_new:
        return order, []
    products = Product.objects.select_related("seller").in_bulk(product_ids)
    if not 0 < len(product_ids) <= BASKET_MAX or products.keys() != set(product_ids):
        raise Invalid(f"a basket has 1 to {BASKET_MAX} known products")
    baskets = defaultdict(list)
    for product_id in product_ids:
        baskets[products[product_id].seller].append(products[product_id])
    shipments = []
    for place, (seller, items) in enumerate(baskets.items()):
        net, vat = sum(item.net for item in items), sum(share(item.net, item.vat_bps) for item in items)
        fee = share(net, seller.fee_bps)
        parts = [net - fee, fee, vat]
        shipments.append(Shipment(id=f"{order_id}/{place}", order=order, seller=seller, gross=net + vat, parts=parts))
    return order, Shipment.objects.bulk_create(shipments)


def next_invoices(month, count):
    """Store the next invoices of the month. If two runs take the same subscribers, the ids keep them from doubling."""
    due = Subscription.objects.exclude(buyer__invoice__month=month).select_related("buyer").order_by("pk")[:count]
    invoices = [
        Invoice(
            pk=f"invoice:{month:%Y-%m}:{row.pk}", buyer=row.buyer, month=month, net=row.net, vat=share(row.net, 1900)
        )
        for row in due
    ]
    return Invoice.objects.bulk_create(invoices, ignore_conflicts=True)
