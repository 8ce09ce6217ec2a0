"""The shop's own logic: customers top up a wallet, and an order holds its price until it is shipped."""

from django.db import models, transaction

from raftpay import Account, AccountFlag, Transaction, Transfer, new_id
from raftpay.outbox.django import Outbox

outbox = Outbox()

HOLD_S = 7 * 86_400
FEE_PERCENT = 3
# For each step of an order: its state while the ledger is asked, after a success, and after a refusal.
STEPS = {
    "hold": ("reserving", "reserved", "declined"),
    "ship": ("capturing", "paid", "unpaid"),
    "cancel": ("cancelling", "cancelled", "expired"),
    "refund": ("refunding", "refunded", "paid"),
}


class Customer(models.Model):
    name = models.SlugField(primary_key=True, max_length=40)

    @property
    def wallet(self):
        return f"wallet:{self.name}"


class Order(models.Model):
    # Ledger ids are made from this id. A counter would be reused after a restore of the database.
    id = models.CharField(primary_key=True, max_length=36)
    customer = models.ForeignKey(Customer, models.PROTECT)
    cents = models.PositiveIntegerField()
    state = models.CharField(max_length=12, default="reserving")

    def ship(self):
        capture = Transfer.capture("", f"{self.id}:hold")
        fee = Transfer("", "shop:sales", "shop:fees", self.cents * FEE_PERCENT // 100)
        return self._begin("ship", "reserved", Transaction(f"{self.id}:ship", [capture, fee]))

    def cancel(self):
        return self._begin("cancel", "reserved", Transfer.void(f"{self.id}:cancel", f"{self.id}:hold"))

    def refund(self):
        # A refusal spends an id, and a refund may be tried again, so each attempt gets an id of its own.
        request = Transaction(f"{self.id}:refund:{new_id()[-12:]}", reverses=f"{self.id}:ship")
        return self._begin("refund", "paid", request)

    @transaction.atomic
    def _begin(self, step, state, request):
        """Ask the ledger for the step if the order is in `state`, and return whether it was."""
        is_allowed = bool(Order.objects.filter(id=self.id, state=state).update(state=STEPS[step][0]))
        if is_allowed:
            outbox.add("default", request, then=finish_step, data={"order": self.id, "step": step})
        return is_allowed


@transaction.atomic
def top_up(name, cents):
    customer, is_new = Customer.objects.get_or_create(name=name)
    requests = [Transfer(new_id(), "shop:bank", customer.wallet, cents)]
    if is_new:
        # From the second customer on, the ledger answers `exists` for the shop's own accounts.
        own = [Account(account, "EUR") for account in ("shop:bank", "shop:sales", "shop:fees")]
        requests = [*own, Account(customer.wallet, "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS), *requests]
    for request in requests:
        # With one key, the money does not overtake its accounts, and no order overtakes the money.
        outbox.add("default", request, key=customer.wallet)
    return customer


@transaction.atomic
def place_order(customer, cents):
    order = Order.objects.create(id=new_id(), customer=customer, cents=cents)
    hold = Transfer.hold(f"{order.id}:hold", customer.wallet, "shop:sales", cents, timeout_s=HOLD_S)
    outbox.add("default", hold, key=customer.wallet, then=finish_step, data={"order": order.id, "step": "hold"})
    return order


@outbox.handler
def finish_step(db, entry):
    waiting, done, refused = STEPS[entry.data["step"]]
    state = {"done": done, "declined": refused}.get(entry.state, "review")
    Order.objects.filter(id=entry.data["order"], state=waiting).update(state=state)


@outbox.on_lost
def review_lost_step(db, entry):
    if entry.data:
        Order.objects.filter(id=entry.data["order"]).update(state="review")


def order_of(event):
    return Order.objects.filter(id=event.transfer.hold_id.removesuffix(":hold"))


def reopen_order(db, event):
    order_of(event).filter(state="expired").update(state="reserved")


# With the wallet as its key, an expiry is handled after the outcome of its hold.
@outbox.on_event("hold.expired", undo=reopen_order, key=lambda event: event.transfer.debit_account)
def expire_order(db, event):
    order_of(event).filter(state="reserved").update(state="expired")
