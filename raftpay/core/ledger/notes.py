"""The rows that record an event that moves no money.

A *note* records a change to an account, or a completed transaction, so that this event has a place in the order of
rows. A note moves no money: it has the flag NOTE, the amount 0, and one account as both debit and credit. It is in no
account's history and matches no query for transfers. Its code is its kind, and its reference has its details as JSON.

1. The note of a transaction follows the legs and has the transaction's id, timestamp and metadata. Its link is the row
   of the first leg, and its account is that leg's debit account.
2. Any other note takes the timestamp of the previous row, and keeps its real time in the details. An imported transfer
   must be later than every row, so a note with the current time would block importing older ones.
3. Of those other notes, only that of a ChangeFreeze has an id (`freeze_note_id`). Its link is its own row.
"""

from enum import IntEnum
from typing import Final

import msgspec
from msgspec import Struct

from raftpay.core.ledger.row import LedgerRow
from raftpay.core.ledger.row_cells import Row
from raftpay.model.types import ChangeFreeze, Condition, FreezeOnly


class NoteKind(IntEnum):
    """Says which change a note row records. The first three kinds have the same numbers as their OperatorAction.

    A METADATA note holds the account's complete new metadata.
    """

    FREEZE = 1
    UNFREEZE = 2
    OVERDRAFT_LIMIT = 3
    METADATA = 4
    TRANSACTION = 5


class NoteDetails(Struct, frozen=True, omit_defaults=True):
    """The details of a note row, which are stored as JSON in the row's reference."""

    # The time at which the account was changed, in nanoseconds since the epoch.
    time: int = 0
    # The account's new limit, in an OVERDRAFT_LIMIT note.
    overdraft_limit: int = 0
    # The note of a transaction stores its balance conditions, and the id of the transaction that it reverses, if any.
    conditions: tuple[Condition, ...] = ()
    reverses: str = ""
    # The account's frozen direction and reason after the change, in a FREEZE note.
    freeze_only: FreezeOnly = ""
    freeze_reason: str = ""
    # The freeze or unfreeze as it was sent, if it had an id.
    request: ChangeFreeze | None = None


_NO_DETAILS: Final = NoteDetails()
_decode: Final = msgspec.json.Decoder(NoteDetails).decode


def freeze_note_id(account_id: str, freeze_id: str) -> str:
    """Return the id of the note of a freeze or an unfreeze. No other row has an id with two spaces."""
    return f"freeze {account_id} {freeze_id}"


def note_details(note: LedgerRow | Row) -> NoteDetails:
    return _decode(note.reference) if note.reference else _NO_DETAILS


def encode_note_details(details: NoteDetails) -> str:
    """Encode a note's details for the row's reference. Digests depend on this encoding, so it must never change."""
    return "" if details == _NO_DETAILS else msgspec.json.encode(details).decode()
