"""The file `indicators` in a data directory: the latest samples, so that they survive a restart.

It is a ring of slots, each with its own crc. Nothing depends on it: a damaged slot is skipped, a failed write is
dropped, and the file may be deleted at any time. Its writes also probe an idle disk, whose speed would be unknown.
"""

import os
import struct
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from raftpay.indicators import SAMPLES_MAX, Sample
from raftpay.storage.owners import open_or_create

FILE_NAME: Final = "indicators"
SLOT_BYTES: Final = 1024
# The crc of the rest, a running number, the length of the sample.
_HEADER: Final = struct.Struct("<IQH")
_decoder: Final = msgspec.msgpack.Decoder(Sample)


class SampleFile:
    """found: the samples that the file had when it was opened, the oldest first. One thread at a time may use it."""

    def __init__(self, folder: Path) -> None:
        self._descriptor: int | None = None
        data = b""
        with suppress(OSError):
            self._descriptor = open_or_create(folder / FILE_NAME, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK)
            data = os.pread(self._descriptor, SAMPLES_MAX * SLOT_BYTES, 0)
        slots = dict(filter(None, (_try_decode(data[at : at + SLOT_BYTES]) for at in range(0, len(data), SLOT_BYTES))))
        self._next = max(slots, default=-1) + 1
        self.found = [slots[number] for number in sorted(slots)]

    def try_write(self, sample: Sample) -> bool:
        """Overwrite the oldest slot."""
        body = msgspec.msgpack.encode(sample)
        if _HEADER.size + len(body) > SLOT_BYTES:
            body = msgspec.msgpack.encode(msgspec.structs.replace(sample, declined={}, peers={}))
        rest = _HEADER.pack(0, self._next, len(body))[4:] + body
        slot = (zlib.crc32(rest).to_bytes(4, "little") + rest).ljust(SLOT_BYTES, b"\0")
        if self._descriptor is not None:
            with suppress(OSError):
                os.pwrite(self._descriptor, slot, self._next % SAMPLES_MAX * SLOT_BYTES)
                self._next += 1
                return True
        return False

    def sync(self) -> None:
        assert self._descriptor is not None
        with suppress(OSError):
            getattr(os, "fdatasync", os.fsync)(self._descriptor)

    def close(self) -> None:
        if self._descriptor is not None:
            with suppress(OSError):
                os.close(self._descriptor)


def _try_decode(slot: bytes) -> tuple[int, Sample] | None:
    with suppress(struct.error, ValueError):
        crc, number, size = _HEADER.unpack_from(slot)
        if crc == zlib.crc32(slot[4 : _HEADER.size + size]):
            return number, _decoder.decode(slot[_HEADER.size : _HEADER.size + size])
    return None
