"""Returns freed memory to the system when keeping it would add to a node's peak.

A node keeps freed blocks for the next segment (server/process.py). They are too small for the texts of a segment with
much metadata, and each catch-up leaves more of them. So they are returned before and after such a segment.
"""

import ctypes
from typing import Final

from raftpay.history.columns import SegmentColumns, utf8_view_of

# A segment with more text than this is large. Encoding it takes three times its texts in memory.
TEXTS_BYTES_MAX: Final = 16 << 20
# Only glibc has this.
_malloc_trim: Final = getattr(ctypes.CDLL(None), "malloc_trim", None)


def is_large(segment: SegmentColumns) -> bool:
    return sum(len(utf8_view_of(column)) for column in segment.transfers.texts.values()) > TEXTS_BYTES_MAX


def give_back_memory() -> None:
    if _malloc_trim is not None:
        _malloc_trim(0)


def make_room_for(segment: SegmentColumns) -> None:
    if is_large(segment):
        give_back_memory()
