"""`raftpay relay` as a process, with a receiver that checks by the standardwebhooks library, and a real nats-server."""

import asyncio
import base64
import contextlib
import json
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import nats
import pytest
from standardwebhooks import Webhook

from raftpay import Account, AsyncClient, Client, Transfer
from raftpay.errors import ConfigError, Rejected
from raftpay.local.ports import free_ports
from raftpay.relay import endpoints
from raftpay.relay.relay import relay

SECRETS = [f"whsec_{base64.b64encode(bytes([number]) * 32).decode()}" for number in (1, 2)]
HOOK = '[webhook.a]\nurl = "http://127.0.0.1:1/"\nsecret_file = "secret"\nafter = "start"\n'


class Receiver(ThreadingHTTPServer):
    """taken: by path, the events that it has confirmed. Every 40th request fails, in one of three ways."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.taken, self.requests = {"/all": [], "/accounts": []}, 0

    def handle_error(self, request, client_address):
        """A relay that is killed leaves half a request."""


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        event, _ = (Webhook(secret).verify(body, dict(self.headers)) for secret in SECRETS)
        assert (event["type"], self.headers["webhook-id"]) == (event["data"]["kind"], event["data"]["cursor"])
        self.server.requests += 1
        status = {40: 500, 80: 307, 0: None}.get(self.server.requests % 120, 204)
        if status == 204:
            self.server.taken.setdefault(self.path, []).append(event["data"])
        if status:
            self.send_response_only(status)
            self.send_header("Location", "/elsewhere")
            self.end_headers()


@contextlib.contextmanager
def running(*command):
    with subprocess.Popen(list(map(str, command))) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_for(condition):
    deadline = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


async def stored(port, count):
    async with asyncio.timeout(90), await nats.connect(f"nats://127.0.0.1:{port}") as connection:
        stream = connection.jetstream()
        while await count_stored(stream) < count:  # noqa: ASYNC110 - another process fills it
            await asyncio.sleep(0.02)
        return [await stream.get_msg("RAFTPAY", number + 1) for number in range(await count_stored(stream))]


async def count_stored(stream):
    return sum(info.state.messages for info in await stream.streams_info())


def test_every_event_arrives_in_order_over_kills_of_relay_leader_and_broker(cluster, tmp_path):
    port, dead_port = free_ports(2)
    broker = [
        Path(sys.prefix, "programs/bin/nats-server"),
        "-l",
        tmp_path / "nats.log",
        "-js",
        "-a",
        "127.0.0.1",
        "-p",
        port,
        "-sd",
        tmp_path,
    ]
    command = [sys.executable, "-m", "raftpay_cli", "relay", tmp_path / "relay.toml", "--config", cluster.config_path]
    rounds, each = 3, 80
    total = 2 + (rounds + 1) * each
    with Receiver() as receiver, Client(cluster.addresses, deadline_s=60) as client, contextlib.ExitStack() as stack:
        threading.Thread(target=receiver.serve_forever, args=(0.01,)).start()
        stack.callback(receiver.shutdown)
        url, signed = f"http://127.0.0.1:{receiver.server_port}", 'secret_file = "secret"\nafter = "start"'
        (tmp_path / "secret").write_text("\n".join(SECRETS))
        (tmp_path / "relay.toml").write_text(
            f'[webhook.all]\nurl = "{url}/all"\n{signed}\n'
            f'[webhook.accounts]\nurl = "{url}/accounts"\nkinds = ["account.*"]\n{signed}\n'
            f'[webhook.down]\nurl = "http://127.0.0.1:{dead_port}/"\n{signed}\n'
            f'[nats.bus]\nurl = "nats://127.0.0.1:{port}"\nstream = "RAFTPAY"\nafter = "start"\n'
        )
        client.create_accounts([Account("a", "EUR"), Account("b", "EUR")])

        def pay(number):
            assert client.create_transfers([Transfer(f"{number}-{n}", "a", "b", 1) for n in range(each)])

        def wait_taken(sequence):
            wait_for(lambda: any(event["sequence"] >= sequence for event in receiver.taken["/all"][-1:]))

        for number in range(rounds):
            with running(*broker), running(*command):
                wait_taken(2 + number * each - each // 2)
                cluster.kill(leader := cluster.wait_leader())
                pay(number)
                cluster.start_node(leader)
                wait_taken(2 + number * each + each // 2)
                asyncio.run(stored(port, 3 + number * each))
            cluster.wait_ready()
        last = stack.enter_context(running(*command))
        pay(rounds)
        wait_taken(total)
        # Only now, so that the relay has had to wait for it.
        stack.enter_context(running(*broker))
        messages = asyncio.run(stored(port, total))
        last.terminate()

        assert last.wait(60) == 0

    sequences = [event["sequence"] for event in receiver.taken["/all"]]
    assert list(dict.fromkeys(sequences)) == list(range(1, total + 1))
    assert len(sequences) < 2 * total, "it began again from the start"
    assert {event["account"]["id"] for event in receiver.taken["/accounts"]} == {"a", "b"}
    assert receiver.taken.keys() == {"/all", "/accounts"}
    assert [json.loads(one.data) for one in messages] == list(
        {e["sequence"]: e for e in receiver.taken["/all"]}.values()
    )
    assert messages[-1].subject == "raftpay.transfer.made"


def attempt(cluster, folder, text):
    async def run():
        async with asyncio.timeout(60), AsyncClient(cluster.addresses) as client:
            await relay(client, endpoints.parse(text, folder / "relay.toml"), folder)

    (folder / "secret").write_text(SECRETS[0])
    asyncio.run(run())


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("", "found no endpoint"),
        (HOOK.replace('after = "start"\n', ""), "missing required field `after`"),
        (f"{HOOK}kind = []", "unknown field `kind`"),
        (f'{HOOK}kinds = ["transfer.created"]', "matches none of account.opened"),
        (HOOK.replace("127.0.0.1:1", "shop.invalid"), "in the clear"),
        (HOOK.replace("http://", ""), "https://"),
        (HOOK.replace('"secret"', '"none"'), "openssl rand"),
        (HOOK.replace('"secret"', '"relay-positions/lock"'), "at least 24 bytes"),
        (f'{HOOK}ca_file = "secret"', "ca_file"),
    ],
    ids=range(9),
)
def test_a_wrong_configuration_is_refused_at_the_start(cluster, tmp_path, text, complaint):
    with pytest.raises(ConfigError, match=complaint):
        attempt(cluster, tmp_path, text)


def test_a_position_in_another_ledger_stops_the_relay_and_is_kept(cluster, tmp_path):
    with Client(cluster.addresses) as client:
        foreign = "f" + client.changes_page("end").cursor[1:].replace("-", "0-", 1)
    (position := tmp_path / "relay-positions/webhook.a").parent.mkdir()
    position.write_text(foreign)

    with pytest.raises(Rejected, match=r"position of webhook\.a is in"):
        attempt(cluster, tmp_path, HOOK)

    assert position.read_text() == foreign
