"""What `from` and `to` mean: the end of one period, given as the start of the next, leaves no gap and no overlap."""

from dataclasses import dataclass, field
from datetime import UTC, datetime, tzinfo
from typing import Self

from raftpay.errors import Rejected
from raftpay.ledger import TIME_MAX
from raftpay.times import Time, parse_time, zone_of


@dataclass(frozen=True, slots=True)
class Period:
    """first, last: nanoseconds since the epoch, inclusive. An empty period has last before first.

    zones: in which its two ends were given.
    """

    first: int = 0
    last: int = TIME_MAX
    zones: tuple[tzinfo, tzinfo] = field(default=(UTC, UTC), compare=False)

    @classmethod
    def between(cls, begin: str | None, end: str | None) -> Self:
        """From `begin` to before `end`. If `end` is a date, that whole day is included. Raises Rejected."""
        first = 0 if begin is None else in_range(_read(begin, "from").start)
        last = TIME_MAX if end is None else in_range(_read(end, "to").end - 1)
        return cls(first, last, (zone_of(begin or end or ""), zone_of(end or begin or "")))

    def local(self, time: int) -> str:
        """ISO 8601 to the second, in the zone of the nearer end: their offsets differ if the clocks have changed."""
        at = datetime.fromtimestamp(time // 10**9, self.zones[self.last - time < time - self.first])
        return at.isoformat().replace("+00:00", "Z")


def as_of(text: str) -> int:
    """The last nanosecond that counts for a balance: the instant itself, or the end of a date. Raises Rejected."""
    start, end = _read(text, "at")
    return in_range(max(start, end - 1))


def _read(text: str, name: str) -> Time:
    try:
        return parse_time(text)
    except ValueError as error:
        raise Rejected(f"{name}: {error}", field=name) from error


def in_range(time: int) -> int:
    """The ledger has nothing outside this range, so its nearest end selects the same rows."""
    return min(max(0, time), TIME_MAX)
