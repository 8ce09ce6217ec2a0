"""A node's HTTP port: /metrics, /alive and /ready.

Threads answer from what the event loop publishes each second, and never call or wait for the loop. So a caller cannot
hold up consensus, and a loop that hangs shows as such. Anybody may call, so connections and their rate are limited.
"""

import asyncio
import logging
import socket
import socketserver
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Final, cast

import raftpay
from raftpay.addresses import split_address
from raftpay.health.signs import why_not_ready
from raftpay.log import log_line
from raftpay.node.metrics import Metrics
from raftpay.node.node import Node
from raftpay.wire.sockets import family_of

logger = logging.getLogger("raftpay.node")

REFRESH_INTERVAL_S: Final = 1.0
# A node whose loop has not turned for so long is not ready, or not alive.
UNREADY_AFTER_S: Final = 5.0
DEAD_AFTER_S: Final = 30.0
# A further connection replaces the oldest, so that idle ones cannot lock out a probe.
CONNECTIONS_MAX: Final = 8
CONNECTION_TIMEOUT_S: Final = 5.0
# After each connection: the threads share the interpreter with the event loop.
PAUSE_S: Final = 0.02
# The text format of Prometheus, which is plain text for people too.
_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

_PathHandler = Callable[[str], tuple[HTTPStatus, bytes]]


class HealthPort:
    """Create it on the loop of a started node. If the port cannot be had, that is logged and the node goes on."""

    def __init__(self, node: Node, address: str) -> None:
        assert node.sampler is not None
        self._node, self._loop = node, asyncio.get_running_loop()
        self._metrics = Metrics(
            {"cluster_id": node.config.cluster_id, "name": node.name, "version": raftpay.__version__}
        )
        node.sampler.on_sample.append(lambda sample: self._metrics.add(sample, node.raft.health))
        # What the leader had committed at the last look.
        self._due_index: int | None = None
        self._look()
        self._is_closed = False
        self.thread = threading.Thread(target=self._serve, args=(address,), name="raftpay metrics", daemon=True)
        self.thread.start()

    def close(self) -> None:
        """The port closes a moment later, when `thread` ends."""
        self._timer.cancel()
        self._is_closed = True

    # ---- on the loop ------------------------------------------------------------------------------------------------

    def _look(self) -> None:
        self._timer = self._loop.call_later(REFRESH_INTERVAL_S, self._look)
        raft, service = self._node.raft, self._node.service
        status = service.reporter.status(service.group_commit.refusal)
        leader = raft.health.peers.get(raft.leader or "")
        # Under load a follower is always a little behind.
        has_all_due = self._due_index is not None and raft.applied_index >= self._due_index
        unready = why_not_ready(
            status,
            is_current=raft.is_ready if raft.role == "leader" else has_all_due,
            is_leader_refusing=bool(
                status.refusal or raft.cross_checks.divergence.doubt or (leader and leader.is_refusing)
            ),
        )
        self._due_index = raft.leader_commit_index
        self._looked = time.monotonic(), unready
        self._metrics.state = status, not unready

    # ---- in threads -------------------------------------------------------------------------------------------------

    def _serve(self, address: str) -> None:
        try:
            server = _Server(address, self._answer)
        except (OSError, UnicodeError) as error:
            message = "no metrics or health checks until a restart: free the port, or change `metrics` of this node"
            log_line(logger, logging.ERROR, message, address=address, error=str(error))
            return
        log_line(logger, logging.INFO, "metrics and health checks are served", url=f"http://{address}/metrics")
        with server:
            while not self._is_closed:
                server.handle_request()
                self._metrics.add_up()
                time.sleep(PAUSE_S)

    def _answer(self, path: str) -> tuple[HTTPStatus, bytes]:
        if path == "/metrics":
            return HTTPStatus.OK, self._metrics.render()
        if path not in ("/alive", "/ready"):
            return HTTPStatus.NOT_FOUND, b"not found; there are /metrics, /alive and /ready\n"
        looked_s, unready = self._looked
        limit_s, problem = (UNREADY_AFTER_S, unready) if path == "/ready" else (DEAD_AFTER_S, "")
        if (silent_s := time.monotonic() - looked_s) > limit_s:
            problem = f"its event loop has hung for {silent_s:.0f} s"
        if problem:
            return HTTPStatus.SERVICE_UNAVAILABLE, f"not {path[1:]}: {problem}. Run `raftpay status`\n".encode()
        return HTTPStatus.OK, f"{path[1:]}\n".encode()


class _Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 64
    timeout = REFRESH_INTERVAL_S

    def __init__(self, address: str, answer: _PathHandler) -> None:
        host, port = split_address(address)
        self.address_family = family_of(host)
        self.answer = answer
        self._open: list[socket.socket] = []
        super().__init__((host, port), _Handler)

    def get_request(self) -> tuple[socket.socket, object]:
        connection, caller = super().get_request()
        self._open = [*(other for other in self._open if other.fileno() >= 0), connection]
        if len(self._open) > CONNECTIONS_MAX:
            with suppress(OSError):
                self._open.pop(0).shutdown(socket.SHUT_RDWR)
        return connection, caller

    def handle_error(self, request: object, client_address: object) -> None:
        """The default writes to stderr, which may block. A caller that hangs up is no error."""
        if not isinstance(sys.exception(), OSError):
            logger.exception("a request to the metrics port failed")


class _Handler(BaseHTTPRequestHandler):
    timeout = CONNECTION_TIMEOUT_S
    server_version, sys_version = "raftpay", ""

    def do_GET(self) -> None:
        status, body = cast(_Server, self.server).answer(self.path.partition("?")[0])
        self.send_response(status)
        self.send_header("Content-Type", _CONTENT_TYPE)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    # HAProxy probes with OPTIONS.
    do_HEAD = do_OPTIONS = do_GET

    def log_message(self, *_: object) -> None:
        """Requests are not logged."""
