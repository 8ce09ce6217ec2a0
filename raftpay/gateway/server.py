"""The sockets and processes of a gateway: aiohttp's server on one listening socket, which all workers share."""

import asyncio
import contextlib
import gc
import logging
import multiprocessing
import os
import signal
import socket
import ssl
import time
from collections.abc import AsyncIterator, Callable
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Final

from aiohttp import web

from raftpay.addresses import is_loopback
from raftpay.errors import ConfigError
from raftpay.gateway.gateway import Gateway, Options
from raftpay.gateway.metrics import RequestCounts
from raftpay.log import BackgroundHandler, log_through
from raftpay.wire.file_limit import allow_files
from raftpay.wire.loops import new_loop
from raftpay.wire.tls import NODES_CA, call_any_node

_log: Final = logging.getLogger("raftpay.gateway")
# aiohttp logs each malformed request with a traceback, which would let strangers fill the log.
_quiet: Final = logging.Logger("aiohttp.server", logging.CRITICAL)
_HANDSHAKE_S_MAX: Final = 5.0
_BACKLOG: Final = 2048
# For the rest of a refused body, so that its sender gets to read the refusal.
_LINGER_S: Final = 2.0
_RESTART_PAUSE_S: Final = 1.0
_STOPS: Final = (signal.SIGINT, signal.SIGTERM)


def nodes_ca_of(certificate: Path | None) -> Path | None:
    """The CA beside any certificate of the cluster, which is all that a gateway uses. Raises ConfigError."""
    if certificate is None:
        return None
    nodes_ca = certificate.with_name(NODES_CA)
    call_any_node(nodes_ca, token="any")  # noqa: S106 - with a token it loads no key
    return nodes_ca


def tls_context(certificate: Path, key: Path) -> ssl.SSLContext:
    """Raises ConfigError."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(certificate, key, password="")
    except OSError as error:
        raise ConfigError(
            f"{certificate} and {key} cannot be used for HTTPS: {error}. Expected a certificate chain and its "
            "unencrypted key, in PEM"
        ) from error
    return context


def listen(host: str, port: int, options: Options, *, has_https: bool) -> socket.socket:
    """Raises ConfigError, also if other machines could pay without a token, or read one on its way."""
    if not is_loopback(host) and options.nodes_ca is None:
        raise ConfigError(
            f"this cluster has no TLS and so no tokens: on {host}, everybody who reaches the gateway could pay. Listen "
            "on 127.0.0.1, or give the cluster certificates (docs/guides/deploy.md)"
        )
    if not is_loopback(host) and not has_https:
        raise ConfigError(f"on {host}, tokens would cross the network in the clear: add --tls-cert and --tls-key")
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, port), family=family, backlog=_BACKLOG)
    except OSError as error:
        raise ConfigError(f"cannot listen on {host}:{port}: {error.strerror}. Choose another address") from error


def url_of(listener: socket.socket, *, has_https: bool) -> str:
    host, port = listener.getsockname()[:2]
    return f"{'https' if has_https else 'http'}://{f'[{host}]' if ':' in host else host}:{port}"


class _Refusal(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


@contextlib.asynccontextmanager
async def serving(
    gateway: Gateway, listener: socket.socket, tls: ssl.SSLContext | None = None, *, grace_s: float
) -> AsyncIterator[None]:
    """Serves within the context. At its end, the listener is closed, and requests in progress get grace_s."""
    limits = gateway.options.limits
    # The rest is for the connections to the nodes.
    connections_max = min(limits.connections_max, allow_files() // 2)
    http = web.Server(
        gateway,
        access_log=None,
        logger=_quiet,
        keepalive_timeout=limits.idle_s_max,
        lingering_time=_LINGER_S,
        auto_decompress=False,
    )
    server = await asyncio.get_running_loop().create_server(
        lambda: http() if len(http.connections) < connections_max else _Refusal(),
        sock=listener,
        backlog=_BACKLOG,
        ssl=tls,
        ssl_handshake_timeout=None if tls is None else _HANDSHAKE_S_MAX,
    )
    try:
        yield
    finally:
        server.close()
        http.pre_shutdown()
        gateway.end_streams()
        await http.shutdown(grace_s)
        await gateway.close()


def serve(options: Options, listener: socket.socket, tls: ssl.SSLContext | None, *, workers: int) -> None:
    """Serves until SIGINT or SIGTERM. A worker that dies is replaced; none outlives this process."""
    counts = RequestCounts(workers)
    if workers == 1:
        _work(options, listener, tls, None, counts)
        return
    # Workers stop when it is closed, which also happens if this process is killed.
    lifeline, held = os.pipe()

    def work(number: int) -> None:
        os.close(held)
        counts.worker = number
        _work(options, listener, tls, lifeline, counts)

    running: dict[BaseProcess, int] = {}
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        _keep_running(running, work, workers)
    except KeyboardInterrupt:
        listener.close()
    finally:
        os.close(held)
        for worker in running:
            worker.join()


def _keep_running(running: dict[BaseProcess, int], work: Callable[[int], None], count: int) -> None:
    while True:
        for number in set(range(count)) - set(running.values()):
            worker = multiprocessing.get_context("fork").Process(target=work, args=(number,))
            worker.start()
            running[worker] = number
        wait([worker.sentinel for worker in running])
        time.sleep(_RESTART_PAUSE_S)
        for dead in [worker for worker in running if not worker.is_alive()]:
            _log.warning("worker %s ended with %s, and is replaced", dead.pid, dead.exitcode)
            del running[dead]


def _work(
    options: Options, listener: socket.socket, tls: ssl.SSLContext | None, lifeline: int | None, counts: RequestCounts
) -> None:
    async def work() -> None:
        loop, stop = asyncio.get_running_loop(), asyncio.Event()
        for number in _STOPS:
            loop.add_signal_handler(number, stop.set)
        if lifeline is not None:
            loop.add_reader(lifeline, stop.set)
        async with serving(Gateway(options, counts=counts), listener, tls, grace_s=options.limits.deadline_s + 1):
            await stop.wait()
            if lifeline is not None:
                loop.remove_reader(lifeline)

    handler = BackgroundHandler(2)
    log_through(handler)
    # By default the collector would go through the requests in progress after every few of them.
    gc.freeze()
    gc.set_threshold(20_000, 20, 20)
    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(work())
    handler.wait_written()
