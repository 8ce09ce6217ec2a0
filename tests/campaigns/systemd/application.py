"""An application that pays through gateways without a pause for any fault, and receives its webhooks over HTTPS."""

import http.client
import itertools
import ssl
import threading
from collections import defaultdict
from collections.abc import Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final

from raftpay import webhooks
from tests.gateway.web import Http

PAUSE_S: Final = 0.2


class Payer(threading.Thread):
    """Pays from `a` to `b` again and again. It repeats a request at each gateway in turn until it is acknowledged."""

    def __init__(self, urls: Sequence[str], tls: Path) -> None:
        super().__init__(daemon=True)
        trust = ssl.create_default_context(cafile=tls / "gateways-ca.crt")
        self._gateways = itertools.cycle([Http(url, (tls / "shop.token").read_text().strip(), trust) for url in urls])
        self._must_stop = threading.Event()
        self.acknowledged: list[str] = []
        self.repeats = 0

    def run(self) -> None:
        for account in "ab":
            self._put(f"/v1/accounts/{account}", {"currency": "EUR"})
        while not self._must_stop.wait(PAUSE_S):
            payment = f"payment-{len(self.acknowledged)}"
            self._put(f"/v1/transfers/{payment}", {"debit_account": "a", "credit_account": "b", "amount": "1"})
            self.acknowledged.append(payment)

    def stop(self) -> None:
        self._must_stop.set()
        self.join()

    def _put(self, path: str, body: dict[str, str]) -> None:
        for gateway in self._gateways:
            try:
                reply = gateway("PUT", path, body)
            except OSError, http.client.HTTPException:
                pass
            else:
                if reply.status in (200, 201):
                    return
                assert reply.status >= 500, reply.data
            self.repeats += 1
            self._must_stop.wait(PAUSE_S)


class Receiver(ThreadingHTTPServer):
    """`cursors` has those of each payment's events. A repeated delivery adds none, and a doubled payment would."""

    def __init__(self, address: str, certificate: Path, secret: str) -> None:
        super().__init__((address, 443), _Handler)
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(certificate, certificate.with_suffix(".key"))
        self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.secret = secret
        self.cursors: defaultdict[str, set[str]] = defaultdict(set)
        threading.Thread(target=self.serve_forever, daemon=True).start()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Receiver

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        for event in webhooks.verify(body, dict(self.headers), self.server.secret):
            if event.transfer is not None:
                self.server.cursors[event.transfer.id].add(event.cursor)
        self.send_response_only(204)
        self.end_headers()
