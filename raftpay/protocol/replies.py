"""The replies about totals, members and access.

An echo is what a lookup would say right after a write. It follows the write's reply, and spares a gateway a trip.

A client asks for it by adding SUFFIX to the method. The node may always leave it out.
"""

from datetime import datetime, timedelta, timezone
from typing import Final, Generic, TypeVar

from msgspec import Struct

from raftpay.ledger import CurrencyTotals


class TrialBalance(Struct, frozen=True):
    """index: the log index of the answer. totals: one line per currency."""

    index: int
    totals: list[CurrencyTotals]


class StateDigest(Struct, frozen=True):
    """index: the log index of the answer. digest: hex; nodes with the same index have the same digest."""

    index: int
    digest: str


class MemberInfo(Struct, frozen=True):
    """A member of the cluster. peer, client: its addresses. connected, match_index: as seen by the node that was asked.

    is_voter: whether it counts for majorities; if not, it is a spare (is_spare) or a learner. zone: "" for none.
    replaces: the member whose place it is about to take. replaced_by: the spare that took its vote when it was gone.
    command_version: the newest that it could apply when it was last seen; 0 if unknown.
    sickness: in what it did clearly worse than the others in the last second, or "".
    """

    name: str
    peer: str
    client: str
    is_voter: bool
    connected: bool
    match_index: int | None
    zone: str = ""
    is_spare: bool = False
    replaces: str = ""
    replaced_by: str = ""
    command_version: int = 0
    sickness: str = ""


class MemberList(Struct, frozen=True):
    """index: of the log entry with these members."""

    index: int
    leader: str | None
    members: list[MemberInfo]


class MembersChanged(Struct, frozen=True):
    """index: of the log entry with the new members."""

    index: int


class Founded(Struct, frozen=True):
    """is_new: False if the cluster had been founded before. members: its current members."""

    is_new: bool
    members: list[str]


class AccessInfo(Struct, frozen=True):
    """What a name in the access list may do. role: "" if it was revoked. accounts, without, extra: as granted."""

    name: str
    role: str
    accounts: str
    without: tuple[str, ...] = ()
    extra: tuple[str, ...] = ()


class LedgerClock(Struct, frozen=True):
    """A reading of the ledger's clock.

    time: nanoseconds since the epoch. offset_minutes: how far the ledger's days are ahead of UTC.
    """

    time: int
    offset_minutes: int

    @property
    def zone(self) -> timezone:
        """The zone in which the ledger's days begin at midnight."""
        return timezone(timedelta(minutes=self.offset_minutes))

    @property
    def now(self) -> datetime:
        """The time of this reading in the ledger's zone. Its `date()` is the ledger's present day."""
        return datetime.fromtimestamp(0, self.zone) + timedelta(microseconds=self.time // 1000)


RECORDS_SUFFIX: Final = "+echo"
RECORD_RETURNING_METHODS: Final = (
    "create_accounts",
    "create_transfers",
    "create_transactions",
    "update_account",
    "operate",
    "close_period",
)

Record = TypeVar("Record")


class ReturnedRecords(Struct, Generic[Record], array_like=True, frozen=True, gc=False):
    """by: the caller's name in the rows. units: the recorded decimals of the items' currencies.

    items: for each event that is in effect, its record. For a new transfer or transaction without flags, only the
        currency of each leg: the rest is in the request and the reply. For a transfer whose id was spent, the number
        of the first refusal. Otherwise None. close_period has one item, the lock.
    """

    by: str
    units: dict[str, int]
    items: list[Record | list[str] | int | None]
