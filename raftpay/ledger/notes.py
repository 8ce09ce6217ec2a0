"""Notes: rows that move no money. They give every change a place among the transfers, and so in one total order.

A note has the flags NOTE, the amount 0, and the account that it concerns as both debit and credit. It is in no
account's history and matches no query for transfers. Its code is its kind, its reference has its details as JSON.

1. The note of a transaction follows its legs and has its id, timestamp and metadata. Its link is the row of the first
   leg. Its account is that leg's debit account.
2. Any other note has no id, and is dated like the row before it: with a later date, the older transfers of another
   ledger could not be imported after a freeze. Its real time is in the details.
"""

from enum import IntEnum
from typing import Final

import msgspec
from msgspec import Struct

from raftpay.ledger.row import LedgerRow
from raftpay.ledger.types import Condition


class NoteKind(IntEnum):
    """The first three have the numbers of their OperatorAction. A note of METADATA has the account's whole new map."""

    FREEZE = 1
    UNFREEZE = 2
    OVERDRAFT_LIMIT = 3
    METADATA = 4
    TRANSACTION = 5


class NoteDetails(Struct, frozen=True, omit_defaults=True):
    """time: of a change to an account, nanoseconds. overdraft_limit: the new one.

    conditions, reverses: those of a transaction.
    """

    time: int = 0
    overdraft_limit: int = 0
    conditions: tuple[Condition, ...] = ()
    reverses: str = ""


_NO_DETAILS: Final = NoteDetails()
_decode: Final = msgspec.json.Decoder(NoteDetails).decode


def note_details(note: LedgerRow) -> NoteDetails:
    return _decode(note.reference) if note.reference else _NO_DETAILS


def encode_note_details(found: NoteDetails) -> str:
    """The inverse of `note_details`. Digests depend on it, so it must never change."""
    return "" if found == _NO_DETAILS else msgspec.json.encode(found).decode()
