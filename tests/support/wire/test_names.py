"""Slow or failing DNS, and names with several addresses, stop nothing that the addresses themselves would allow."""

import asyncio
import contextlib
import socket
import time

import pytest

from raftpay import AsyncClient, NotCommitted, Transfer
from raftpay.local.ports import free_ports
from raftpay.support.wire import names, sockets
from tests.cli.command_tree import raftpay
from tests.client.peer import Peer, answer_with, peers
from tests.relay.receivers import Brokers, Receiver, event, sender
from tests.support.wire.name_server import scripted_dns

NAME = "n1.pay.test"
PAYMENT = Transfer("t", "a", "b", 1)


@pytest.fixture
def dns(monkeypatch):
    with scripted_dns(monkeypatch, NAME) as server:
        yield server


@contextlib.asynccontextmanager
async def node_on(port):
    node = Peer()
    await node.start(port)
    try:
        yield node
    finally:
        await node.stop()


def by_name(node):
    return node.address.replace("127.0.0.1", NAME)


@pytest.mark.medium
async def test_a_slow_lookup_is_named_as_the_cause_and_its_late_answer_counts(dns):
    async with peers() as (node,), AsyncClient([by_name(node)]) as client:
        dns.is_answering.clear()
        node.script.append(answer_with([None]))
        pinned = asyncio.create_task(client.lookup_accounts(["a"], address=by_name(node)))
        with pytest.raises(NotCommitted, match=f"DNS has not answered for {NAME}"):
            await client.create_transfer(PAYMENT, deadline_s=1.3)
        assert dns.questions == 1

        dns.is_answering.set()

        assert await pinned == [None]
        assert await client.create_transfer(PAYMENT)


@pytest.mark.parametrize("resolve", [names.resolve_blocking, lambda host: asyncio.run(names.resolve(host))])
def test_the_last_answer_is_used_until_there_is_a_new_one(dns, resolve, monkeypatch):
    monkeypatch.setattr(names, "FRESH_ANSWER_S", 30)
    assert resolve(NAME) == ["127.0.0.1"]
    dns.answer = ["127.0.0.2"]
    assert resolve(NAME) == ["127.0.0.2"]
    dns.answer = socket.EAI_AGAIN
    assert resolve(NAME) == ["127.0.0.2"]

    dns.answer = socket.EAI_NONAME
    dns.is_answering.clear()
    with monkeypatch.context() as patch:
        patch.setattr(names, "FRESH_ANSWER_S", 0.01)
        assert resolve(NAME) == ["127.0.0.2"]

    dns.is_answering.set()
    assert resolve(NAME) == ["127.0.0.2"]
    assert f"DNS cannot resolve {NAME}" in names.dns_problem(f"{NAME}:1")


@pytest.mark.usefixtures("loopback_addresses")
def test_a_blocking_connection_does_not_wait_out_silent_addresses(dns, monkeypatch):
    monkeypatch.setattr(sockets, "NEXT_ADDRESS_S", 0.02)
    dns.answer = ["127.0.0.2", "127.0.0.3", "127.0.0.1"]
    (port,) = free_ports(1)
    with contextlib.ExitStack() as stack:
        for host in dns.answer:
            stack.enter_context(socket.create_server((host, port), backlog=0))
        # With its queue full, a listener ignores further connections.
        for host in dns.answer[:-1]:
            stack.enter_context(socket.create_connection((host, port)))
        began_s = time.monotonic()

        with sockets.connect(f"{NAME}:{port}", timeout_s=10) as connection:
            assert (connection.getpeername()[0], connection.gettimeout()) == ("127.0.0.1", 10)
        assert time.monotonic() - began_s < 10


@pytest.mark.medium
@pytest.mark.parametrize("fault", ["refuses", "drops packets", "is frozen"])
def test_a_bad_first_address_does_not_hide_the_others(dns, fault):
    async def scenario(stack):
        # A port that the kernel picks for 127.0.0.1 may be in use on the other address.
        (port,) = free_ports(1)
        async with node_on(port) as node, AsyncClient([by_name(node)]) as client:
            bad = ("127.0.0.2", port)
            listener = stack.enter_context(socket.socket())
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(bad)
            if fault != "refuses":
                listener.listen(0 if fault == "drops packets" else 100)
                # With its queue full, a listener ignores further connections.
                stack.enter_context(socket.create_connection(bad))
            dns.answer = ["127.0.0.2", "127.0.0.1"]

            assert await client.create_transfer(PAYMENT)

    with contextlib.ExitStack() as stack:
        asyncio.run(scenario(stack))


@pytest.mark.parametrize("kind", ["webhook", "nats"])
async def test_a_relay_delivers_to_the_last_known_address(dns, outside_programs, tmp_path, kind):
    async with Receiver() if kind == "webhook" else Brokers(tmp_path, 1) as endpoint:
        without_tls = "allow_http = true" if kind == "webhook" else "allow_plaintext = true"
        table = endpoint.table(without_tls).replace("127.0.0.1", NAME)
        for number, answer in enumerate((["127.0.0.2", "127.0.0.1"], socket.EAI_AGAIN), 1):
            dns.answer = answer
            async with sender(tmp_path, table) as to:
                assert await to.send([event(number)]) == 1


@pytest.mark.medium
@pytest.mark.parametrize("command", ["status", "doctor", "node ready --name n1 --deadline 0.1"])
def test_commands_name_dns_as_the_cause_of_a_silent_node(dns, tmp_path, command):
    dns.answer = socket.EAI_AGAIN
    hosts = [f"--node=n1={NAME}", "--node=n2=127.0.0.2", "--node=n3=127.0.0.3"]
    (port,) = free_ports(1)
    assert raftpay("init", "--cluster=pay", f"--folder={tmp_path}/pay", f"--client-port={port}", *hosts).exit_code == 0

    ended = raftpay(*command.split(), "--config", f"{tmp_path}/pay/cluster.toml")

    assert f"DNS cannot resolve {NAME}" in " ".join(ended.output.split())
