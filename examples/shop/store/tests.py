"""The shop's tests, against a ledger in memory."""

from django.test import TestCase

from raftpay.testing import InMemoryClient
from store.models import HOLD_S, Customer, Order, outbox, place_order


def run_worker():
    while outbox.work():
        pass


class OrderTests(TestCase):
    def setUp(self):
        self.ledger = self.enterContext(InMemoryClient())
        outbox.use(self.ledger)
        self.addCleanup(outbox.close)
        self.post("/top-ups", id="top-up-1", customer="ann", cents=5000)
        self.ann = Customer.objects.get(name="ann")

    def post(self, path, **form):
        """Send the request twice, as a caller does whose reply is lost."""
        first, second = (self.client.post(path, form).status_code for _ in range(2))
        assert first == second
        return first

    def state(self, order):
        run_worker()
        return Order.objects.get(id=order.id).state

    def available(self):
        return self.ledger.lookup_accounts([self.ann.wallet])[0].available

    def test_an_order_is_paid_and_refunded(self):
        assert self.post("/orders", id="order-1", customer="ann", cents=2000) == 202
        assert self.post("/orders", id="order-1", customer="ann", cents=1) == 409
        order = Order(id="order-1")
        assert (self.state(order), self.available()) == ("reserved", 3000)
        assert self.post("/orders/order-1/ship") == 202
        assert self.post("/orders/order-1/cancel") == 409
        assert self.state(order) == "paid"
        assert self.post("/orders/order-1/refund/1") == 202
        assert (self.state(order), self.available()) == ("refunded", 5000)

    def test_an_order_without_funds_is_declined(self):
        assert self.state(place_order("order-1", self.ann, 5001)) == "declined"

    def test_an_order_whose_id_has_another_hold_is_not_declined(self):
        run_worker()
        order = place_order("order-1", self.ann, 2000)
        self.ledger.hold(f"{order.id}:hold", self.ann.wallet, "shop:sales", 2000, timeout_s=60)
        assert (self.state(order), self.available()) == ("review", 3000)

    def test_a_lost_reply_reserves_once(self):
        run_worker()
        order = place_order("order-1", self.ann, 2000)
        self.ledger.lose_next_reply()
        with self.assertLogs("raftpay.outbox"):
            outbox.flush(self.ann.wallet)
        assert (self.state(order), self.available()) == ("reserved", 3000)

    def test_an_order_expires_with_its_hold(self):
        order = place_order("order-1", self.ann, 2000)
        run_worker()
        self.ledger.advance(HOLD_S)
        assert (self.state(order), self.available()) == ("expired", 5000)
