"""What `from` and `to` mean: the end of one period, given as the start of the next, leaves no gap and no overlap."""

from dataclasses import dataclass
from typing import Self

from raftpay.ledger import TIME_MAX
from raftpay.times import Time


@dataclass(frozen=True, slots=True)
class Period:
    """first, last: nanoseconds since the epoch, inclusive. An empty period has last before first."""

    first: int = 0
    last: int = TIME_MAX

    @classmethod
    def between(cls, begin: Time | None, end: Time | None) -> Self:
        """From `begin` to before `end`. If `end` is a date, that whole day is included."""
        return cls(in_range(begin.start) if begin else 0, in_range(end.end - 1) if end else TIME_MAX)


def in_range(time: int) -> int:
    """The ledger has nothing outside this range, so its nearest end selects the same rows."""
    return min(max(0, time), TIME_MAX)
