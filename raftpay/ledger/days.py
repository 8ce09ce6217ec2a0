"""Calendar days: value dates, and the lock of a period. Since command version 5.

A day is stored as its number since 1970-01-01. Where the ledger's days begin, and the last one that is closed, are
settings that only an act changes (rules/admin_actions.py).
"""

import re
from collections.abc import Mapping
from datetime import date
from typing import Final, NamedTuple

from raftpay.ledger.results import SettingResult
from raftpay.ledger.types import SetSetting

# What a row can hold: a day in 2149. The number 0 stands for none.
DAY_MAX: Final = 65535
OFFSET_MINUTES_MAX: Final = 14 * 60
PERIOD_SETTINGS: Final = "period/"

_CLOSED, _OFFSET = f"{PERIOD_SETTINGS}closed", f"{PERIOD_SETTINGS}offset"
_EPOCH: Final = date(1970, 1, 1).toordinal()
_MINUTE: Final = 60 * 10**9
_DAY: Final = 24 * 60 * _MINUTE
_NUMBER: Final = re.compile(rb"0|-?[1-9][0-9]{0,6}")


def day_number(day: date) -> int:
    return day.toordinal() - _EPOCH


def date_of(number: int) -> date:
    return date.fromordinal(number + _EPOCH)


def close_period_setting(day: date) -> SetSetting:
    """The change that closes all days up to this one."""
    return SetSetting(_CLOSED, b"%d" % day_number(day))


def day_offset_setting(minutes: int) -> SetSetting:
    """The change after which the ledger's days are those of a zone so many minutes ahead of UTC."""
    return SetSetting(_OFFSET, b"%d" % minutes)


class Calendar(NamedTuple):
    """offset_minutes: ahead of UTC; fixed once a day is closed. closed: the last day that is closed; 0 for none."""

    offset_minutes: int = 0
    closed: int = 0

    @classmethod
    def of(cls, settings: Mapping[str, bytes]) -> "Calendar":
        return cls(int(settings.get(_OFFSET, 0)), int(settings.get(_CLOSED, 0)))

    def day_of(self, time: int) -> int:
        """time: nanoseconds since the epoch."""
        return (time + self.offset_minutes * _MINUTE) // _DAY

    def end_of(self, day: int) -> int:
        """Its last nanosecond."""
        return (day + 1) * _DAY - self.offset_minutes * _MINUTE - 1

    def value_day(self, value_date: int, timestamp: int) -> int:
        """The day on which a row counts. Never after that of its timestamp, even if the offset has changed since."""
        booked = self.day_of(timestamp)
        return min(value_date or booked, booked)

    def is_closed_at(self, time: int) -> bool:
        return bool(self.closed) and self.day_of(time) <= self.closed

    def judge(self, change: SetSetting, time: int) -> SettingResult:
        """DONE if one of its settings may get this new value at that time."""
        if change.key not in (_CLOSED, _OFFSET) or not _NUMBER.fullmatch(change.value):
            return SettingResult.INVALID
        number = int(change.value)
        if change.key == _OFFSET:
            if abs(number) > OFFSET_MINUTES_MAX:
                return SettingResult.INVALID
            return SettingResult.PERIOD_CLOSED if self.closed and number != self.offset_minutes else SettingResult.DONE
        if number < 1:
            return SettingResult.INVALID
        if number >= self.day_of(time):
            return SettingResult.DAY_NOT_OVER
        return SettingResult.PERIOD_CLOSED if number < self.closed else SettingResult.DONE
