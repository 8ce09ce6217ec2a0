"""Decides whether a journal has a torn tail or is corrupt. It does no I/O.

A *torn tail* is the end of a write that a power failure has interrupted. It has no acknowledged entry, so it is erased.
Anything else is corruption: the entry may have been acknowledged, so it must come back from a peer.

A start (journal_recovery.py) and a repair (journal_salvage.py) each find the first entry that is not intact, and say
what is in its place. They also know how far the journal was synced: the superblock says so, and each record's header
says how far it was when that record was written. `is_torn_tail` then looks the case up.

For example, entry 8 has a wrong crc and ends in zeros. If the journal is known to be synced only up to entry 7, entry 8
is a torn tail. If it is known to be synced up to entry 8 or further, the journal is corrupt.
"""

from enum import Enum, auto
from typing import Final

from raftpay.core.storage.journal_format import has_lost_sector


class Damage(Enum):
    """What is found in the place of an entry that is not intact."""

    # The journal ends before it.
    NOTHING = auto()
    # A record or its header, of which some sector ends in zeros.
    PARTLY_WRITTEN_RECORD = auto()
    # A record or its header, whose crc is wrong although all its sectors were written.
    ALTERED_RECORD = auto()
    # Another entry is there, or this or an earlier one turns up further on, as after a misdirected write.
    MISPLACED_RECORD = auto()
    # Its file ends before it, and the next file begins with a later entry.
    FILE_ENDS_EARLY = auto()
    # The header of its file was never written.
    UNWRITTEN_FILE = auto()
    # Its file is missing, and no later one was written.
    LAST_FILE_MISSING = auto()
    # Its file is missing, although a later one was written.
    EARLIER_FILE_MISSING = auto()
    # Its file has another number, or does not continue the file before.
    WRONG_FILE = auto()
    # So much is damaged that its place cannot be found.
    PLACE_UNKNOWN = auto()


class _Verdict(Enum):
    TORN = auto()
    CORRUPT = auto()


_TORN: Final = _Verdict.TORN
_CORRUPT: Final = _Verdict.CORRUPT
# fmt: off
_CASES: Final = {
    # what is found                not synced  synced
    Damage.NOTHING:               (_TORN,      _CORRUPT),
    Damage.PARTLY_WRITTEN_RECORD: (_TORN,      _CORRUPT),
    Damage.ALTERED_RECORD:        (_CORRUPT,   _CORRUPT),
    Damage.MISPLACED_RECORD:      (_CORRUPT,   _CORRUPT),
    Damage.FILE_ENDS_EARLY:       (_TORN,      _CORRUPT),
    Damage.UNWRITTEN_FILE:        (_TORN,      _CORRUPT),
    Damage.LAST_FILE_MISSING:     (_TORN,      _CORRUPT),
    Damage.EARLIER_FILE_MISSING:  (_CORRUPT,   _CORRUPT),
    Damage.WRONG_FILE:            (_CORRUPT,   _CORRUPT),
    Damage.PLACE_UNKNOWN:         (_CORRUPT,   _CORRUPT),
}
# fmt: on


def is_torn_tail(damage: Damage, *, index: int, synced_index: int) -> bool:
    """Return whether the entry `index`, and all after it, may be dropped. If not, the journal is corrupt."""
    if_not_synced, if_synced = _CASES[damage]
    return (if_synced if index <= synced_index else if_not_synced) is _TORN


def damage_of_record(data: bytes, start: int, stop: int) -> Damage:
    """Classify the bytes of a record, or of its header, whose crc is wrong."""
    return Damage.PARTLY_WRITTEN_RECORD if has_lost_sector(data, start, stop) else Damage.ALTERED_RECORD


def is_partly_written(stored: bytes, records: bytes) -> bool:
    """Return whether an interrupted write of known `records` over zeros can have left the `stored` bytes."""
    return len(stored) == len(records) and all(byte in (0, right) for byte, right in zip(stored, records, strict=True))
