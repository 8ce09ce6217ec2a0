"""The marketplace's rows. None stores the state of a payment or a balance: they join the outbox's tables for those."""

from django.db import models
from django.db.models import DO_NOTHING, PROTECT, BigIntegerField, CharField, ForeignKey, OneToOneField

from raftpay.outbox.django.models import Balance, Entry

# An account gets its row only after the ledger has opened it, so there is no constraint, and the join is an outer one.
JOINED = {"on_delete": DO_NOTHING, "db_constraint": False, "null": True, "related_name": "+"}  # glue:joins


class Buyer(models.Model):
    id = CharField(primary_key=True)
    account = OneToOneField(Balance, **JOINED)  # glue:joins


class Seller(models.Model):
    id = CharField(primary_key=True)
    country = CharField(db_index=True)
    fee_bps = models.IntegerField(default=1000)
    account = OneToOneField(Balance, **JOINED)  # glue:joins+2
    escrow = OneToOneField(Balance, **JOINED)


class Product(models.Model):
    seller = ForeignKey(Seller, PROTECT)
    net = BigIntegerField()
    vat_bps = models.IntegerField()


class Payment(models.Model):
    """A row whose primary key is the id of its request. `entry` has the state, result, amount and time."""

    entry = OneToOneField(Entry, PROTECT, to_field="name", primary_key=True, related_name="+")  # glue:joins

    class Meta:
        abstract = True


class Parts(models.Model):
    """How an amount is divided between the seller, the marketplace and the tax office."""

    seller_part = BigIntegerField()
    fee_part = BigIntegerField()
    vat_part = BigIntegerField()

    class Meta:
        abstract = True

    @property
    def parts(self):
        return [self.seller_part, self.fee_part, self.vat_part]

    @parts.setter
    def parts(self, values):
        self.seller_part, self.fee_part, self.vat_part = values


class CardEvent(Payment):
    """`change` is what the wallet gains, so it is negative for a chargeback."""

    buyer = ForeignKey(Buyer, PROTECT)
    change = BigIntegerField()


class Order(Payment):
    buyer = ForeignKey(Buyer, PROTECT)
    products = models.JSONField()


class Shipment(Parts):
    """One seller's share of an order. Its id is that of its leg, and its parts are what has not been refunded."""

    id = CharField(primary_key=True)
    order = ForeignKey(Order, PROTECT)
    seller = ForeignKey(Seller, PROTECT)
    gross = BigIntegerField()


class Release(Payment, Parts):
    shipment = OneToOneField(Shipment, PROTECT)


class Refund(Payment, Parts):
    """A late refund comes after the release, so it first takes its parts back into escrow."""

    shipment = ForeignKey(Shipment, PROTECT)
    amount = BigIntegerField()
    is_late = models.BooleanField()


class Subscription(models.Model):
    buyer = OneToOneField(Buyer, PROTECT, primary_key=True)
    net = BigIntegerField()


class Invoice(Payment):
    buyer = ForeignKey(Buyer, PROTECT)
    month = models.DateField()
    net = BigIntegerField()
    vat = BigIntegerField()


class Payout(Payment):
    """It takes all that the seller has, so only its entry knows the amount."""

    seller = ForeignKey(Seller, PROTECT)


class BankEvent(Payment):
    """The bank has paid a payout, or has returned it."""

    payout = ForeignKey(Payout, PROTECT)
    is_return = models.BooleanField()
