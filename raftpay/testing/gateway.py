"""A node with a gateway and a relay, for the tests of an application that uses HTTP or webhooks.

The node is a process. The gateway and the relay run in a thread of the test's own process.
"""

import asyncio
import contextlib
import threading
import warnings
from collections.abc import Coroutine
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from raftpay.errors import LocalClusterError
from raftpay.local.cluster import LocalCluster
from raftpay.local.gateway import LocalGateway
from raftpay.local.relay import LocalRelay, webhook_secret


class GatewayServer:
    """A cluster of one node in `directory`, which serves the HTTP API while this context manager is open.

    url: where the HTTP API is, such as "http://127.0.0.1:40123".
    addresses: what to pass to a Client of the same ledger.
    config_path: what to put into RAFTPAY_CONFIG, for `Client.from_env` and the command line.
    webhook_secret: what to pass to `raftpay.webhooks.verify`.
    """

    def __init__(self, directory: Path | str) -> None:
        self._cluster = LocalCluster(directory, nodes=1)
        self._relay: LocalRelay | None = None
        self.url = self.webhook_secret = ""
        self.addresses: list[str] = []
        self.config_path = self._cluster.config_path

    def __enter__(self) -> Self:
        # Each step registers its cleanup. If a later step fails, they run at once, and otherwise in `__exit__`.
        with contextlib.ExitStack() as cleanups:
            cleanups.callback(self._cluster.kill_all)
            self._cluster.start()
            self._cluster.wait_ready()
            self._loop = asyncio.new_event_loop()
            cleanups.callback(self._loop.close)
            thread = threading.Thread(target=self._loop.run_forever, name="raftpay-gateway", daemon=True)
            thread.start()
            cleanups.callback(thread.join)
            cleanups.callback(self._loop.call_soon_threadsafe, self._loop.stop)
            self._run(self._start())
            cleanups.callback(lambda: self._run(self._stop()))
            self.url = self._cluster.gateway_url
            self.addresses = self._cluster.addresses
            self.webhook_secret = webhook_secret(self._cluster.directory)
            self._cleanups = cleanups.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._cleanups.close()

    def send_webhooks_to(self, url: str) -> None:
        """Send the ledger's events to your receiver, from the first one on. raftpay's own events are left out."""
        if self._relay is not None:
            raise LocalClusterError("webhooks are being sent already: a test has one receiver")
        self._relay = LocalRelay(self._cluster, url, say=warnings.warn)
        self._loop.call_soon_threadsafe(self._relay.start)

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the gateway's thread, and wait for it."""
        asyncio.run_coroutine_threadsafe(work, self._loop).result()

    async def _start(self) -> None:
        # The gateway chooses its own port.
        self._gateway = LocalGateway(self._cluster, port=None)
        self._gateway.start([])  # It has no extra routes.

    async def _stop(self) -> None:
        if self._relay is not None:
            await self._relay.aclose()
        await self._gateway.aclose()
        await self._loop.shutdown_default_executor()
