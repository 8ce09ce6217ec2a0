"""Whether a statement or a sum shows the final figures of a closed period, and if not, why.

A period is closed by value date, in the ledger's own days. Read the lock before the figures: if a period is closed
between the two reads, the figures must not pass for final.
"""

from datetime import date, timedelta, timezone
from typing import NamedTuple

from raftpay.app.periods import Period
from raftpay.ledger import TIME_MAX, BalancesQuery, PeriodLock
from raftpay.ledger.days import Calendar


class Finality(NamedTuple):
    """The verdict, and a sentence for the reader. That is empty for a view without an end, which is plainly open."""

    is_final: bool = False
    notice: str = ""


def statement_finality(lock: PeriodLock, period: Period) -> Finality:
    return _by_value(lock, period.days[1]) if period.days else _by_booking(lock, period.last)


def sums_finality(lock: PeriodLock, query: BalancesQuery) -> Finality:
    found = _by_value(lock, query.value_date) if query.value_date else _by_booking(lock, query.at)
    if found.is_final and query.position:
        return Finality(notice="Not final: the given position may be from before the period was closed.")
    return found


def _by_value(lock: PeriodLock, last_day: date | None) -> Finality:
    if last_day is None:
        return Finality()
    if lock.closed_through and last_day <= lock.closed_through:
        return Finality(is_final=True, notice=f"Final: the ledger is closed through {lock.closed_through}.")
    return Finality(notice=f"Not final: {last_day} is not closed, so later transfers can still change these figures.")


def _by_booking(lock: PeriodLock, last_ns: int) -> Finality:
    if last_ns == TIME_MAX:
        return Finality()
    notice = "Not final: these figures go by booking time, and a period is closed by value date."
    calendar = Calendar(lock.offset_minutes)
    if calendar.end_of(calendar.day_of(last_ns)) != last_ns:
        zone = timezone(timedelta(minutes=lock.offset_minutes))
        notice += f" They also end within one of the ledger's days, which end at midnight {zone}."
    return Finality(notice=notice)
