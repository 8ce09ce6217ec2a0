"""Finds the length of a request whose only parameter is a bin, as our client sends batches: its first bytes tell it.

So megabytes are collected as they arrive and joined once, without scanning them. rpc.py uses this, and finds the
boundaries of all other messages itself.
"""

from typing import Final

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
