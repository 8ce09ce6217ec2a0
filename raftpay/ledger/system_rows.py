"""Notes: rows that move no money. They give every change a place among the transfers, and so in one total order.

A note has the flags NOTE, the amount 0, and the account that it concerns as both debit and credit. It is in no
account's history and matches no query for transfers. Its code is its kind, its reference has its details as JSON.

1. The note of a transaction follows its legs and has its id, timestamp and metadata. Its link is the row of the first
   leg. Its account is that leg's debit account.
2. Any other note has no id, and is dated like the row before it: with a later date, the older transfers of another
   ledger could not be imported after a freeze. Its real time is in the details.

How a hold keeps its id although a row never changes and ends only once. Since command version 5.

1. An ADJUST, and a post with KEEP_REST that leaves something, end the hold's row as a void or a post does. The next row
   is its *successor*: a hold of the rest, with the same maker, code, reference and metadata. So a reader that knows
   only holds, posts and voids still gets every balance right.
2. The successors of the hold `ID` are `ID 1`, `ID 2`, and so on. No request can take or name an id with a space.
3. A request names `ID`, and acts on the newest of these rows. That has all that the rules need of the earlier ones.
"""

from collections.abc import Iterable
from enum import IntEnum
from typing import Final

import msgspec
from msgspec import Struct

from raftpay.ledger.row import ADJUST, CONTINUING, KEEP_REST, PENDING, POST, LedgerRow
from raftpay.ledger.types import Condition, Transfer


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


SUCCESSOR: Final = PENDING | KEEP_REST


def is_successor(flags: int) -> bool:
    return flags & SUCCESSOR == SUCCESSOR


def has_successor(flags: int, amount: int, reserved: int) -> bool:
    """Whether the row after this one is a successor. reserved: its target_amount."""
    return bool(flags & ADJUST or (flags & KEEP_REST and flags & POST and amount < reserved))


def successors_max(events: Iterable[Transfer]) -> int:
    """How many they may enter. Each counts as one more event towards the limit of a request."""
    return len([event for event in events if event.flags & CONTINUING])


def hold_id(row_id: str) -> str:
    """The id by which requests name the hold that has this row."""
    return row_id.partition(" ")[0]


def successor_id(hold: str, number: int) -> str:
    return f"{hold} {number}"


def next_successor_id(row_id: str) -> str:
    """That of the successor of this row."""
    hold, _, number = row_id.partition(" ")
    return successor_id(hold, int(number or 0) + 1)


def captured_before(hold: LedgerRow) -> int:
    """How much had been posted of the hold when this row of it was entered."""
    return hold.hold_total - hold.amount if hold.flags & KEEP_REST else 0
