"""Delivers events to NATS JetStream. The stream drops a repeat by its Nats-Msg-Id, within its duplicate window."""

import asyncio
import contextlib
import ssl
from typing import Final

import msgspec
import nats.errors
import nats.js.errors
from nats.aio.client import Client

from raftpay.app.views import ChangeView
from raftpay.errors import ConfigError
from raftpay.relay.endpoints import DeliveryError, Nats

ANSWER_S_MAX: Final = 15.0
# Of a stream that the relay creates. Few events are repeated, but only once the relay is back.
_DUPLICATE_WINDOW_S: Final = 3600.0


class JetStreamSender:
    """Raises ConfigError."""

    def __init__(self, endpoint: Nats, tls: ssl.SSLContext) -> None:
        self._servers = endpoint.url.replace(",", " ").split()
        if not all(server.startswith(("nats://", "tls://")) for server in self._servers):
            raise ConfigError("url: expected nats://HOST:PORT or tls://HOST:PORT; several are separated by commas")
        self._endpoint = endpoint
        self._tls = tls if endpoint.ca_file or "tls://" in endpoint.url else None
        self._client: Client | None = None
        self._last_error = ""

    async def send(self, event: ChangeView) -> None:
        """Raises DeliveryError unless a stream has stored it."""
        subject = f"{self._endpoint.subject}.{event.kind}"
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                stream = (self._client or await self._connect()).jetstream()
                # With the subject, because two endpoints may feed one stream.
                headers = {"Nats-Msg-Id": f"{self._endpoint.subject}:{event.cursor}"}
                await stream.publish(subject, msgspec.json.encode(event), headers=headers)
        except (nats.errors.Error, OSError) as error:
            await self.aclose()
            if isinstance(error, nats.js.errors.NoStreamResponseError):
                raise DeliveryError(f"no stream takes {subject}: create one, or set `stream`") from error
            raise DeliveryError(self._last_error or str(error) or "no answer") from error

    async def _connect(self) -> Client:
        async def note(error: Exception) -> None:
            self._last_error = str(error)

        self._client, self._last_error = Client(), ""
        # The relay does the retrying, so that no event waits in a buffer of the library.
        await self._client.connect(
            self._servers,
            error_cb=note,
            allow_reconnect=False,
            max_reconnect_attempts=1,
            reconnect_time_wait=0,
            tls=self._tls,
        )
        self._last_error = ""
        if name := self._endpoint.stream:
            streams = self._client.jetstream()
            try:
                await streams.stream_info(name)
            except nats.js.errors.NotFoundError:
                subjects = [f"{self._endpoint.subject}.>"]
                await streams.add_stream(name=name, subjects=subjects, duplicate_window=_DUPLICATE_WINDOW_S)
        return self._client

    async def aclose(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            with contextlib.suppress(nats.errors.Error, OSError):
                await asyncio.wait_for(client.close(), ANSWER_S_MAX)
