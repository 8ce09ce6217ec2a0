"""Runs the HTTP gateway for `raftpay up` on the supervisor's event loop, reusing its port across restarts."""

import asyncio
import contextlib
import socket
from collections.abc import Sequence
from typing import Final

from raftpay.errors import ConfigError
from raftpay.gateway import server
from raftpay.gateway.gateway import Gateway, GatewayOptions
from raftpay.gateway.routes import Route
from raftpay.local.cluster import GATEWAY_URL_NAME, LocalCluster
from raftpay.local.files import create_owned
from raftpay.local.ports import LOOPBACK, free_ports

# How long a stopping gateway waits for open requests. It is short, because the nodes have already stopped by then.
_GRACE_S: Final = 0.2


class LocalGateway:
    """Serves HTTP for a local cluster. If `port` is None, it uses the port of the last start, or else a free port."""

    def __init__(self, cluster: LocalCluster, *, port: int | None) -> None:
        self._cluster = cluster
        self._port = port
        self._stop = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self, more_routes: Sequence[Route]) -> None:
        """Start the gateway. Call this after the nodes have bound their own ports. Raises ConfigError."""
        options = GatewayOptions(self._cluster.addresses, server.nodes_ca_of(self._cluster.config.certificate))
        listener = self._listen(options)
        with open(self._cluster.directory / GATEWAY_URL_NAME, "w", opener=create_owned) as file:
            file.write(f"{server.url_of(listener, has_https=False)}\n")
        self._task = asyncio.create_task(self._serve(Gateway(options, more_routes), listener))

    async def aclose(self) -> None:
        self._stop.set()
        if self._task is not None:
            await self._task

    def _listen(self, options: GatewayOptions) -> socket.socket:
        """Bind the given port. If none was given, try the port of the last start, and then a free port."""
        if self._port is None:
            # The last port may be taken by now, or the recorded URL may be missing or malformed.
            with contextlib.suppress(ConfigError, ValueError, OverflowError):
                last_port = int(self._cluster.gateway_url.rpartition(":")[2])
                return server.listen(LOOPBACK, last_port, options, has_https=False)
        return server.listen(LOOPBACK, self._port or free_ports(1)[0], options, has_https=False)

    async def _serve(self, gateway: Gateway, listener: socket.socket) -> None:
        async with server.serving(gateway, listener, grace_s=_GRACE_S):
            await self._stop.wait()
