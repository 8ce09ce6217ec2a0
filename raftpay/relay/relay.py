"""Follows the ledger for each endpoint, and keeps its position.

1. An event is sent only after the one before was confirmed, and is never skipped.
2. The position is saved only after that, so a crash repeats events and loses none.
3. Endpoints have their own positions: one that is down delays no other.
"""

import asyncio
import contextlib
import fcntl
import logging
import random
import ssl
import time
from pathlib import Path
from typing import Final

from raftpay.app.views import ChangeView
from raftpay.client import AsyncClient
from raftpay.client.cursor_file import save_cursor, saved_cursor
from raftpay.errors import ConfigError, NotCommitted, Rejected
from raftpay.ledger import ChangePage
from raftpay.log import log_line
from raftpay.relay.endpoints import DeliveryError, Endpoint, Endpoints, Nats, Webhook
from raftpay.relay.jetstream import JetStreamSender
from raftpay.relay.webhook import WebhookSender

_log: Final = logging.getLogger("raftpay.relay")
PAUSE_S_FIRST: Final = 0.2
PAUSE_S_MAX: Final = 300.0
_SAVE_S: Final = 0.2
_WAIT_S: Final = 60.0


class _Follower:
    """One endpoint. Raises ConfigError."""

    def __init__(self, name: str, endpoint: Endpoint, *, folder: Path, positions: Path) -> None:
        self._name, self._endpoint, self._path = name, endpoint, positions / name
        try:
            tls = ssl.create_default_context(cafile=folder / endpoint.ca_file if endpoint.ca_file else None)
            assert isinstance(endpoint, Webhook | Nats)
            self._sender = (
                WebhookSender(endpoint, folder, tls)
                if isinstance(endpoint, Webhook)
                else JetStreamSender(endpoint, tls)
            )
        except OSError as error:
            raise ConfigError(f"[{name}] ca_file: {endpoint.ca_file} cannot be used: {error}") from error
        except ConfigError as error:
            raise ConfigError(f"[{name}] {error}") from error
        self._saved = saved_cursor(self._path)
        self._cursor, self._saved_at = self._saved or endpoint.after, 0.0

    async def run(self, client: AsyncClient) -> None:
        async with contextlib.aclosing(self._sender):
            try:
                if self._cursor == "end":
                    self._cursor = (await self._read(client, wait_s=0.0)).cursor
                self._save()
                log_line(_log, logging.INFO, "following", endpoint=self._name, after=self._cursor)
                while True:
                    await self._pass_on(await self._read(client, wait_s=_WAIT_S))
            finally:
                self._save()

    async def _read(self, client: AsyncClient, *, wait_s: float) -> ChangePage:
        while True:
            try:
                return await client.changes_page(self._cursor, wait_s=wait_s)
            except NotCommitted as error:
                log_line(_log, logging.WARNING, "no node answers; still trying", endpoint=self._name, why=error.args[0])
                await asyncio.sleep(PAUSE_S_FIRST)
            except Rejected as error:
                advice = f"The position of {self._name} is in {self._path}: a cursor, start or end"
                raise type(error)(*error.args, advice, code=error.code) from error

    async def _pass_on(self, page: ChangePage) -> None:
        for change in page.items:
            if self._endpoint.takes(change.kind):
                await self._deliver(ChangeView.of(change))
            self._cursor = change.cursor
            if time.monotonic() - self._saved_at > _SAVE_S:
                self._save()
        self._cursor = page.cursor
        self._save()

    async def _deliver(self, event: ChangeView) -> None:
        pause_s = PAUSE_S_FIRST
        while True:
            try:
                await self._sender.send(event)
                break
            except DeliveryError as error:
                self._save()
                wait_s = min(max(pause_s * random.uniform(0.5, 1), error.pause_s), PAUSE_S_MAX)
                fields = {"endpoint": self._name, "event": event.cursor, "why": error, "retry_s": round(wait_s, 1)}
                log_line(_log, logging.WARNING, "not delivered; later events wait", **fields)
            await asyncio.sleep(wait_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
        if pause_s != PAUSE_S_FIRST:
            log_line(_log, logging.INFO, "delivered after all", endpoint=self._name, event=event.cursor)

    def _save(self) -> None:
        if self._cursor != self._saved:
            save_cursor(self._path, self._cursor)
            self._saved, self._saved_at = self._cursor, time.monotonic()


async def relay(client: AsyncClient, endpoints: Endpoints, folder: Path) -> None:
    """Runs until it is cancelled. folder: that of the configuration file.

    Raises ConfigError, and Rejected if the nodes refuse the token or a position.
    """
    positions = folder / endpoints.positions
    with contextlib.ExitStack() as stack:
        try:
            positions.mkdir(parents=True, exist_ok=True)
            fcntl.flock(stack.enter_context((positions / "lock").open("w")), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise ConfigError(f"another relay uses {positions}. Two would send events out of order") from error
        except OSError as error:
            raise ConfigError(f"positions: {positions} cannot be written: {error.strerror}") from error
        followers = [
            _Follower(f"{kind}.{name}", endpoint, folder=folder, positions=positions)
            for kind, named in (("webhook", endpoints.webhook), ("nats", endpoints.nats))
            for name, endpoint in named.items()
        ]
        try:
            async with asyncio.TaskGroup() as tasks:
                for follower in followers:
                    tasks.create_task(follower.run(client))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
