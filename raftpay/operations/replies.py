"""The replies about totals, members and access."""

from datetime import datetime, timedelta, timezone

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
