"""A sale over HTTP: it holds the price, captures it with a fee, refunds it, and hears of each step by a webhook.

    raftpay up --detach
    python examples/webhooks.py $(cat raftpay-data/gateway.url)

It runs `raftpay relay` for its webhook, and needs the package standardwebhooks. Every id follows from the order's
number, so that any step can be repeated after a crash.
"""

import base64
import json
import queue
import secrets
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

from standardwebhooks import Webhook, WebhookVerificationError

API = sys.argv[1]
SECRET = f"whsec_{base64.b64encode(secrets.token_bytes(32)).decode()}"
FEE_PERCENT = 10
ENDPOINT = f"example-{secrets.token_hex(4)}"
RELAY = [sys.executable, "-m", "raftpay_cli", "relay"]
events: queue.Queue[str] = queue.Queue()
# The events that were handled, by cursor. A shop keeps them in its database, beside what follows from them.
handled: dict[str, Any] = {}


def call(method: str, path: str, body: Any = None, *, key: str = "") -> Any:
    """Sends the same request until the ledger has answered."""
    headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
    data = None if body is None else json.dumps(body).encode()
    while True:
        try:
            with urllib.request.urlopen(
                urllib.request.Request(API + path, data, headers, method=method), timeout=30
            ) as reply:
                return json.load(reply)
        except urllib.error.HTTPError as error:
            problem = json.load(error)
            if problem["retry"] != "same_id":
                sys.exit(f"{path}: {problem['detail']}")
        except (OSError, HTTPException) as error:
            print(f"no reply, trying again: {error}", file=sys.stderr)
        time.sleep(1)


def leg(debit: str, credit: str, amount: int) -> dict[str, str]:
    return {"debit_account": debit, "credit_account": credit, "amount": str(amount)}


def take_order(order: str, price: int) -> None:
    hold = leg("buyer", "seller", price) | {"timeout_s": 7 * 86_400, "metadata": {"order": order}}
    call("PUT", f"/v1/holds/hold-{order}", hold)


def ship(order: str, price: int) -> Any:
    """The capture and the fee happen together, or not at all."""
    legs = [
        {"flags": ["post_pending"], "target_id": f"hold-{order}"},
        leg("seller", "fees", price * FEE_PERCENT // 100),
    ]
    return call("PUT", f"/v1/transactions/sale-{order}", {"legs": legs, "metadata": {"order": order}})


def refund(order: str) -> Any:
    return call("POST", f"/v1/transactions/sale-{order}/reverse", {}, key=f"refund-{order}")


def handle(event: Any) -> None:
    """The rule of docs/develop/events.md: right through retries, restores and reconciliation."""
    if event["cursor"] in handled:
        return
    if event["kind"] == "ledger.rewound":
        for lost in [one for one in reversed(handled.values()) if one["sequence"] > event["sequence"]]:
            events.put(f"undo {lost['kind']}")
            del handled[lost["cursor"]]
    else:
        events.put(event["kind"])
    handled[event["cursor"]] = event


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        try:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            handle(Webhook(SECRET).verify(body, dict(self.headers))["data"])
            self.send_response_only(204)
        except WebhookVerificationError:
            self.send_response_only(401)
        self.end_headers()


def start_relay(folder: Path) -> subprocess.Popen[bytes]:
    receiver = HTTPServer(("127.0.0.1", 0), Receiver)
    threading.Thread(target=receiver.serve_forever, daemon=True).start()
    (folder / "shop.secret").write_text(SECRET)
    (folder / "relay.toml").write_text(f"""
        [webhook.{ENDPOINT}]
        url = "http://127.0.0.1:{receiver.server_port}/"
        secret_file = "shop.secret"
        after = "{call("GET", "/v1/changes?after=end")["next"]}"
        kinds = ["hold.placed", "transaction.made"]
        rewinds = true
    """)
    return subprocess.Popen([*RELAY, folder / "relay.toml"])


def main() -> None:
    order = secrets.token_hex(4)
    call("PUT", "/v1/accounts/bank", {"currency": "EUR"})
    for account in ("buyer", "seller", "fees"):
        call("PUT", f"/v1/accounts/{account}", {"currency": "EUR", "overdraft_limit": "0"})
    call("PUT", f"/v1/transfers/top-up-{order}", leg("bank", "buyer", 5000))

    take_order(order, 5000)
    for name, step in (("sale", ship(order, 5000)), ("refund", refund(order))):
        print(
            f"after the {name}:", ", ".join(f"{id_} {step['balances'][id_]['balance']}" for id_ in ("seller", "fees"))
        )
    print("transfers of the order:", len(call("GET", f"/v1/transfers?metadata=order={order}")["items"]))
    for _ in range(3):
        print("webhook:", events.get(timeout=60))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, start_relay(Path(scratch)) as relay:
        try:
            main()
        finally:
            relay.terminate()
            relay.wait()
            # Otherwise the cluster would report that this relay is missing.
            subprocess.run([*RELAY, "forget", ENDPOINT], stdout=subprocess.DEVNULL, check=False)
