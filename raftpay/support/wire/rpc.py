"""Encodes and decodes the MessagePack-RPC messages between clients and nodes. It has no sockets, and knows no methods.

It handles only the envelope: `[0, id, method, params]` for a request, and `[1, id, error, result]` for a response.
Params and result stay encoded until their reader calls `decode_value` with its own type. So a batch of items, sent as
one msgpack bin, passes through without becoming objects.

1. Whatever bytes arrive, the decoder returns messages or raises ProtocolError. Its memory use stays proportional to
   `message_bytes_max`.
2. After a ProtocolError from `feed`, the message boundaries are lost, so the connection is closed.
3. A ProtocolError from `decode_value` concerns one message. It is answered, and the connection stays open.
4. A notification (`[2, method, params]`) is a ProtocolError on purpose. It can get no reply, so a payment sent that way
   to a follower, or refused by the ledger, would be lost silently.
"""

import re
from collections.abc import Generator, Sequence
from typing import Annotated, Any, Final

import msgpack  # type: ignore[import-untyped]  # ships no types; skip, feed, tell and OutOfData are used
import msgspec
from msgspec import Meta, Raw, Struct

from raftpay.errors import ProtocolError

# Maps the first byte of a msgpack integer or bin to the size in bytes of the value or length field that follows.
_NUMBER_BYTES: Final = {0xCC: 1, 0xCD: 2, 0xCE: 4}
_LENGTH_BYTES: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4}


def batch_length(data: bytes) -> int | None:
    """Return the total length of a request from its first bytes, if its only parameter is a msgpack bin.

    raftpay's client sends batches in this form, so the node need not scan megabytes to find their end. Returns None if
    the request has another form, or if too few bytes have arrived.

    Such a request has this layout:

        0x94 0x00   an array of four, and the 0 that marks a request
        id          one byte below 0x80, or a first byte from _NUMBER_BYTES and then the number
        method      0xA0 plus the length of the name, and then the name
        0x91        the params, an array of one
        bin         a first byte from _LENGTH_BYTES, the length of the batch, and then the batch
    """
    if data[:2] != b"\x94\x00" or len(data) < 3:
        return None
    # If the id has another form, this offset lies beyond the data, and `head` is empty.
    method_at = 3 if data[2] < 0x80 else 3 + _NUMBER_BYTES.get(data[2], len(data))
    # The method, the array's header and the bin's header fit into 40 bytes. The later offsets are within `head`.
    head = data[method_at : method_at + 40]
    if not head or head[0] & 0xE0 != 0xA0:  # The method must be a msgpack string of up to 31 bytes.
        return None
    params_at = 1 + (head[0] & 0x1F)
    # This is 0 if the params are not a single bin, or have not arrived yet.
    length_size = (
        _LENGTH_BYTES.get(head[params_at + 1], 0)
        if head[params_at : params_at + 1] == b"\x91" and len(head) > params_at + 1
        else 0
    )
    batch_at = params_at + 2 + length_size
    if not length_size or len(head) < batch_at:
        return None
    return method_at + batch_at + int.from_bytes(head[params_at + 2 : batch_at], "big")


class PartialBatch:
    """Collects the pieces of a large request whose total `length` is known, and joins them only once."""

    def __init__(self, data: bytes, length: int) -> None:
        self._parts = [data]
        self.received = len(data)
        self._length = length

    def feed(self, data: bytes) -> tuple[bytes, bytes] | None:
        """Add received bytes. Return (the request, any bytes after it) once the request is complete, or else None."""
        lacking = self._length - self.received
        self._parts.append(data[:lacking])
        self.received += len(self._parts[-1])
        return None if self.received < self._length else (b"".join(self._parts), data[lacking:])


MESSAGE_BYTES_MAX: Final = 8 * 1024 * 1024
METHOD_LENGTH_MAX: Final = 64
# Nodes and clients extend their timeouts for a large write by the time that it takes at this rate. Giving up sooner and
# sending the write again would be no faster.
SLOW_LINK_BYTES_S: Final = 64 * 1024
MESSAGE_ID_MAX: Final = 2**32 - 1
# A msgpack.Unpacker never shrinks its buffer. If the buffer has grown past this size, the idle Unpacker is replaced.
BORDER_BUFFER_BYTES: Final = 256 * 1024

# A message is a msgpack array of four elements, which nearly all encoders begin with this byte.
_MESSAGE_START: Final = 0x94
_NOTIFICATION_START: Final = 0x93
# A message may also begin with one of msgpack's longer array headers. This maps their first bytes to their sizes.
_LONG_HEADER_BYTES: Final = {0xDC: 3, 0xDD: 5}
# A node that requires certificates sends a TLS alert, which begins with this byte, to a client without TLS.
_TLS_ALERT: Final = 0x15
# The message of an "invalid" error may begin with the path of the field at fault, and a colon.
_FIELD_PREFIX: Final = re.compile(r"([a-z_][\w.\[\]]*): ")
# Matches the messages with which a node refuses a field or a value that its release does not know.
_UNKNOWN_FIELD: Final = re.compile(
    r"^\S+: (object contains unknown field|expected array of at most length|invalid enum value)"
)
# The `RpcError.reason` for each error code, if the error names neither a reason nor a field.
_DEFAULT_REASONS: Final = {
    "invalid": "state",
    "too_large": "limit",
    "forbidden": "role",
    "restored": "restored",
    "method_not_found": "unsupported",
}

# A request's parameters are sent as a msgpack array. They may be given as a sequence, a Struct, or encoded bytes.
Params = Sequence[object] | Struct | Raw
MessageId = Annotated[int, Meta(ge=0, le=MESSAGE_ID_MAX)]


class RpcRequest(Struct, array_like=True, tag=0, frozen=True):
    """A decoded request. The response repeats the client's `message_id`, and `params` is still encoded."""

    message_id: MessageId
    method: Annotated[str, Meta(max_length=METHOD_LENGTH_MAX)]
    params: Raw


# The reason of a refusal that concerns only this request: it needs history that the node is still fetching.
LACKS_HISTORY: Final = "history"
# The reason of a refusal that concerns only this query: the node has too little free memory for it.
LACKS_MEMORY: Final = "memory"
# The reason of a refusal because the answer would come after the time that the request names.
LACKS_TIME: Final = "deadline"
# The reason of a refusal that lasts from a loss until an operator admits writes.
LACKS_ADMISSION: Final = "admission"


class RpcError(Struct, frozen=True):
    """Tells a client why its request has no result."""

    # One of the protocol's error codes, such as "not_leader", "unknown" or "invalid".
    code: str
    # A sentence for people to read.
    message: str = ""
    # With "not_leader", the leader's client address ("host:port") if it is known.
    leader: str | None = None
    # If the request can never succeed, `reason` is a fixed word that says why, and `field` names the invalid argument.
    # If the request can succeed later, `reason` is "" or one of the LACKS_ words.
    reason: str = ""
    field: str = ""
    # If a change feed cursor was lost in a restore, this is the cursor and sequence number of the last surviving event.
    rewind: tuple[str, int] | msgspec.UnsetType = msgspec.UNSET

    @property
    def is_unsupported(self) -> bool:
        """Whether the node's release is too old for the method or for one of its fields.

        Released nodes report an unknown field only in their message, so this is the one place that looks for it there.
        """
        if self.code == "invalid":
            return _UNKNOWN_FIELD.search(self.message) is not None
        return self.code == "method_not_found"


class RpcResponse(Struct, array_like=True, tag=1, frozen=True):
    """A decoded response. On success `error` is None and `result` is still encoded; on failure `result` is nil."""

    message_id: MessageId
    error: RpcError | None
    result: Raw

    @property
    def refuses_token(self) -> bool:
        """Whether the caller's token is unknown, revoked or expired."""
        return self.error is not None and self.error.reason == "token"


RpcMessage = RpcRequest | RpcResponse

_ENCODER: Final = msgspec.msgpack.Encoder()
_MESSAGE_DECODER: Final[msgspec.msgpack.Decoder[RpcMessage]] = msgspec.msgpack.Decoder(RpcRequest | RpcResponse)


class RpcDecoder:
    """Splits the bytes of one connection into messages of at most `message_bytes_max` bytes."""

    def __init__(self, message_bytes_max: int = MESSAGE_BYTES_MAX) -> None:
        self.message_bytes_max = message_bytes_max
        # This unpacker only finds where messages end. Its skip() builds no objects and resumes where it stopped, so
        # each byte is scanned once. Its size limit is off, because this class enforces its own.
        self._end_finder = msgpack.Unpacker(read_size=4096, max_buffer_size=0)
        # The bytes that were received and not yet returned. They start at the first byte of a message.
        self._buffer = bytearray()
        # The position of the buffer's first byte in the stream that was fed to the unpacker.
        self._buffer_start = 0
        # The most bytes that the unpacker has buffered at once. An unpacker that grew large is replaced.
        self._buffer_size_peak = 0
        # A large request that is still arriving and whose length is known. Its bytes bypass `self._buffer`.
        self._batch: PartialBatch | None = None

    @property
    def part_bytes(self) -> int:
        """Return the memory that an incomplete message takes, including the unpacker's copy of it."""
        return 2 * len(self._buffer) + (0 if self._batch is None else self._batch.received)

    def feed(self, data: bytes) -> list[RpcMessage]:
        """Take bytes as they arrive, and return the messages that are now complete, in order.

        Raises ProtocolError for an invalid or too long message. The caller must then close the connection.
        """
        if self._batch is not None:
            whole_batch = self._batch.feed(data)
            if whole_batch is None:
                return []
            self._batch = None
            # `whole_batch` holds the request, and then any bytes that followed it.
            message = _decode_message(whole_batch[0])
            return [message, *self.feed(whole_batch[1])] if whole_batch[1] else [message]
        if not self._buffer:
            if (whole := self.try_decode_whole(data)) is not None:
                return [whole]
            # The data may be the start of a large batch.
            if (length := batch_length(data)) is not None and len(data) < length <= self.message_bytes_max:
                self._batch = PartialBatch(data, length)
                return []
        return self._split(data)

    def try_decode_whole(self, data: bytes) -> RpcMessage | None:
        """Return the message if `data` is exactly one, as it usually is. This is three times as fast as `_split`.

        Call this only between two messages. It changes nothing, so after None the same data can go to `feed`.
        """
        if not data or data[0] != _MESSAGE_START or len(data) > self.message_bytes_max:
            return None
        try:
            return _MESSAGE_DECODER.decode(data)
        except ValueError, RecursionError:
            return None

    def _split(self, data: bytes) -> list[RpcMessage]:
        """Add `data` to the buffer, and remove and decode the complete messages. This is the general, slower path."""
        self._buffer += data
        self._end_finder.feed(data)
        self._buffer_size_peak = max(self._buffer_size_peak, len(self._buffer))
        messages: list[RpcMessage] = []
        start = 0
        while start < len(self._buffer):
            if self._buffer[start] != _MESSAGE_START:
                self._check_start(bytes(self._buffer[start : start + 5]))
            end = self._find_end(start)
            if end is None:
                break
            messages.append(_decode_message(bytes(memoryview(self._buffer)[start:end])))
            start = end
        del self._buffer[:start]
        self._buffer_start += start
        if not self._buffer and self._buffer_size_peak > BORDER_BUFFER_BYTES:
            self._end_finder = msgpack.Unpacker(read_size=4096, max_buffer_size=0)
            self._buffer_start = self._buffer_size_peak = 0
        return messages

    def _find_end(self, start: int) -> int | None:
        """Return the position after the message that begins at `start`, or None while it is incomplete."""
        try:
            self._end_finder.skip()
        except msgpack.OutOfData:
            end = len(self._buffer)
            is_whole = False
        except (msgpack.UnpackException, ValueError, RecursionError) as error:
            raise ProtocolError(f"invalid msgpack: {type(error).__name__} {error}".rstrip()) from error
        else:
            end = self._end_finder.tell() - self._buffer_start
            is_whole = True
        if end - start > self.message_bytes_max:
            raise ProtocolError(
                f"a message is longer than {self.message_bytes_max} bytes: send fewer items or ids in one request"
            )
        return end if is_whole else None

    @staticmethod
    def _check_start(head: bytes) -> None:
        """Raise ProtocolError if these first bytes cannot begin a message, rather than wait for the rest."""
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
        raise ProtocolError(f"a message is neither a request nor a response: {error}") from error


def try_decode_response(data: bytes) -> RpcResponse | None:
    """Return the response if `data` is exactly one. Anything else is for an RpcDecoder to judge."""
    try:
        message = _MESSAGE_DECODER.decode(data)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None
    return message if type(message) is RpcResponse else None


def encode_request(message_id: int, method: str, params: Params) -> bytes:
    return _ENCODER.encode((0, message_id, method, params))


def encode_response(message_id: int, result: object) -> bytes:
    # If msgspec 0.23 cannot grow its buffer, `encode` crashes the process, whereas `encode_into` raises MemoryError.
    response = bytearray()
    _ENCODER.encode_into((1, message_id, None, result), response)
    return response.take_bytes()


def encode_in_slices(items: list[Any], count: int) -> Generator[None, None, Raw]:
    """Encode a list as a msgpack array, yielding after each `count` items. Empties the list to save memory."""
    # 0xDD begins a msgpack array whose element count follows in four bytes.
    data = bytearray(b"\xdd" + len(items).to_bytes(4))
    while items:
        data += b"".join(map(_ENCODER.encode, items[:count]))
        del items[:count]
        yield
    return Raw(data)


def encode_error(message_id: int, code: str, message: str, *, leader: str | None = None) -> bytes:
    """Encode an error response. `leader` ("host:port") is given only with the code "not_leader".

    `code` has the form "CODE", "CODE/REASON" or "CODE/cursor/CURSOR/SEQUENCE". A reason is needed only if it is not the
    default for that code. New kinds of error get a new reason and not a new code, because older clients treat an
    unknown code as an unknown outcome. For an invalid request, `message` begins with the name of the field at fault, if
    any.
    """
    code, _, reason = code.partition("/")
    reason, *rewind = reason.split("/")
    error = RpcError(code, message, leader, reason, rewind=(rewind[0], int(rewind[1])) if rewind else msgspec.UNSET)
    return _ENCODER.encode((1, message_id, with_reason_and_field(error), None))


def with_reason_and_field(error: RpcError) -> RpcError:
    """Return the error with any missing `reason` and `field` derived from its code and message."""
    field_match = _FIELD_PREFIX.match(error.message) if error.code == "invalid" else None
    reason = error.reason or ("field" if field_match else _DEFAULT_REASONS.get(error.code, ""))
    return msgspec.structs.replace(error, reason=reason, field=error.field or (field_match[1] if field_match else ""))


def decode_value[T](decoder: msgspec.msgpack.Decoder[T], data: Raw | bytes | memoryview) -> T:
    """Decode a request's params, a response's result, or a batch of items with the given typed decoder.

    Raises ProtocolError, which names the invalid field. A decoder of a concrete type never returns msgpack extension
    types. Before decoding to list[Raw], check `array_length`, because each element costs 70 bytes of memory.
    """
    try:
        return decoder.decode(data)
    except (ValueError, RecursionError) as error:
        raise ProtocolError(str(error)) from error


def array_length(data: Raw | bytes | memoryview) -> int:
    """Return the element count in the header of the msgpack array that `data` begins with.

    Raises ProtocolError if `data` does not begin with an array.
    """
    view = memoryview(data)
    first = view[0] if view else 0
    # A msgpack array has its count in the low four bits of its first byte, or in the next two or four bytes.
    if 0x90 <= first <= 0x9F:
        return first & 0x0F
    if first == 0xDC and len(view) >= 3:
        return int.from_bytes(view[1:3], "big")
    if first == 0xDD and len(view) >= 5:
        return int.from_bytes(view[1:5], "big")
    raise ProtocolError(f"expected a msgpack array, found {f'byte 0x{first:02x}' if view else 'nothing'}")
