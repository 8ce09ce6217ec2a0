"""Defines the events that a relay sends: ledger changes, their short form, `ledger.rewound` and `relay.test`."""

import secrets
import time
from collections.abc import Collection
from typing import Final, Self

import msgspec
from msgspec import Struct

from raftpay.ledger import Change
from raftpay.ledger.change_feed import lineage_of, try_position
from raftpay.ledger.records import Loss
from raftpay.times import timestamp_of

# Every event's short form fits into this size, and so does the full event of a plain transfer.
SHORT_BYTES_MAX: Final = 1024
_KEPT_IN_SHORT: Final = ("sequence", "cursor", "kind", "time", "by", "is_linked", "is_internal")


class RelayEvent(Struct, gc=False):
    """Holds one event on its way to an endpoint."""

    # The event's position in the change feed, which also serves as its id.
    cursor: str
    kind: str = ""
    time: int = 0
    # The event encoded as JSON.
    body: bytes = b""
    accounts: Collection[str] = ()
    # True if the receiver has confirmed the event, or if the event is not to be sent.
    is_done: bool = False

    @classmethod
    def of(cls, change: Change, body: bytes) -> Self:
        """Wrap a ledger change. Changes that affect no account are ordered together, under the account id ""."""
        return cls(change.cursor, change.kind, change.time, body, tuple(change.balances) or (change.account_id,))

    @classmethod
    def rewound(cls, loss: Loss) -> Self:
        """Create the `ledger.rewound` event for a loss.

        Its cursor is the last surviving position in the new lineage, which no other event has.
        """
        cursor = f"{loss.lineage}-{loss.rewind_to.partition('-')[2]}"
        return cls._own(cursor, "ledger.rewound", loss.time, sequence=loss.sequence, rewind_to=loss.rewind_to)

    @classmethod
    def test(cls) -> Self:
        return cls._own(f"test-{secrets.token_hex(8)}", "relay.test", time.time_ns(), sequence=0)

    @classmethod
    def _own(cls, cursor: str, kind: str, time_ns: int, **more: object) -> Self:
        fields = {"cursor": cursor, "kind": kind, "time": timestamp_of(time_ns), "by": "", **more}
        return cls(cursor, kind, time_ns, msgspec.json.encode(fields))

    def within(self, size_bytes_max: int) -> bytes:
        """Return the event's body, or a short form with a link to the full event if the body exceeds the limit.

        The short form keeps the kind, so that no receiver skips it as unknown.
        """
        if len(self.body) <= max(size_bytes_max, SHORT_BYTES_MAX):
            return self.body
        whole, after = msgspec.json.decode(self.body), cursor_before(self.cursor, self.kind)
        short = {key: whole[key] for key in _KEPT_IN_SHORT if key in whole}
        return msgspec.json.encode(
            short | {"is_truncated": True, "after": after, "fetch": f"/v1/changes?after={after}&limit=1&rewinds=true"}
        )


def cursor_before(cursor: str, kind: str) -> str:
    """Return the cursor just before an event. Each event advances the cursor by either one account or one row."""
    at = try_position(cursor)
    assert at is not None
    is_account = kind == "account.opened"
    return f"{lineage_of(cursor)}-{at.row - (not is_account)}-{at.account - is_account}"
