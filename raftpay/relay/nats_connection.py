"""Connects to one of an endpoint's NATS servers, logs in, and creates the stream."""

import asyncio
import base64
import contextlib
import logging
import re
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

import nats.errors
import nats.js.errors
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from nats.aio.client import Client

from raftpay.errors import ConfigError
from raftpay.log import log_line
from raftpay.relay.endpoints import DeliveryError, Nats

_log: Final = logging.getLogger("raftpay.relay")
# Of a stream that the relay creates. Few events are repeated, but only once the relay is back.
_DUPLICATE_WINDOW_S: Final = 3600.0
_CLOSE_S_MAX: Final = 1.0
_SERVER: Final = re.compile(r"((?:nats|tls)://)(?:(.*)@)?([^@]+)")
_CREDENTIALS: Final = re.compile(r"-\s+(eyJ[\w.=-]+)\s+-.*-\s+(SU[A-Z2-7]{56})\s+-", re.DOTALL | re.ASCII)
Options = dict[str, Any]  # Any: the arguments of Client.connect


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
        self._is_own: dict[str, bool] = {}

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
            self.client, self.error, self._is_own = Client(), "", {}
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
            await streams.add_stream(
                name=name, subjects=subjects, duplicate_window=_DUPLICATE_WINDOW_S, num_replicas=replicas
            )
        else:
            if found < replicas:
                advice = f"run `nats stream edit {name} --replicas {replicas}`"
                raise DeliveryError(f"replicas of the stream {name}: found {found}, expected {replicas}; {advice}")

    async def is_own(self, stream: str) -> bool:
        """Whether the stream takes this endpoint's subjects and nothing else. False if it may not be asked."""
        if stream not in self._is_own:
            assert self.client is not None
            try:
                config = (await self.client.jetstream().stream_info(stream)).config
                is_own = config.subjects == [f"{self._endpoint.subject}.>"] and not config.sources
                version = self.client.connected_server_version
                if (version.major, version.minor, version.patch) < (2, 10, 14):
                    # There, a stream that has this one as a source would check the expected sequences against its own.
                    others = await self.client.jetstream().streams_info()
                    is_own &= all(source.name != stream for one in others for source in one.config.sources or ())
            except nats.errors.Error:
                is_own, self.error = False, ""
            self._is_own[stream] = is_own
            if not is_own:
                log_line(_log, logging.INFO, "one event at a time, because the stream may be shared", stream=stream)
        return self._is_own[stream]

    async def aclose(self) -> None:
        client, self.client = self.client, None
        if client is not None:
            # The library fails in many ways on a connection that is half open.
            with contextlib.suppress(Exception):
                await asyncio.wait_for(client.close(), _CLOSE_S_MAX)
