"""The shop's own logic: customers top up a wallet, and an order holds its price until it is shipped."""

from django.db import models, transaction

from raftpay import Account, AccountFlag, Transaction, Transfer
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
    # The caller chooses this id, so that it can send its request again. The ledger's ids are made from it.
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

    def refund(self, attempt):
        # A refusal spends an id, so the caller numbers its attempts.
        request = Transaction(f"{self.id}:refund:{attempt}", reverses=f"{self.id}:ship")
        return self._begin("refund", "paid", request)

    @transaction.atomic
    def _begin(self, step, state, request):
        """Ask the ledger for the step if the order is in `state`. Return whether it was asked, now or before."""
        order = Order.objects.select_for_update().get(id=self.id)
        if outbox.get(request.id):
            return True
        if order.state != state:
            return False
        order.state = STEPS[step][0]
        order.save()
        outbox.add("default", request, then=finish_step, data={"order": self.id, "step": step})
        return True


@transaction.atomic
def top_up(top_up_id, name, cents):
    customer, _ = Customer.objects.get_or_create(name=name)
    # The outbox takes each of these only once, and lets no payment overtake its accounts.
    for account in ("shop:bank", "shop:sales", "shop:fees"):
        outbox.add("default", Account(account, "EUR"))
    outbox.add("default", Account(customer.wallet, "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS))
    # With the wallet as the key, no order overtakes the money.
    outbox.add("default", Transfer(f"{top_up_id}:top-up", "shop:bank", customer.wallet, cents), key=customer.wallet)
    return customer


@transaction.atomic
def place_order(order_id, customer, cents):
    hold = Transfer.hold(f"{order_id}:hold", customer.wallet, "shop:sales", cents, timeout_s=HOLD_S)
    outbox.add("default", hold, key=customer.wallet, then=finish_step, data={"order": order_id, "step": "hold"})
    return Order.objects.get_or_create(id=order_id, defaults={"customer": customer, "cents": cents})[0]


@outbox.handler
def finish_step(db, entry):
    waiting, done, refused = STEPS[entry.data["step"]]
    state = {"done": done, "declined": refused}.get(entry.state, "review")
    Order.objects.filter(id=entry.data["order"], state=waiting).update(state=state)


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
