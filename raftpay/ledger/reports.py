"""The queries and answers of sums and of statements by value date. query/report_queries.py and query/report_queries.py answer."""

from datetime import date
from typing import Annotated, Final

from msgspec import Meta, Struct

from raftpay.ledger.types import ID_LENGTH_MAX, TIME_MAX, Unsigned

# The work for one part of a sum, in accounts and rows.
PART_WORK_MAX: Final = 1 << 18
# Transfers in the answer about one payment.
RELATED_MAX: Final = 256

Name = Annotated[str, Meta(max_length=ID_LENGTH_MAX)]
_Mark = Annotated[str, Meta(max_length=256)]


class BalancesQuery(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Asks for the sums over the accounts whose id starts with prefix, all at one instant.

    depth: a line for each group of the first so many parts of the ids, which are split at colons. 0 gives one total.
    at: a past time, in nanoseconds since the epoch, inclusive.
    value_date: instead of `at`, the end of this day, with what was booked later but has a value date up to it.
    account_id: instead of a prefix, only this account.
    position: of an earlier answer. Nothing counts that has entered the ledger since.
    limit: groups per page; None for all.
    """

    prefix: Name = ""
    depth: Annotated[int, Meta(ge=0, le=ID_LENGTH_MAX)] = 0
    at: Unsigned = TIME_MAX
    value_date: date | None = None
    account_id: Name = ""
    position: _Mark = ""
    limit: Annotated[int, Meta(ge=1)] | None = None
    cursor: _Mark = ""


class GroupTotals(Struct, frozen=True, gc=False):
    """The sums over the accounts of one group and currency. They have no upper bound.

    group: what their ids begin with, such as "customers:"; or the whole id of an account that has no further parts.
    """

    group: str
    currency: str
    accounts: int
    debits_pending: int
    debits_posted: int
    credits_pending: int
    credits_posted: int

    @property
    def balance(self) -> int:
        """Posted credits less posted debits."""
        return self.credits_posted - self.debits_posted


class BalanceSheet(Struct, frozen=True):
    """items: by group, then by currency; none if no account matches. cursor: of the next page; empty at the end.

    position: names the state of the ledger that was read. time: the ledger's in that state, nanoseconds.
    """

    items: list[GroupTotals]
    cursor: str
    position: str
    time: int


class ValueQuery(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Asks for the transfers that moved money on one account, by value date and then in order of booking.

    date_from, date_to: value dates, inclusive. position: as in BalancesQuery; by default that of the first page.
    """

    account_id: str
    date_from: date | None = None
    date_to: date | None = None
    position: _Mark = ""
    limit: int = 100
    cursor: _Mark = ""


class PeriodLock(Struct, frozen=True):
    """closed_through: the last closed day, if any. offset_minutes: how far the ledger's days are ahead of UTC."""

    closed_through: date | None
    offset_minutes: int


class SumProgress(Struct, array_like=True):
    """How far a sum has come. It still lacks the balances before `row` of the accounts from `account` on.

    time: up to which bookings count.
    looks_up: those are looked up one by one. late: the value day and row from which back-dated rows are yet to count.
    """

    time: Unsigned
    account: Unsigned
    row: Unsigned
    looks_up: bool = False
    late: tuple[Unsigned, Unsigned] | None = None


class SumPart(Struct, frozen=True):
    """Add up the lines of all parts; those of one part alone mean nothing, and may be negative.

    lines: as the fields of GroupTotals. progress: send it with `position` for the next part; null after the last.
    """

    lines: list[tuple[str, str, int, int, int, int, int]]
    progress: SumProgress | None
    position: str
    time: int
