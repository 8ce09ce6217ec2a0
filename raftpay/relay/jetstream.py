"""Delivers events to NATS JetStream, many at a time.

1. The stream drops a repeat by its Nats-Msg-Id, within its duplicate window.
2. One message goes ahead. Those that follow it together each name the stream's sequence before their own. So if one is
   lost or refused, the stream refuses the rest, and none overtakes it.
3. Another publisher could fill that gap. So only a stream that is this endpoint's alone gets more than one at a time.
   Nats-Expected-Last-Msg-Id would not have this weakness, but a mismatch takes a replicated stream of NATS 2.15 down.
4. In NATS 2.10, the leader of a replicated stream remembers the id of a message that it has refused, and calls the next
   attempt a duplicate with sequence 0; later, "in process". That is no acknowledgement: the event gets another id.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from nats.aio.client import Client
from nats.aio.msg import Msg

from raftpay.log import log_line
from raftpay.relay.endpoints import ANSWER_S_MAX, BYTES_MAX, DeliveryError, Nats
from raftpay.relay.events import SHORT_BYTES_MAX, RelayEvent
from raftpay.relay.nats_connection import NatsConnection

_log: Final = logging.getLogger("raftpay.relay")
_IN_FLIGHT_BYTES_MAX: Final = 1024 * 1024
_HEADER_BYTES: Final = 256
_ACK_S_MAX: Final = 5.0
_QUIET_S: Final = 1.0
# Error codes of JetStream.
_TOO_LARGE: Final = 10054
_WRONG_SEQUENCE: Final = 10071
_ID_IN_PROCESS: Final = 10158


class _Problem(Struct, frozen=True):
    description: str = ""
    err_code: int = 0


class _Ack(Struct, frozen=True, gc=False):
    stream: str = ""
    seq: int = 0
    duplicate: bool = False
    error: _Problem | None = None


class _Attempts(Struct):
    """Of an event that the stream has not taken. spent_ids: see rule 4. is_refused: the last one was, for certain."""

    spent_ids: int = 0
    is_refused: bool = False
    is_too_large: bool = False


_decode: Final = msgspec.json.Decoder(_Ack).decode
_FIRST: Final = _Attempts()


class JetStreamSender:
    """subjects: of all endpoints that name its stream. Raises ConfigError."""

    concurrency = 1

    def __init__(self, endpoint: Nats, folder: Path, subjects: list[str]) -> None:
        self._endpoint, self._answered = endpoint, asyncio.Event()
        self._connection = NatsConnection(endpoint, folder, subjects, self._answered.set)
        self.events_max = self._in_flight = endpoint.in_flight
        self._inbox, self._published = "", 0
        # Of the messages in flight, by reply subject; and how many have none.
        self._acks: dict[str, _Ack | None] = {}
        self._missing = 0
        self._attempts: dict[str, _Attempts] = {}
        # Since when the stream calls ids "in process", with no message unanswered.
        self._doubted_at = math.inf

    async def send(self, events: Sequence[RelayEvent]) -> int:
        """Returns how many of the first events a stream has stored; 0 to be called again. Raises DeliveryError."""
        async with self._connected() as client:
            (first,) = acks = await self._publish(client, events[:1])
            # Only a new message tells where the stream ends.
            is_new = bool(first.seq) and not first.duplicate
            is_wide = is_new and self._in_flight > 1 and await self._connection.is_own(first.stream)
            self.events_max = self._in_flight if is_wide else 1
            if is_wide:
                acks += await self._publish(client, events[1:], first.seq)
        count = next((place for place, ack in enumerate(acks) if ack.error or not ack.seq), len(acks))
        for event in events[:count] if self._attempts else ():
            self._attempts.pop(event.cursor, None)
        if any(ack.seq and not ack.duplicate for ack in acks[count:]):
            self._in_flight = 1
            message = "stored out of order, because the stream has another publisher; set in_flight = 1"
            log_line(_log, logging.ERROR, message, stream=first.stream, event=events[count].cursor)
        if count < len(acks):
            self._learn(events[count:], acks[count:], is_first=not count)
        return count

    async def send_test(self) -> None:
        """Only into a quiet stream, because of rule 3. Raises DeliveryError."""
        async with self._connected() as client:
            (ack,) = await self._publish(client, [RelayEvent.test()], 0)
            if ack.error and ack.error.err_code == _WRONG_SEQUENCE:
                await asyncio.sleep(_QUIET_S)
                (ack,) = await self._publish(client, [RelayEvent.test()], int(ack.error.description.split()[-1]))
        if ack.error:
            busy = "the stream answers, but events are arriving, and a test could disturb their order"
            raise DeliveryError(busy if ack.error.err_code == _WRONG_SEQUENCE else ack.error.description)

    @contextlib.asynccontextmanager
    async def _connected(self) -> AsyncIterator[Client]:
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                yield await self._client()
        except Exception as error:
            # The library lets errors of any type through, such as those of a reply that is no JSON.
            why = str(error) if isinstance(error, DeliveryError) else self._connection.error or str(error)
            self._doubted_at = math.inf
            for tried in self._attempts.values():
                tried.is_refused = False
            await self.aclose()
            raise DeliveryError(why or "no acknowledgement from a stream") from error

    async def _client(self) -> Client:
        client = self._connection.client
        if client is None or not client.is_connected or not self._inbox:
            client = await self._connection.open()
            self._inbox = client.new_inbox()
            await client.subscribe(f"{self._inbox}.*", cb=self._take)
        return client

    async def _publish(self, client: Client, events: Sequence[RelayEvent], after: int | None = None) -> list[_Ack]:
        """after: the sequence at which the stream must end."""
        subject, room = self._endpoint.subject, _IN_FLIGHT_BYTES_MAX
        bytes_max = min(self._endpoint.bytes_max or BYTES_MAX, client.max_payload) - _HEADER_BYTES - len(subject)
        self._acks, self._missing = {}, 0
        for event in events:
            tried = self._attempts.get(event.cursor, _FIRST)
            body = event.within(0 if tried.is_too_large else bytes_max)
            # With the subject, because two endpoints may feed one stream.
            id_ = f"{subject}:{event.cursor}#{tried.spent_ids}" if tried.spent_ids else f"{subject}:{event.cursor}"
            headers = {"Nats-Msg-Id": id_}
            if after is not None:
                headers["Nats-Expected-Last-Sequence"] = str(after + len(self._acks))
            self._published += 1
            self._missing += 1
            self._acks[reply := f"{self._inbox}.{self._published}"] = None
            await client.publish(f"{subject}.{event.kind}", body, reply, headers)
            room -= len(body)
            if room < 0:
                break
        while self._missing:
            if not client.is_connected:
                raise ConnectionError("the connection was lost")
            self._answered.clear()
            async with asyncio.timeout(_ACK_S_MAX):
                await self._answered.wait()
        return [ack for ack in self._acks.values() if ack is not None]

    async def _take(self, message: Msg) -> None:
        """Any subscriber may reply. Only what a stream or the server says counts."""
        try:
            ack = _decode(message.data)
        except ValueError:
            advice = "it is down or missing. Create one, or set `stream`"
            problem = _Problem(f"no stream takes {self._endpoint.subject}.>: {advice}")
            ack = _Ack(error=problem if (message.headers or {}).get("Status") == "503" else None)
        if (ack.stream or ack.error) and self._acks.get(message.subject, ack) is None:
            self._acks[message.subject] = ack
            self._missing -= 1
            self._answered.set()

    def _learn(self, events: Sequence[RelayEvent], acks: Sequence[_Ack], *, is_first: bool) -> None:
        """From the replies after the last event that was stored. Raises DeliveryError if no retry at once can help."""
        problems = []
        for event, ack in zip(events, acks, strict=False):
            tried = self._attempts.setdefault(event.cursor, _Attempts())
            problem = ack.error or _Problem("an earlier attempt is still in process", 0 if ack.seq else _ID_IN_PROCESS)
            is_mended = False
            if problem.err_code == _ID_IN_PROCESS:
                self._doubted_at = min(self._doubted_at, time.monotonic())
                is_mended = tried.is_refused or time.monotonic() > self._doubted_at + ANSWER_S_MAX
                tried.spent_ids += is_mended
            elif problem.err_code == _TOO_LARGE and len(event.body) > SHORT_BYTES_MAX:
                is_mended, tried.is_too_large = not tried.is_too_large, True
            tried.is_refused = problem.err_code in (_WRONG_SEQUENCE, _TOO_LARGE)
            problems.append(None if is_mended else problem)
        if is_first and problems[0]:
            if not problems[0].err_code:
                # Another server may reach the stream, or it has to be created again.
                self._inbox = ""
            raise DeliveryError(problems[0].description)

    async def aclose(self) -> None:
        await self._connection.aclose()
