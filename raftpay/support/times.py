"""Parses the dates and times that people type in commands and SQL, and formats timestamps. Ambiguous input is refused.

`datetime.fromisoformat` alone would misread some input. It reads 2026-01-31+08:00 as 8 a.m., not as a date with an
offset. It reads the time 12.5 as half a second after noon. It also drops nanoseconds.
"""

__lazy_modules__ = ["zoneinfo"]

import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from functools import lru_cache
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_TWO_DIGITS: Final = [f"{number:02}" for number in range(60)]
# The text for each of the 1,440 minutes of a day, from "T00:00:" to "T23:59:".
_MINUTE_TEXTS: Final = [f"T{hour}:{minute}:" for hour in _TWO_DIGITS[:24] for minute in _TWO_DIGITS]
_SECOND_TEXTS: Final = [f"{second}." for second in _TWO_DIGITS]
# An ISO 8601 time, with one line of the pattern for each part: a date or a week (2026-01-31, 20260131, 2026-W05 or
# 2026-W05-6), an optional time of day, and an optional time zone (Z, UTC, +01:00 or Europe/Paris).
_ISO_TIME: Final = re.compile(
    r"(?P<day>\d{4}-\d\d-\d\d|\d{8}|(?P<week>\d{4}-?W\d\d)(?P<weekday>-?\d)?)"
    r"(?:[Tt _](?P<clock>\d\d(?::\d\d){0,2}|\d{4}|\d{6})(?:[.,](?P<fraction>\d{1,9}))?)?"
    r"(?: ?(?P<utc>[Zz]|UTC)| ?(?P<offset>[+-]\d\d(?::?[0-5]\d)?)| (?P<zone>[A-Za-z]+(?:/[A-Za-z_-]+)+))?",
    re.ASCII,
)
_ISO_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d(?:T|\Z)", re.ASCII)
MONTHS: Final = "january february march april may june july august september october november december".split()  # noqa: SIM905 - one line
# Patterns for dates that are not in ISO 8601, in this order: 2026/1/31, 31.1.2026, 31/1/2026, 31 Jan 2026 and Jan 31,
# 2026. In the third form, which has the group `either`, either the day or the month may come first.
_OTHER_DATE_FORMS: Final = tuple(
    re.compile(rf"{form}(?=$|[ ,Tt])", re.ASCII)
    for form in (
        r"(?P<y>\d{4})[-/.年](?P<m>\d\d?)[-/.月](?P<d>\d\d?)日?",
        r"(?P<d>\d\d?)\. ?(?P<m>\d\d?)\. ?(?P<y>\d{4})",
        r"(?P<d>\d\d?)(?P<either>[-/])(?P<m>\d\d?)(?P=either)(?P<y>\d{4})",
        r"(?P<d>\d\d?)\.?[ -](?P<m>[A-Za-z]{3,9})\.?[ -](?P<y>\d{4})",
        r"(?P<m>[A-Za-z]{3,9})\.? (?P<d>\d\d?),? (?P<y>\d{4})",
    )
)
_EXAMPLES: Final = "2026-01-31, 2026-01-31T12:00:00 (UTC), 2026-01-31T12:00:00+01:00 or '2026-01-31 12:00 Europe/Paris'"


class TimeRange(NamedTuple):
    """A parsed date or instant, in nanoseconds since the epoch. `end` is exclusive; an instant has `end == start`."""

    start: int
    end: int


def timestamp_of(time_ns: int) -> str:
    """Format a time as RFC 3339 in UTC, with nanoseconds."""
    # The text is built by hand, because datetime's formatting would dominate the time to render a page of transfers.
    second = time_ns // 1_000_000_000
    minute = second // 60
    fraction = str(time_ns % 1_000_000_000).zfill(9)
    return f"{_date_text(minute // 1440)}{_MINUTE_TEXTS[minute % 1440]}{_SECOND_TEXTS[second % 60]}{fraction}Z"


def utc_text(time_ns: int, between: str = " ", digits: int = 0) -> str:
    """Format a time in UTC like "2026-01-31 12:00:00", with `digits` fractional digits and no zone.

    `between` separates the date from the time of day.
    """
    # The full timestamp ends in 11 characters such as ".123456789Z". Cut off those that are not wanted.
    return timestamp_of(time_ns)[: -10 + digits if digits else -11].replace("T", between)


def loss_period_text(time_ns: int, *, is_exact: bool = False) -> str:
    """Say from when a recovered ledger may lack payments, such as "after 2026-01-31 12:00:00 UTC".

    The time is 0 if the recovery could not tell. `is_exact` adds the microseconds.
    """
    if not time_ns:
        return "since the cluster began"
    return f"after {utc_text(time_ns, digits=6)}Z" if is_exact else f"after {utc_text(time_ns)} UTC"


@lru_cache(maxsize=4096)
def _date_text(number: int) -> str:
    """Format the date that is `number` days after 1970-01-01."""
    return f"{_EPOCH + timedelta(number):%Y-%m-%d}"


def parse_time(text: str) -> TimeRange:
    """Parse a date, in ISO 8601 or a form like 31.01.2026, with an optional time of day and zone (default UTC).

    A date without a time of day gives the range of that whole day, or of a whole week for a form like 2026-W05.
    Raises ValueError, with a message for the person who typed the text.
    """
    parts = _ISO_TIME.fullmatch(_as_iso(text.strip()))
    # Accept a fraction only after seconds. ISO 8601 reads 12.30 as 12.3 hours, but the user probably meant 12:30.
    if parts is None or (parts["fraction"] and len(parts["clock"].replace(":", "")) < len("hhmmss")):
        raise ValueError(f"{text!r} is not a date or time such as {_EXAMPLES}")
    try:
        day = date.fromisoformat(parts["day"])
        zone = _zone(parts)
        if parts["clock"]:
            # `time.fromisoformat` would read the end of the day as its start.
            if parts["clock"].startswith("24"):
                raise ValueError("the hour must be 0 to 23, so write midnight as 00:00 of the next day")
            start = _instant(datetime.combine(day, time.fromisoformat(parts["clock"]), zone))
            start += int((parts["fraction"] or "").ljust(9, "0"))
            return TimeRange(start, start)
        # The range lasts a week or a day, but cannot end after the last date that Python can represent.
        days = min(7 if parts["week"] and not parts["weekday"] else 1, (date.max - day).days)
        return TimeRange(_midnight(day, zone), _midnight(day + timedelta(days), zone))
    except ValueError as error:
        raise ValueError(f"{text!r} is not a valid time: {error}") from error


def zone_of(text: str) -> tzinfo:
    """Return the time zone that `parse_time` uses for this text."""
    parts = _ISO_TIME.fullmatch(_as_iso(text.strip()))
    return _zone(parts) if parts else UTC


def with_offset(text: str, minutes: int) -> str:
    """Append this offset from UTC to a date or time that names no zone. Any other text is returned unchanged."""
    try:
        parts = _ISO_TIME.fullmatch(_as_iso(text.strip()))
    except ValueError:
        return text
    if parts is None or parts["utc"] or parts["offset"] or parts["zone"]:
        return text
    return f"{parts[0]}{'-' if minutes < 0 else '+'}{abs(minutes) // 60:02}:{abs(minutes) % 60:02}"


def _as_iso(text: str) -> str:
    """Rewrite a date at the start of the text into ISO 8601. Raises ValueError if day and month are ambiguous."""
    if _ISO_DATE.match(text):
        return text
    parts = next(filter(None, (form.match(text) for form in _OTHER_DATE_FORMS)), None)
    if parts is None:
        return text
    # The number of the month whose name begins with the text, such as [1] for "Jan". It is empty for digits.
    months_by_name = [number for number, name in enumerate(MONTHS, 1) if name.startswith(parts["m"].lower())]
    if not (months_by_name or parts["m"].isdigit()):
        return text
    year = parts["y"]
    month = months_by_name[0] if months_by_name else int(parts["m"])
    day = int(parts["d"])
    # The first number was read as the day. If it could also be a month, the date is either ambiguous (01/02/2026) or
    # has the month first (01/31/2026).
    if parts.groupdict().get("either") and day != month and day <= 12:
        if month <= 12:
            raise ValueError(
                f"{text!r} is not a clear date: it could be {year}-{month:02}-{day:02} or {year}-{day:02}-{month:02}"
            )
        day, month = month, day
    # Append the rest of the text, without a comma after the date, and with an hour such as " 9:30" padded to " 09:30".
    return f"{year}-{month:02}-{day:02}" + re.sub(r"^ (?=\d:)", " 0", text[parts.end() :].removeprefix(","))


def _zone(parts: re.Match[str]) -> tzinfo:
    """Return the time zone in a match of _ISO_TIME, or UTC if it names none. Raises ValueError for an unknown zone."""
    if offset := parts["offset"]:
        digits = offset[1:].replace(":", "")
        ahead = timedelta(hours=int(digits[:2]), minutes=int(digits[2:] or 0))
        if ahead > timedelta(hours=18):
            raise ValueError(f"no time zone has the offset {offset}")
        return timezone(-ahead if offset[0] == "-" else ahead)
    if not parts["zone"]:
        return UTC
    try:
        return ZoneInfo(parts["zone"])
    except (ZoneInfoNotFoundError, OSError) as error:
        raise ValueError(f"this machine knows no time zone {parts['zone']}; give an offset such as +01:00") from error


def _instant(local_time: datetime) -> int:
    """Return a local time in nanoseconds since the epoch. Raises ValueError if a clock change skips or repeats it."""
    # `fold` chooses between the offsets before and after a clock change. They differ only for such a time.
    if local_time.utcoffset() != local_time.replace(fold=1).utcoffset():
        raise ValueError("the clocks change then, so it occurs twice or never; give an offset such as +01:00")
    return _nanoseconds(local_time)


def _midnight(day: date, zone: tzinfo) -> int:
    """Return the first instant of the day, even if daylight saving time changes at midnight."""
    return _nanoseconds(datetime.combine(day, time(), zone))


def _nanoseconds(moment: datetime) -> int:
    return (moment - _EPOCH) // timedelta(seconds=1) * 10**9
