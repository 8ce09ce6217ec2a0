"""Thrift's compact protocol, as far as the metadata of a Parquet file needs it. Only writes."""

from collections.abc import Sequence
from typing import Final

# A value's type in the protocol, and its bytes.
Value = tuple[int, bytes]
# As a field of a struct, a boolean is only its type.
FALSE: Final[Value] = (2, b"")


def varint(number: int) -> bytes:
    """The number in groups of seven bits, the lowest first."""
    found = bytearray()
    while number >= 0x80:
        found.append(number & 0x7F | 0x80)
        number >>= 7
    found.append(number)
    return bytes(found)


def zigzag(number: int) -> bytes:
    """A number of either sign; small ones are short."""
    return varint(number << 1 if number >= 0 else (-number << 1) - 1)


def int8(number: int) -> Value:
    return 3, number.to_bytes(1, signed=True)


def int32(number: int) -> Value:
    return 5, zigzag(number)


def int64(number: int) -> Value:
    return 6, zigzag(number)


def binary(data: bytes) -> Value:
    return 8, varint(len(data)) + data


def array(items: Sequence[Value]) -> Value:
    """At least one item; all of one type."""
    kind, count = items[0][0], len(items)
    head = bytes([count << 4 | kind]) if count < 15 else bytes([0xF0 | kind]) + varint(count)
    return 9, head + b"".join([data for _, data in items])


def struct(fields: dict[int, Value]) -> Value:
    """fields: by their numbers, which ascend in steps of at most 15."""
    parts, last = list[bytes](), 0
    for number, (kind, data) in fields.items():
        parts += (bytes([(number - last) << 4 | kind]), data)
        last = number
    return 12, b"".join(parts) + b"\0"
