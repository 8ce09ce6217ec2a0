"""A scripted node for tests of the blocking client."""

import asyncio
import os
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from raftpay import (
    Transfer,
)
from raftpay.admin.certificates import make_authorities, make_client_certificate, make_node_certificate
from tests.client.peer import Peer, peers

LIMIT_S = 20.0


class Background:
    """A scripted node on a loop of its own, so that the test's thread may block."""

    def __init__(self, node: Peer, loop: asyncio.AbstractEventLoop) -> None:
        self.node = node
        self._loop = loop

    def wait_for_requests(self, count: int) -> None:
        asyncio.run_coroutine_threadsafe(self.node.wait_for_requests(count), self._loop).result(LIMIT_S)

    def wait_until(self, is_so: Callable[[], bool]) -> None:
        asyncio.run_coroutine_threadsafe(self.node.wait_until(is_so), self._loop).result(LIMIT_S)

    def do(self, action: Callable[[], object]) -> None:
        async def acting() -> None:
            action()

        asyncio.run_coroutine_threadsafe(acting(), self._loop).result(LIMIT_S)


@contextmanager
def background(tls: ssl.SSLContext | None = None) -> Iterator[Background]:
    started: list[Background] = []
    is_ready = threading.Event()
    ends: list[Callable[[], object]] = []

    async def serve() -> None:
        loop = asyncio.get_running_loop()
        over = asyncio.Event()
        async with peers(tls=tls) as (node,):
            started.append(Background(node, loop))
            ends.append(lambda: loop.call_soon_threadsafe(over.set))
            is_ready.set()
            await over.wait()

    thread = threading.Thread(target=lambda: asyncio.run(serve()))
    thread.start()
    assert is_ready.wait(LIMIT_S)
    try:
        yield started[0]
    finally:
        ends[0]()
        thread.join(LIMIT_S)


def node_context(folder: Path) -> ssl.SSLContext:
    """Make a cluster's certificates in the folder, with that of the client "till", and return a node's context."""
    make_authorities("shop", folder)
    make_node_certificate("shop", folder, "n1")
    make_client_certificate("shop", folder, "till")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "node-n1.crt", folder / "node-n1.key")
    return context


def client_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "raftpay-client"]


def transfer(id_: str) -> Transfer:
    return Transfer(id_, "a", "b", 100)


def loan_of(client):
    return client._runners[os.getpid()].lender.loan
