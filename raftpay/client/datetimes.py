"""Converts between datetimes and the ledger's times, which are nanoseconds since the epoch."""

from datetime import UTC, datetime, timedelta
from typing import Final, TypeVar

from msgspec.structs import replace

from raftpay.client.arguments import invalid
from raftpay.client.log import warn
from raftpay.ledger import TIME_MAX, AccountQuery, BalancesQuery, TransferQuery

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
# An integer in these ranges (the years 2017 to 2096) was probably given in seconds or milliseconds by mistake.
_SECONDS: Final = range(1_500_000_000, 4_000_000_000)
_MILLISECONDS: Final = range(1000 * _SECONDS.start, 1000 * _SECONDS.stop)

TimedQuery = TypeVar("TimedQuery", AccountQuery, TransferQuery, BalancesQuery)


def to_datetime(time_ns: int) -> datetime:
    """Return a ledger time, such as a transfer's `timestamp`, as a datetime in UTC. It is cut to microseconds."""
    return _EPOCH + timedelta(microseconds=time_ns // 1000)


def to_nanoseconds(time: datetime) -> int:
    """Return a datetime as a ledger time, such as an import's `timestamp`. Raises Rejected if it has no time zone."""
    return _nanoseconds_since_epoch(time, "time")


def _nanoseconds_since_epoch(time: datetime, field: str) -> int:
    if not isinstance(time, datetime) or time.utcoffset() is None:
        raise invalid(field, f"found {time!r}, expected a datetime with a time zone, such as datetime.now(UTC)")
    return (time - _EPOCH) // timedelta(microseconds=1) * 1000


def time_bound(time: int | datetime, field: str, *, is_end: bool) -> int:
    """Return the start or the inclusive end of a query's period in nanoseconds. Only a datetime is converted.

    With `is_end`, a datetime is rounded up to the last nanosecond of its microsecond. So a record is included if the
    end is `to_datetime(record.timestamp)`. `field` names the argument in an error or a warning.
    """
    if isinstance(time, datetime):
        return min(max(_nanoseconds_since_epoch(time, field) + 999 * is_end, 0), TIME_MAX)
    if type(time) is int and (time in _SECONDS or time in _MILLISECONDS):
        warn(f"{field} is in nanoseconds, so {time} is on 1 January 1970. Pass a datetime")
    return time


def in_nanoseconds(query: TimedQuery) -> TimedQuery:
    """Return the query with its datetimes converted to nanoseconds. A value of another type is returned as it is."""
    if isinstance(query, BalancesQuery):
        return replace(query, at=time_bound(query.at, "query.at", is_end=True))
    # (0, TIME_MAX) is the default period, which needs no conversion.
    if not isinstance(query, (AccountQuery, TransferQuery)) or (query.time_from, query.time_to) == (0, TIME_MAX):
        return query
    return replace(
        query,
        time_from=time_bound(query.time_from, "query.time_from", is_end=False),
        time_to=time_bound(query.time_to, "query.time_to", is_end=True),
    )
