"""Finds the length of a request whose only parameter is a bin, as our client sends batches: its first bytes tell it.

So megabytes are collected as they arrive and joined once, without scanning them. rpc.py uses this, and finds the
boundaries of all other messages itself.

MessagePack-RPC between clients and nodes: bytes to messages and back. No sockets, no methods.

Used by the node's server and the client library. It knows only the envelope (request `[0, id, method, params]`,
response `[1, id, error, result]`); params and result stay encoded until their reader decodes them with its own type
through `decode_value`. So a batch of events, sent as one bin, passes through without becoming objects.

Rules: 1. Any bytes give messages or ProtocolError, and memory stays proportional to message_bytes_max.
2. After a ProtocolError from `feed` message boundaries are lost: the connection is closed.
3. A ProtocolError from `decode_value` concerns one message: it is answered, and the connection stays open.
4. A notification (`[2, method, params]`) is a ProtocolError on purpose. It can get no reply, so a payment sent that way
   to a follower, or refused by the ledger, would be lost without a word.
"""

import re
from collections.abc import Generator, Sequence
from typing import Annotated, Any, Final, TypeVar

import msgpack  # type: ignore[import-untyped]  # ships no types; skip, feed, tell and OutOfData are used
import msgspec
from msgspec import Meta, Raw, Struct

from raftpay.errors import ProtocolError

# How many bytes follow the first one of a message's number, if it is longer than one byte; and of a bin.
_NUMBER_BYTES: Final = {0xCC: 1, 0xCD: 2, 0xCE: 4}
_LENGTH_BYTES: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4}


def batch_length(data: bytes) -> int | None:
    """The length of the request that begins here; None if it has another form, or too few bytes have arrived."""
    if data[:2] != b"\x94\x00" or len(data) < 3:
        return None
    at = 3 if data[2] < 0x80 else 3 + _NUMBER_BYTES.get(data[2], len(data))
    head = data[at : at + 40]
    if not head or head[0] & 0xE0 != 0xA0:  # a method of up to 31 characters
        return None
    place = 1 + (head[0] & 0x1F)
    size = _LENGTH_BYTES.get(head[place + 1], 0) if head[place : place + 1] == b"\x91" and len(head) > place + 1 else 0
    end = place + 2 + size
    if not size or len(head) < end:
        return None
    return at + end + int.from_bytes(head[place + 2 : end], "big")


class PartialBatch:
    """A batch being received. data: its first part. length: of the whole request."""

    def __init__(self, data: bytes, length: int) -> None:
        self._parts = [data]
        self.received, self._length = len(data), length

    def feed(self, data: bytes) -> tuple[bytes, bytes] | None:
        """The whole request, and the bytes after it; None while it is incomplete."""
        lacking = self._length - self.received
        self._parts.append(data[:lacking])
        self.received += len(self._parts[-1])
        return None if self.received < self._length else (b"".join(self._parts), data[lacking:])


MESSAGE_BYTES_MAX: Final = 8 * 1024 * 1024
METHOD_LENGTH_MAX: Final = 64
MESSAGE_ID_MAX: Final = 2**32 - 1
# The boundary finder's buffer never shrinks; one that grew past this is replaced once it is empty.
BORDER_BUFFER_BYTES: Final = 256 * 1024

# A message is a msgpack array of four, which nearly all encoders begin with this byte.
_MESSAGE_START: Final = 0x94
_NOTIFICATION_START: Final = 0x93
# By first byte: the header sizes of array 16 and array 32, which may hold four elements just as well.
_LONG_HEADER_BYTES: Final = {0xDC: 3, 0xDD: 5}
# A node that requires certificates replies with this to clients without TLS.
_TLS_ALERT: Final = 0x15
_FIELD: Final = re.compile(r"([a-z_][\w.\[\]]*): ")
_REASONS: Final = {
    "invalid": "state",
    "too_large": "limit",
    "forbidden": "role",
    "restored": "restored",
    "method_not_found": "unsupported",
}

# An array: of values that msgpack knows, as a Struct, or already encoded.
Params = Sequence[object] | Struct | Raw
MessageId = Annotated[int, Meta(ge=0, le=MESSAGE_ID_MAX)]
T = TypeVar("T")


class RpcRequest(Struct, array_like=True, tag=0, frozen=True):
    """message_id: chosen by the client, echoed in the response. params: an encoded msgpack array."""

    message_id: MessageId
    method: Annotated[str, Meta(max_length=METHOD_LENGTH_MAX)]
    params: Raw


class RpcError(Struct, frozen=True):
    """Why there is no result.

    code: one of the protocol's words ("not_leader", "unknown", "invalid" …).
    message: a sentence for people.
    leader: with not_leader, the leader's client address ("host:port"), if known.
    reason, field: `code` and `field` of errors.Rejected, if it will never succeed; "" from nodes of older releases.
    rewind: `rewind_to` and `sequence` of errors.CursorLost; absent otherwise.
    """

    code: str
    message: str = ""
    leader: str | None = None
    reason: str = ""
    field: str = ""
    rewind: tuple[str, int] | msgspec.UnsetType = msgspec.UNSET


class RpcResponse(Struct, array_like=True, tag=1, frozen=True):
    """message_id: the request's. error: None on success. result: encoded msgpack, nil if there is an error."""

    message_id: MessageId
    error: RpcError | None
    result: Raw


RpcMessage = RpcRequest | RpcResponse

_ENCODER: Final = msgspec.msgpack.Encoder()
_MESSAGE_DECODER: Final[msgspec.msgpack.Decoder[RpcMessage]] = msgspec.msgpack.Decoder(RpcRequest | RpcResponse)


class RpcDecoder:
    """Splits one connection's bytes into messages.

    message_bytes_max: the longest message accepted, in bytes, inclusive.
    """

    def __init__(self, message_bytes_max: int = MESSAGE_BYTES_MAX) -> None:
        self.message_bytes_max = message_bytes_max
        # Finds boundaries only: skip() builds no objects and resumes where it ran out of bytes, so that a message in
        # many pieces is scanned once. Its own limit is off, because this class limits its input.
        self._borders = msgpack.Unpacker(read_size=4096, max_buffer_size=0)
        # Received and not yet returned; starts at the first byte of a message.
        self._buffer = bytearray()
        # Position of the buffer's first byte in the stream fed to the boundary finder.
        self._buffer_start = 0
        # The most that the boundary finder has held.
        self._buffer_size_peak = 0
        # A batch being received; meanwhile the buffer is empty.
        self._batch: PartialBatch | None = None

    @property
    def part_bytes(self) -> int:
        """Memory taken by an incomplete message: the boundary finder has a copy."""
        return 2 * len(self._buffer) + (0 if self._batch is None else self._batch.received)

    def feed(self, data: bytes) -> list[RpcMessage]:
        """Take bytes as they arrive and return the messages that are now complete, in order.

        Raises ProtocolError if the bytes are no such message, or one too long; the caller closes the connection.
        """
        if self._batch is not None:
            whole_batch = self._batch.feed(data)
            if whole_batch is None:
                return []
            self._batch = None
            message = _decode_message(whole_batch[0])
            return [message, *self.feed(whole_batch[1])] if whole_batch[1] else [message]
        if not self._buffer and 0 < len(data) <= self.message_bytes_max and data[0] == _MESSAGE_START:
            # Exactly one message is the common case, at a third of the cost of finding boundaries first.
            try:
                return [_MESSAGE_DECODER.decode(data)]
            except (ValueError, RecursionError):
                # A part, several, or garbage.
                length = batch_length(data)
            if length is not None and len(data) < length <= self.message_bytes_max:
                self._batch = PartialBatch(data, length)
                return []
        return self._split(data)

    def _split(self, data: bytes) -> list[RpcMessage]:
        self._buffer += data
        self._borders.feed(data)
        self._buffer_size_peak = max(self._buffer_size_peak, len(self._buffer))
        messages: list[RpcMessage] = []
        start = 0
        while start < len(self._buffer):
            self._check_start(bytes(self._buffer[start : start + 5]))
            end = self._find_end(start)
            if end is None:
                break
            messages.append(_decode_message(bytes(memoryview(self._buffer)[start:end])))
            start = end
        del self._buffer[:start]
        self._buffer_start += start
        if not self._buffer and self._buffer_size_peak > BORDER_BUFFER_BYTES:
            self._borders = msgpack.Unpacker(read_size=4096, max_buffer_size=0)
            self._buffer_start = self._buffer_size_peak = 0
        return messages

    def _find_end(self, start: int) -> int | None:
        """The position after the message that begins at start, or None while it is incomplete."""
        try:
            self._borders.skip()
        except msgpack.OutOfData:
            end, is_whole = len(self._buffer), False
        except (msgpack.UnpackException, ValueError, RecursionError) as error:
            raise ProtocolError(f"invalid msgpack: {type(error).__name__} {error}".rstrip()) from error
        else:
            end, is_whole = self._borders.tell() - self._buffer_start, True
        if end - start > self.message_bytes_max:
            raise ProtocolError(
                f"a message is longer than {self.message_bytes_max} bytes: send fewer events or ids in one request"
            )
        return end if is_whole else None

    @staticmethod
    def _check_start(head: bytes) -> None:
        """Reject what cannot be a message at its header, rather than wait for its end."""
        byte = head[0]
        if byte in _LONG_HEADER_BYTES:
            if len(head) < _LONG_HEADER_BYTES[byte]:
                return
            if (length := array_length(head)) not in (3, 4):
                raise ProtocolError(f"a message is an array of {length}, expected four: [0, id, method, params]")
            byte = _MESSAGE_START if length == 4 else _NOTIFICATION_START
        if byte == _MESSAGE_START:
            return
        if byte == _NOTIFICATION_START:
            raise ProtocolError("notifications are not accepted: send a request, [0, id, method, params]")
        if byte == _TLS_ALERT:
            raise ProtocolError("the other side speaks TLS only: pass a certificate from `raftpay cert client`")
        raise ProtocolError(
            f"a message begins with byte 0x{byte:02x}, expected 0x94, a msgpack array of four: "
            "the other side does not speak MessagePack-RPC"
        )


def _decode_message(data: bytes) -> RpcMessage:
    try:
        return _MESSAGE_DECODER.decode(data)
    except (ValueError, RecursionError) as error:
        # ValueError is the parent of msgspec's errors and of UnicodeDecodeError.
        raise ProtocolError(f"a message is neither a request nor a response: {error}") from error


def encode_request(message_id: int, method: str, params: Params) -> bytes:
    """Return a request's bytes."""
    return _ENCODER.encode((0, message_id, method, params))


def encode_response(message_id: int, result: object) -> bytes:
    """Return the bytes of a successful response."""
    return _ENCODER.encode((1, message_id, None, result))


def encode_in_slices(items: list[Any], count: int) -> Generator[None, None, Raw]:  # Any: whatever can be encoded
    """Return an array, encoded for a response. Yields after each `count` items. Empties the list, to save memory."""
    data = bytearray(b"\xdd" + len(items).to_bytes(4))
    while items:
        data += b"".join(map(_ENCODER.encode, items[:count]))
        del items[:count]
        yield
    return Raw(data)


def encode_error(message_id: int, code: str, message: str, *, leader: str | None = None) -> bytes:
    """Return the bytes of a response with an error. leader: "host:port", only with not_leader.

    code: followed by "/" and the reason, if that is not the usual one. Older clients know only the code, and would
        take a new one for an unknown outcome. The reason `cursor` may be followed by "/CURSOR/SEQUENCE".
    message: that of an invalid request begins with the field at fault, if there is one.
    """
    code, _, reason = code.partition("/")
    reason, *place = reason.split("/")
    error = RpcError(code, message, leader, reason, rewind=(place[0], int(place[1])) if place else msgspec.UNSET)
    return _ENCODER.encode((1, message_id, with_reason_and_field(error), None))


def with_reason_and_field(error: RpcError) -> RpcError:
    """The error with the reason and the field that follow from its code and message."""
    place = _FIELD.match(error.message) if error.code == "invalid" else None
    reason = error.reason or ("field" if place else _REASONS.get(error.code, ""))
    return msgspec.structs.replace(error, reason=reason, field=error.field or (place[1] if place else ""))


def decode_value(decoder: msgspec.msgpack.Decoder[T], data: Raw | bytes | memoryview) -> T:
    """Decode params, a result or a bin of events with the reader's own typed decoder.

    Raises ProtocolError naming the field and what was expected there. A decoder of a concrete type never yields msgpack
    extension types; list[Raw] costs 70 bytes per element, so check `array_length` first.
    """
    try:
        return decoder.decode(data)
    except (ValueError, RecursionError) as error:
        raise ProtocolError(str(error)) from error


def array_length(data: Raw | bytes | memoryview) -> int:
    """Return the number of elements that the msgpack array at the start of data claims, without reading them.

    Raises ProtocolError if there is no array.
    """
    view = memoryview(data)
    first = view[0] if view else 0
    if 0x90 <= first <= 0x9F:
        return first & 0x0F
    if first == 0xDC and len(view) >= 3:
        return int.from_bytes(view[1:3], "big")
    if first == 0xDD and len(view) >= 5:
        return int.from_bytes(view[1:5], "big")
    raise ProtocolError(f"expected a msgpack array, found {f'byte 0x{first:02x}' if view else 'nothing'}")
