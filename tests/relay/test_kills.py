"""`raftpay relay` as a process, over kills of relays, of the ledger's leader and of the leader of a NATS cluster."""

import asyncio
import contextlib
import os
import random
import signal
import subprocess
import sys

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from raftpay import Account, AsyncClient, Transfer
from raftpay.local.ports import free_ports
from tests.conftest import own_cluster
from tests.relay.receivers import Brokers, Receiver, configured, until

cluster = own_cluster

pytestmark = pytest.mark.usefixtures("outside_programs")
ROUNDS, ACCOUNTS = int(os.environ.get("RELAY_KILL_ROUNDS", "1")), [f"a{number}" for number in range(20)]


@contextlib.contextmanager
def relay(cluster, folder, text, *options):
    configured(folder, text)
    command = [sys.executable, "-m", "raftpay_cli", "relay", "--config", cluster.config_path, folder / "relay.toml"]
    with subprocess.Popen([*command, *options]) as process:
        try:
            yield process
        finally:
            process.kill()


def failing(share):
    dice = random.Random(share)

    async def answer(*_):
        await asyncio.sleep(dice.random() / 500)
        return dice.choice([500, 307, None]) if dice.random() < share else 204

    return Receiver(answer)


async def keep_paying(client, stop):
    dice = random.Random(1)
    while not stop.is_set():
        batch = [Transfer(dice.randbytes(8).hex(), *dice.sample(ACCOUNTS, 2), 1) for _ in range(10)]
        assert await client.create_transfers(batch)
        await asyncio.sleep(0.1)


async def metric(port, name):
    async with aiohttp.request("GET", f"http://127.0.0.1:{port}/metrics") as reply:
        samples = [one for family in text_string_to_metric_families(await reply.text()) for one in family.samples]
    return {one.labels["endpoint"]: one.value for one in samples if one.name == f"raftpay_relay_{name}"}


def test_every_event_arrives_in_the_promised_order(cluster, tmp_path):
    single, batch, wide, accounts = receivers = failing(0.01), failing(0.1), failing(0.02), failing(0.05)
    down = Receiver(lambda *_: None)

    async def scenario():
        async with contextlib.AsyncExitStack() as stack:
            parts = Brokers(tmp_path, 3), AsyncClient(cluster.addresses, deadline_s=60), down, *receivers
            bus, client, *_ = [await stack.enter_async_context(part) for part in parts]
            text = single.table() + batch.table("batch = 50", name="batch") + wide.table("concurrency = 8", name="wide")
            text += accounts.table('kinds = ["account.*"]', name="accounts") + down.table(name="down")
            text += bus.table("replicas = 3")
            await client.create_accounts([Account(name, "EUR") for name in ACCOUNTS])
            info, stop = None, asyncio.Event()
            for _ in range(ROUNDS):
                with relay(cluster, tmp_path / "first", text):
                    info = await bus.wait_stored(info.state.messages if info else 1)
                    stop.clear()
                    paying = asyncio.create_task(keep_paying(client, stop))
                    info = await bus.wait_stored(info.state.messages + 30)
                    bus.kill(broker := info.cluster.leader)
                    cluster.kill(leader := await asyncio.to_thread(cluster.wait_leader))
                    cluster.start_node(leader)
                    info = await bus.wait_stored(info.state.messages + 100)
                stop.set()
                bus.start(broker)
                await paying
                await asyncio.to_thread(cluster.wait_ready)
            await client.create_transfer(Transfer("last", *ACCOUNTS[:2], 1))
            cursors = [change.cursor async for change in client.changes(follow=False)]
            (port,) = free_ports(1)
            with relay(cluster, tmp_path / "second", text, f"--metrics=127.0.0.1:{port}") as last:
                await until(lambda: all(len(one.kept) == len(cursors) for one in (single, batch, wide)))
                await bus.wait_stored(len(cursors))
                last.send_signal(signal.SIGHUP)
                assert (await metric(port, "lag_seconds"))["webhook.down"] > 0
                assert (await metric(port, "sending"))["nats.bus"] == 1
                last.terminate()
                assert await asyncio.to_thread(last.wait, 60) == 0
            return cursors, await bus.stored()

    cursors, stored = asyncio.run(scenario())

    assert [event["cursor"] for event in stored] == cursors
    assert single.kept == batch.kept == stored
    assert single.taken.count(stored[0]) == 1, "it began again from the start"
    assert [event["account"]["id"] for event in accounts.kept] == ACCOUNTS
    assert wide.kept != stored
    for account in ACCOUNTS:
        assert [e for e in wide.kept if account in e["balances"]] == [e for e in stored if account in e["balances"]]
