"""Connects to one of an endpoint's NATS servers, logs in, and creates the stream."""

import asyncio
import base64
import contextlib
import logging
import math
import re
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

import nats.errors
import nats.js.errors
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from nats.aio.client import Client

from raftpay.errors import ConfigError
from raftpay.log import log_line
from raftpay.relay.endpoints import DeliveryError, Nats

_log: Final = logging.getLogger("raftpay.relay")
_DUPLICATE_WINDOW_DEFAULT_S: Final = 3600
# A stream can be edited while the relay is connected.
_CHECK_AGAIN_S: Final = 60.0
_ASK_AGAIN_S_FIRST: Final = 1.0
_NO_ANSWER: Final = "NATS has not described the stream; the relay will ask again"
_CLOSE_S_MAX: Final = 1.0
_SERVER: Final = re.compile(r"((?:nats|tls)://)(?:(.*)@)?([^@]+)")
_CREDENTIALS: Final = re.compile(r"-\s+(eyJ[\w.=-]+)\s+-.*-\s+(SU[A-Z2-7]{56})\s+-", re.DOTALL | re.ASCII)
Options = dict[str, Any]  # Any: the arguments of Client.connect


class _Check(NamedTuple):
    """The last look at a stream. obstacle: why it gets one event at a time, or "". time: by the monotonic clock."""

    obstacle: str
    time: float
    valid_s: float


def _credentials_in(path: Path) -> Options:
    """A .creds file has a user's JWT and NKey seed: in base32, two bytes of type, an Ed25519 key and a checksum."""
    try:
        found = _CREDENTIALS.search(path.read_text("utf-8", errors="replace"))
    except OSError as error:
        raise ConfigError(f"credentials_file: {path} cannot be read: {error.strerror}") from error
    if found is None:
        raise ConfigError(f"credentials_file: expected a user's JWT and seed in {path}, as from `nsc generate creds`")
    key = Ed25519PrivateKey.from_private_bytes(base64.b32decode(f"{found[2]}======")[2:34])
    return {"user_jwt_cb": found[1].encode, "signature_cb": lambda nonce: base64.b64encode(key.sign(nonce.encode()))}


def _ways_to(server: str) -> list[Options]:
    """Two if its password may or may not be percent-encoded."""
    found = _SERVER.fullmatch(server)
    if found is None:
        raise ConfigError("url: expected nats://HOST:PORT or tls://HOST:PORT; several are separated by commas")
    words = tuple(found[2].split(":", 1)) if found[2] else ()
    keys = ("user", "password") if words[1:] else ("token",)
    logins = dict.fromkeys((tuple(map(unquote, words)), words))
    return [{"servers": found[1] + found[3], **dict(zip(keys, login, strict=False))} for login in logins]


class NatsConnection:
    """subjects: of all endpoints that name its stream. on_closed: called when it breaks. Raises ConfigError.

    error: what the library last reported.
    """

    def __init__(self, endpoint: Nats, folder: Path, subjects: list[str], on_closed: Callable[[], None]) -> None:
        self._ways = deque(way for one in endpoint.url.replace(",", " ").split() or [""] for way in _ways_to(one))
        self._options = _credentials_in(folder / endpoint.credentials_file) if endpoint.credentials_file else {}
        if endpoint.ca_file or endpoint.certificate_file or endpoint.key_file or "tls://" in endpoint.url:
            # With this, the library refuses a server without TLS before it sends anything.
            self._options["tls"] = endpoint.tls(folder)
        self._endpoint, self._subjects, self._on_closed = endpoint, subjects, on_closed
        self.client: Client | None = None
        self.error = ""
        self._checks: dict[str, _Check] = {}

    async def open(self) -> Client:
        """Begins with another server each time. Raises DeliveryError, and whatever the library does."""

        async def note(error: Exception) -> None:
            self.error = str(error)

        async def closed() -> None:
            self._on_closed()

        # The relay does the retrying, so that no event waits in a buffer of the library.
        once: Options = {"allow_reconnect": False, "max_reconnect_attempts": 1, "reconnect_time_wait": 0}
        for _ in range(len(self._ways)):
            await self.aclose()
            self._ways.rotate(-1)
            self.client, self.error, self._checks = Client(), "", {}
            try:
                await self.client.connect(error_cb=note, closed_cb=closed, **once, **self._ways[-1], **self._options)
            except (nats.errors.Error, OSError) as error:
                self.error = self.error or str(error)
            else:
                self.error = ""
                await self._create_stream(self.client)
                return self.client
        raise DeliveryError(f"no connection: {self.error or 'no answer'}")

    async def _create_stream(self, client: Client) -> None:
        name, replicas, streams = self._endpoint.stream, self._endpoint.replicas or 1, client.jetstream()
        if name is None:
            return
        try:
            found = (await streams.stream_info(name)).config.num_replicas or 1
        except nats.js.errors.NotFoundError:
            # NATS refuses subjects that overlap.
            widest = {one for one in self._subjects if not any(one.startswith(f"{other}.") for other in self._subjects)}
            subjects = sorted(f"{one}.>" for one in widest)
            window_s = self._endpoint.duplicate_window_s or _DUPLICATE_WINDOW_DEFAULT_S
            await streams.add_stream(name=name, subjects=subjects, duplicate_window=window_s, num_replicas=replicas)
        else:
            if found < replicas:
                advice = f"run `nats stream edit {name} --replicas {replicas}`"
                raise DeliveryError(f"replicas of the stream {name}: found {found}, expected {replicas}; {advice}")

    async def is_own(self, stream: str) -> bool:
        """Whether several events may be in flight to the stream. False while that is not known."""
        last = self._checks.get(stream)
        if last is not None and time.monotonic() < last.time + last.valid_s:
            return not last.obstacle
        try:
            obstacle, valid_s = await self._find_obstacle(stream), _CHECK_AGAIN_S
        except nats.errors.Error:
            # A forbidden question is not answered either, but the server reports that separately.
            if "permissions violation" in self.error.lower():
                obstacle, valid_s = "the relay may not read the stream's description", math.inf
            else:
                pause_s = 2 * last.valid_s if last is not None and last.obstacle == _NO_ANSWER else _ASK_AGAIN_S_FIRST
                obstacle, valid_s = _NO_ANSWER, min(pause_s, _CHECK_AGAIN_S)
            self.error = ""
        self._checks[stream] = _Check(obstacle, time.monotonic(), valid_s)
        if obstacle != (last.obstacle if last else ""):
            message = f"one event at a time, because {obstacle}" if obstacle else "several events at a time"
            log_line(_log, logging.INFO, message, stream=stream)
        return not obstacle

    async def _find_obstacle(self, stream: str) -> str:
        """Return why messages to the stream must not name an expected sequence, or "". Raises the library's errors."""
        assert self.client is not None
        config = (await self.client.jetstream().stream_info(stream)).config
        if config.subjects != [f"{self._endpoint.subject}.>"] or config.sources:
            return "the stream may be shared"
        # A stream that gets a copy with that header checks the sequence against its own, and drops the event.
        if config.republish:
            return "the stream republishes its messages"
        version = self.client.connected_server_version
        if (version.major, version.minor, version.patch) < (2, 10, 14):
            others = await self.client.jetstream().streams_info()
            if any(source.name == stream for one in others for source in one.config.sources or ()):
                return "the stream is the source of another one"
        return ""

    async def aclose(self) -> None:
        client, self.client = self.client, None
        if client is not None:
            # The library fails in many ways on a connection that is half open.
            with contextlib.suppress(Exception):
                await asyncio.wait_for(client.close(), _CLOSE_S_MAX)
