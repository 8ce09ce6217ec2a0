"""An application that pays all the time, measures its pauses, and checks that each payment exists exactly once."""

import http.client
import itertools
import ssl
import threading
import time
from contextlib import contextmanager, suppress

from tests.campaigns.containers import images
from tests.campaigns.containers.lab import HUB, report
from tests.campaigns.containers.page import wait_until
from tests.campaigns.systemd.application import Receiver
from tests.gateway.web import Http

INTERVAL_S = 0.1
TIMEOUT_S = 2
PAYMENT = {"debit_account": "a", "credit_account": "b", "amount": "1"}


class _ImpatientHttp(Http):
    def connect(self):
        return http.client.HTTPSConnection(*self.address, timeout=TIMEOUT_S, context=self.context)


class Shop:
    """`acknowledged` has the time of each payment's reply, by its id. Whoever holds `paying` pauses the shop."""

    def __init__(self, urls, site):
        self._token = (site / "tls/shop.token").read_text().strip()
        self.use_gateways(urls, site)
        secret = (site / "webhook.secret").read_text().strip()
        self._receiver = Receiver(HUB, images.authority() / "gateway-test.crt", secret)
        self.paying = threading.Lock()
        self.acknowledged = {}
        for account in "ab":
            self._put(f"/v1/accounts/{account}", {"currency": "EUR"})
        self._payer = threading.Thread(target=self._pay, daemon=True)
        self._payer.start()
        self.wait_for_payments()

    def use_gateways(self, urls, site):
        trust = ssl.create_default_context(cafile=site / "tls/gateways-ca.crt")
        self._gateways = itertools.cycle([_ImpatientHttp(url, self._token, trust) for url in urls])

    def _request(self, method, path, body=None, **headers):
        """Repeats a request until its answer is final."""
        while True:
            with suppress(OSError, http.client.HTTPException):
                reply = next(self._gateways)(method, path, body, **headers)
                if reply.status < 400 or (reply.status < 500 and reply["code"] != "restored"):
                    return reply
            time.sleep(INTERVAL_S)

    def _put(self, path, body, **headers):
        reply = self._request("PUT", path, body, **headers)
        assert reply.status in (200, 201), reply.data

    def _pay(self):
        for number in itertools.count():
            with self.paying:
                self._put(f"/v1/transfers/payment-{number}", PAYMENT)
                self.acknowledged[f"payment-{number}"] = time.time()
            time.sleep(INTERVAL_S)

    def wait_for_payments(self, count=20):
        goal = len(self.acknowledged) + count
        wait_until(lambda: len(self.acknowledged) >= goal or not self._payer.is_alive(), "payments go on")
        assert self._payer.is_alive(), "a payment was refused"

    def repeat_after(self, since):
        """Send again what was acknowledged after this time, as after a loss. Returns how many payments were missing."""
        later = [payment for payment, replied in list(self.acknowledged.items()) if replied > since]
        replies = [self._request("PUT", f"/v1/transfers/{one}", PAYMENT, Raftpay_Repeat="true") for one in later]
        assert {reply.status for reply in replies} <= {200, 201}
        return sum(reply.status == 201 for reply in replies)

    @contextmanager
    def during(self, event):
        """Print the longest time between two payments, and check the balance afterwards."""
        first = len(self.acknowledged) - 1
        yield
        self.wait_for_payments()
        with self.paying:
            times = list(self.acknowledged.values())
            account = self._request("GET", "/v1/accounts/b").json
        assert int(account["balance"]) == len(times), f"{len(times)} payments were acknowledged: {account}"
        pause_s = max(after - before for before, after in itertools.pairwise(times[first:]))
        report(f"{event}: the longest pause was {pause_s:.1f} s, and all {len(times)} payments exist once")

    def check_events(self, *, repeated=0):
        """Each payment has reached the receiver as one event, or as two if it was lost and `repeated`."""
        cursors = self._receiver.cursors
        payments = list(self.acknowledged)
        wait_until(lambda: all(cursors.get(one) for one in payments), "the relays have delivered every payment")
        assert sum(len(cursors[one]) for one in payments) <= len(payments) + repeated
