"""The fixture with a gateway and webhooks, and `raftpay up` with one node and a webhook."""

import contextlib
import json
import queue
import stat
import subprocess
import sys
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, HTTPServer

import msgspec
import pytest

from raftpay import Account, Client, Transfer, webhooks
from raftpay.errors import LocalClusterError

pytestmark = pytest.mark.long

OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@pytest.fixture
def receiver():
    """Return the URL of a receiver, and the queue of its requests."""
    requests = queue.Queue()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(204)
            self.end_headers()
            requests.put((body, self.headers))

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/", requests
        server.shutdown()
        thread.join()


def test_the_fixture_serves_http_and_sends_the_webhooks_that_its_document_describes(raftpay_gateway, receiver):
    url, requests = receiver
    put = urllib.request.Request(
        f"{raftpay_gateway.url}/v1/accounts/ann",
        b'{"currency":"EUR"}',
        {"Content-Type": "application/json"},
        method="PUT",
    )
    OPENER.open(put).close()

    raftpay_gateway.send_webhooks_to(url)

    body, headers = requests.get(timeout=60)
    (event,) = webhooks.verify(body, headers, raftpay_gateway.webhook_secret)
    with Client(raftpay_gateway.addresses) as client:
        assert [event.account] == client.lookup_accounts(["ann"])
    with OPENER.open(f"{raftpay_gateway.url}/openapi.json") as reply:
        described = json.load(reply)["webhooks"]["event"]["post"]
    assert described["requestBody"]["content"]["application/json"]["schema"]["$ref"].endswith("/WebhookBody")
    assert msgspec.json.decode(body, type=webhooks.WebhookBody).data.account.id == "ann"
    assert all(one["name"] in headers for one in described["parameters"])
    with pytest.raises(LocalClusterError, match="already"):
        raftpay_gateway.send_webhooks_to(url)


def raftpay(*words, code=0):
    done = subprocess.run([sys.executable, "-m", "raftpay_cli", *words], capture_output=True, text=True, timeout=90)
    assert done.returncode == code, done.stdout + done.stderr
    return " ".join((done.stdout + done.stderr).split())


@contextlib.contextmanager
def up(*words):
    said = raftpay("up", "--detach", *words)
    try:
        yield said
    finally:
        raftpay("down")


def test_one_node_keeps_its_data_says_what_it_is_and_delivers_webhooks(tmp_path, monkeypatch, receiver):
    def wait_for(id_):
        events = []
        while not (events and events[-1].transfer and events[-1].transfer.id == id_):
            events += webhooks.verify(*requests.get(timeout=60), secret_file.read_text())
        return [event.kind for event in events]

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTPAY_CONFIG", raising=False)
    (url, requests), secret_file = receiver, tmp_path / "raftpay-data" / "webhook.secret"
    with up("--nodes", "1", "--webhook", url) as said, Client.from_env(deadline_s=60) as client:
        assert client.create_accounts([Account("a", "EUR"), Account("b", "EUR")])
        assert client.create_transfer(Transfer("first", "a", "b", 5))
        assert wait_for("first") == ["account.opened", "account.opened", "transfer.made"]
        raftpay("local", "kill", "n1")
        raftpay("local", "start", "n1")
        assert client.lookup_accounts(["b"])[0].balance == 5
        assert "NOT FAULT TOLERANT" in said
        assert "NOT FAULT TOLERANT" in raftpay("status")
        assert stat.S_IMODE(secret_file.stat().st_mode) == 0o600
    with up("--webhook", f"{url}corrected"), Client.from_env(deadline_s=60) as client:
        assert client.create_transfer(Transfer("second", "a", "b", 1))
        assert wait_for("second") == ["transfer.made"]
        assert client.lookup_accounts(["b"])[0].balance == 6


def test_a_bad_webhook_is_refused_before_a_node_starts(tmp_path):
    assert "--webhook: expected" in raftpay("up", "--data", str(tmp_path / "new"), "--webhook", "shop/hook", code=2)
    assert not (tmp_path / "new").exists()
