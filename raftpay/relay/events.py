"""What a relay sends: the ledger's events, their short form, and the relay's own two kinds."""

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

# Every short form fits, and so does a plain transfer.
SHORT_BYTES_MAX: Final = 1024
_KEPT_IN_SHORT: Final = ("sequence", "cursor", "kind", "time", "by", "is_linked", "is_internal")


class RelayEvent(Struct, gc=False):
    """cursor: also its id. body: JSON. is_done: it is confirmed, or is not to be sent."""

    cursor: str
    kind: str = ""
    time: int = 0
    body: bytes = b""
    accounts: Collection[str] = ()
    is_done: bool = False

    @classmethod
    def of(cls, change: Change, body: bytes) -> Self:
        """Events of no account count as those of the account ""."""
        return cls(change.cursor, change.kind, change.time, body, tuple(change.balances) or (change.account_id,))

    @classmethod
    def rewound(cls, loss: Loss) -> Self:
        """Its cursor names the last surviving place in the new lineage, as that of no other event does."""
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
        """Its body, or else the short form. That keeps the kind, so that no receiver skips it as unknown."""
        if len(self.body) <= max(size_bytes_max, SHORT_BYTES_MAX):
            return self.body
        whole, after = msgspec.json.decode(self.body), cursor_before(self.cursor, self.kind)
        short = {key: whole[key] for key in _KEPT_IN_SHORT if key in whole}
        return msgspec.json.encode(
            short | {"is_truncated": True, "after": after, "fetch": f"/v1/changes?after={after}&limit=1&rewinds=true"}
        )


def cursor_before(cursor: str, kind: str) -> str:
    """Where to read from to get this event first. An event is one account, or one row."""
    at = try_position(cursor)
    assert at is not None
    is_account = kind == "account.opened"
    return f"{lineage_of(cursor)}-{at.row - (not is_account)}-{at.account - is_account}"
