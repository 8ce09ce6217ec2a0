"""How a hold keeps its id although a row never changes and ends only once. Since command version 5.

1. An ADJUST, and a post with KEEP_REST that leaves something, end the hold's row as a void or a post does. The next row
   is its *successor*: a hold of the rest, with the same maker, code, reference and metadata. So a reader that knows
   only holds, posts and voids still gets every balance right.
2. The successors of the hold `ID` are `ID 1`, `ID 2`, and so on. No request can take or name an id with a space.
3. A request names `ID`, and acts on the newest of these rows. That has all that the rules need of the earlier ones.
"""

from collections.abc import Iterable
from typing import Final

from raftpay.ledger.row import LedgerRow
from raftpay.ledger.transfers import ADJUST, CONTINUING, KEEP_REST, PENDING, POST
from raftpay.ledger.types import Transfer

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
