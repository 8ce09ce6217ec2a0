"""The webhook receiver of the system and zone drills, which records transfers for a comparison with the ledger.

It follows docs/develop/events.md#the-rule. Each event has a `cursor`, its permanent id, and a `sequence`, its place in
the order. An event whose cursor is known is skipped. The event "ledger.rewound" says that a recovery has lost the
end of the ledger, so all events with a higher sequence than its own are forgotten.
"""

import base64
import hmac
import json
import secrets
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from raftpay.local.ports import LOOPBACK
from raftpay_lab.drills.system.checks import BookedTransfer
from raftpay_lab.drills.system.shop import CURRENCY


class WebhookReceiver:
    """Verifies signed webhooks and records their transfers, as a user's application would."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(32)
        self.secret = f"whsec_{base64.b64encode(self._key).decode()}"
        # Maps the cursor of each handled event to its sequence number and the transfer recorded for it.
        self._handled: dict[str, tuple[int, BookedTransfer | None]] = {}
        self._changed = threading.Condition()
        # How many events came again after they had been handled.
        self.repeat_count = 0

    @property
    def bookings(self) -> list[BookedTransfer]:
        with self._changed:
            return [booking for _, booking in self._handled.values() if booking is not None]

    def wait_for(self, transfer_id: str, timeout_s: float) -> bool:
        """Wait until a webhook has reported this transfer. Return False on timeout."""
        with self._changed:
            return self._changed.wait_for(
                lambda: any(booking.id == transfer_id for booking in self.bookings), timeout_s
            )

    def handle(self, event: Mapping[str, Any]) -> None:  # Any: an event is arbitrary JSON
        """Record one event, unless it was handled before."""
        with self._changed:
            if event["cursor"] in self._handled:
                self.repeat_count += 1
                return
            if event["kind"] == "ledger.rewound":
                self._handled = {
                    cursor: (sequence, booking)
                    for cursor, (sequence, booking) in self._handled.items()
                    if sequence <= event["sequence"]
                }
            self._handled[event["cursor"]] = event["sequence"], self._booking(event["kind"], event.get("transfer"))
            self._changed.notify_all()

    def _booking(self, kind: str, transfer: Mapping[str, str] | None) -> BookedTransfer | None:
        """Return how an event changes the posted and pending balances, or None if it has no transfer in CURRENCY."""
        if transfer is None or transfer["currency"] != CURRENCY:
            return None
        amount = int(transfer["amount"])
        # The drills' holds have no timeout, so "hold.expired" never comes.
        moved = amount if kind.startswith("transfer.") or kind == "hold.posted" else 0
        held = amount if kind in ("hold.placed", "hold.continued") else 0
        if kind in ("hold.posted", "hold.voided", "hold.adjusted"):
            # Each of these releases all that its hold had reserved.
            held = -sum(booking.held for booking in self.bookings if booking.id == transfer["target_id"])
        return BookedTransfer(transfer["id"], transfer["debit_account"], transfer["credit_account"], moved, held)

    def take(self, headers: Mapping[str, str], body: bytes) -> int:
        """Handle a webhook if its signature is valid, and return the HTTP status of the reply."""
        signed = f"{headers.get('webhook-id')}.{headers.get('webhook-timestamp')}.".encode() + body
        signature = base64.b64encode(hmac.digest(self._key, signed, "sha256")).decode()
        if f"v1,{signature}" not in headers.get("webhook-signature", "").split():
            return 401
        self.handle(json.loads(body)["data"])
        return 204


@contextmanager
def serving(receiver: WebhookReceiver) -> Iterator[str]:
    """Serve the receiver over HTTP for the duration of the context, whose value is the receiver's URL."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def handle(self) -> None:
            # The drill kills relays at any moment, so broken connections are expected.
            with suppress(ConnectionError):
                super().handle()

        def do_POST(self) -> None:
            headers = {name.lower(): value for name, value in self.headers.items()}
            self.send_response_only(receiver.take(headers, self.rfile.read(int(headers.get("content-length", 0)))))
            self.send_header("Content-Length", "0")
            self.end_headers()

    with ThreadingHTTPServer((LOOPBACK, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, name="raftpay-receiver", daemon=True).start()
        try:
            yield f"http://{LOOPBACK}:{server.server_port}/"
        finally:
            server.shutdown()
