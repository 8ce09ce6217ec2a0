"""Delivers events as Standard Webhooks (standardwebhooks.com): a POST, signed over its id, its time and its body."""

import base64
import hmac
import ssl
import time
from pathlib import Path
from typing import Final

import aiohttp
import msgspec
from yarl import URL

import raftpay
from raftpay.addresses import is_loopback
from raftpay.app.views import ChangeView
from raftpay.errors import ConfigError
from raftpay.relay.endpoints import DeliveryError, Webhook

ANSWER_S_MAX: Final = 15.0
_SECRET_BYTES_MIN: Final = 24
_RECIPE: Final = 'echo "whsec_$(openssl rand -base64 32)"'


def _secrets_in(path: Path) -> list[bytes]:
    """One on each line. Each signs, so that a receiver can change its secret at any time while two are listed."""
    try:
        secrets = [
            base64.b64decode(line.removeprefix("whsec_"), validate=True) for line in path.read_text("utf-8-sig").split()
        ]
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}. Make a secret with {_RECIPE}") from error
    except ValueError:
        secrets = []
    if not secrets or min(map(len, secrets)) < _SECRET_BYTES_MIN:
        expected = f"whsec_ and at least {_SECRET_BYTES_MIN} bytes in base64"
        raise ConfigError(f"{path}: expected {expected} on each line. Make a secret with {_RECIPE}")
    return secrets


class WebhookSender:
    """folder: that of the configuration file. Raises ConfigError."""

    def __init__(self, endpoint: Webhook, folder: Path, tls: ssl.SSLContext) -> None:
        try:
            self._url = URL(endpoint.url)
        except ValueError as error:
            raise ConfigError(f"url: {error}") from error
        if self._url.scheme not in ("http", "https") or not self._url.host:
            raise ConfigError("url: expected one that begins with https:// and a host")
        if self._url.scheme == "http" and not (is_loopback(self._url.host) or endpoint.allow_http):
            raise ConfigError("url: payments would cross the network in the clear. Use https, or set allow_http = true")
        self._secrets, self._tls = _secrets_in(folder / endpoint.secret_file), tls
        self._session: aiohttp.ClientSession | None = None

    async def send(self, event: ChangeView) -> None:
        """Raises DeliveryError unless the answer is a 2xx."""
        body = msgspec.json.encode({"type": event.kind, "timestamp": event.time, "data": event})
        now = str(int(time.time()))
        signed = f"{event.cursor}.{now}.".encode() + body
        signatures = (base64.b64encode(hmac.digest(secret, signed, "sha256")).decode() for secret in self._secrets)
        headers = {
            "Content-Type": "application/json",
            "User-Agent": f"raftpay/{raftpay.__version__}",
            "webhook-id": event.cursor,
            "webhook-timestamp": now,
            "webhook-signature": " ".join(f"v1,{signature}" for signature in signatures),
        }
        self._session = self._session or aiohttp.ClientSession(
            timeout=aiohttp.ClientTimeout(ANSWER_S_MAX), cookie_jar=aiohttp.DummyCookieJar(), auto_decompress=False
        )
        try:
            # A redirect would name an endpoint that the configuration does not.
            async with self._session.post(
                self._url, data=body, headers=headers, allow_redirects=False, ssl=self._tls
            ) as reply:
                status, pause = reply.status, reply.headers.get("Retry-After", "")
        except TimeoutError:
            raise DeliveryError(f"no answer within {ANSWER_S_MAX:g} s") from None
        except aiohttp.ClientConnectorError as error:
            raise DeliveryError(f"no connection: {error.os_error}") from error
        except aiohttp.ClientError as error:
            # Its text may quote the URL, and so a password in it.
            raise DeliveryError(f"no valid answer ({type(error).__name__})") from error
        if not 200 <= status < 300:
            raise DeliveryError(f"it answered {status}", float(pause) if pause.isascii() and pause.isdigit() else 0.0)

    async def aclose(self) -> None:
        if self._session is not None:
            await self._session.close()
