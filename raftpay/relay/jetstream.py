"""Delivers events to NATS JetStream, many at a time.

1. The stream drops a repeat by its Nats-Msg-Id, within its duplicate window.
2. Each message in flight but the first names the one before (Nats-Expected-Last-Msg-Id). So if one is lost or refused,
   the stream refuses the rest, and none overtakes it.
3. Another publisher breaks that chain too. A stream that has one gets single messages.
4. From NATS 2.10 on, the leader of a replicated stream remembers the id of a message that it has refused, and calls the
   next attempt a duplicate with sequence 0, or "in process". That is no acknowledgement: the event gets another id.
"""

import asyncio
import math
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from nats.aio.client import Client
from nats.aio.msg import Msg

from raftpay.relay.endpoints import ANSWER_S_MAX, BYTES_MAX, DeliveryError, Nats
from raftpay.relay.events import SHORT_BYTES_MAX, Event
from raftpay.relay.nats_connection import NatsConnection

_IN_FLIGHT_BYTES_MAX: Final = 1024 * 1024
_HEADER_BYTES: Final = 256
_ACK_S_MAX: Final = 5.0
# How long a stream counts as shared after another publisher's message.
_SHARED_S: Final = 10.0
# Error codes of JetStream.
_TOO_LARGE: Final = 10054
_WRONG_LAST_ID: Final = 10070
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

    def __init__(self, endpoint: Nats, folder: Path, subjects: set[str]) -> None:
        self._endpoint, self._answered = endpoint, asyncio.Event()
        self._connection = NatsConnection(endpoint, folder, subjects, self._answered.set)
        # Doubles while all goes well.
        self.events_max = 1
        self._inbox, self._published = "", 0
        # Of the messages in flight, by reply subject; and how many have none.
        self._acks: dict[str, _Ack | None] = {}
        self._missing = 0
        self._attempts: dict[str, _Attempts] = {}
        self._last_ack, self._shared_until = _Ack(), -math.inf
        # Since when the stream calls ids "in process", with no message unanswered.
        self._doubted_at = math.inf

    async def send(self, events: Sequence[Event]) -> int:
        """Returns how many of the first events a stream has stored; 0 to be called again. Raises DeliveryError."""
        wider, self.events_max = min(2 * self.events_max, self._endpoint.in_flight), 1
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                acks = await self._publish(await self._client(), events)
        except Exception as error:
            # The library lets errors of any type through, such as those of a reply that is no JSON.
            why = str(error) if isinstance(error, DeliveryError) else self._connection.error or str(error)
            self._doubted_at = math.inf
            for tried in self._attempts.values():
                tried.is_refused = False
            await self.aclose()
            raise DeliveryError(why or "no acknowledgement from a stream") from error
        count = self._count_stored(events, acks)
        if count < len(acks):
            self._learn(events[count:], acks[count:], is_first=not count)
        elif time.monotonic() > self._shared_until:
            self.events_max = wider
        return count

    async def _client(self) -> Client:
        client = self._connection.client
        if client is None or not client.is_connected or not self._inbox:
            client = await self._connection.open()
            self._inbox = client.new_inbox()
            await client.subscribe(f"{self._inbox}.*", cb=self._take)
        return client

    async def _publish(self, client: Client, events: Sequence[Event]) -> list[_Ack]:
        subject, room, last_id = self._endpoint.subject, _IN_FLIGHT_BYTES_MAX, ""
        bytes_max = min(self._endpoint.bytes_max or BYTES_MAX, client.max_payload) - _HEADER_BYTES - 2 * len(subject)
        self._acks, self._missing = {}, 0
        for event in events:
            tried = self._attempts.get(event.cursor, _FIRST)
            body = event.within(0 if tried.is_too_large else bytes_max)
            # With the subject, because two endpoints may feed one stream.
            id_ = f"{subject}:{event.cursor}#{tried.spent_ids}" if tried.spent_ids else f"{subject}:{event.cursor}"
            headers = {"Nats-Msg-Id": id_, "Nats-Expected-Last-Msg-Id": last_id} if last_id else {"Nats-Msg-Id": id_}
            self._published += 1
            self._missing += 1
            self._acks[reply := f"{self._inbox}.{self._published}"] = None
            await client.publish(f"{subject}.{event.kind}", body, reply, headers)
            last_id, room = id_, room - len(body)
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

    def _count_stored(self, events: Sequence[Event], acks: Sequence[_Ack]) -> int:
        for count, (event, ack) in enumerate(zip(events, acks, strict=False)):
            if ack.error or not ack.seq:
                return count
            if self._last_ack.seq and (ack.stream != self._last_ack.stream or ack.seq > self._last_ack.seq + 1):
                self._shared_until = time.monotonic() + _SHARED_S
            self._last_ack = ack
            self._attempts.pop(event.cursor, None)
        return len(acks)

    def _learn(self, events: Sequence[Event], acks: Sequence[_Ack], *, is_first: bool) -> None:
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
            tried.is_refused = problem.err_code in (_WRONG_LAST_ID, _TOO_LARGE)
            problems.append(None if is_mended else problem)
        if is_first and problems[0]:
            if not problems[0].err_code:
                # Another server may reach the stream, or it has to be created again.
                self._inbox = ""
            raise DeliveryError(problems[0].description)

    async def aclose(self) -> None:
        await self._connection.aclose()
