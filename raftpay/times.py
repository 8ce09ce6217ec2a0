"""Parses the dates and times that people type in commands and SQL, and formats timestamps. Ambiguous input is refused.

`datetime.fromisoformat` alone would misread some input. It reads 2026-01-31+08:00 as 8 a.m., not as a date with an
offset. It reads the time 12.5 as half a second after noon. It also drops nanoseconds.
"""

import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from functools import lru_cache
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MINUTES: Final = [f"T{hour:02}:{minute:02}:" for hour in range(24) for minute in range(60)]
_FORM: Final = re.compile(
    r"(?P<day>\d{4}-\d\d-\d\d|\d{8}|(?P<week>\d{4}-?W\d\d)(?P<weekday>-?\d)?)"
    r"(?:[Tt _](?P<clock>\d\d(?::\d\d){0,2}|\d{4}|\d{6})(?:[.,](?P<fraction>\d{1,9}))?)?"
    r"(?: ?(?P<utc>[Zz]|UTC)| ?(?P<offset>[+-]\d\d(?::?[0-5]\d)?)| (?P<zone>[A-Za-z]+(?:/[A-Za-z_-]+)+))?",
    re.ASCII,
)
_ISO_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d(?:T|\Z)", re.ASCII)
MONTHS: Final = "january february march april may june july august september october november december".split()  # noqa: SIM905 - one line
# Patterns for dates that are not in ISO 8601. In forms like 31/01/2026, either the day or the month may come first.
_DATES: Final = tuple(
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
    minute = time_ns // 60_000_000_000
    rest = str(time_ns % 60_000_000_000 + 10**11)
    return f"{_day(minute // 1440)}{_MINUTES[minute % 1440]}{rest[1:3]}.{rest[3:]}Z"


def utc_text(time_ns: int, between: str = " ", digits: int = 0) -> str:
    """Format a time in UTC like "2026-01-31 12:00:00", with `digits` fractional digits and no zone."""
    return timestamp_of(time_ns)[: -10 + digits if digits else -11].replace("T", between)


@lru_cache(maxsize=4096)
def _day(number: int) -> str:
    return f"{_EPOCH + timedelta(number):%Y-%m-%d}"


def parse_time(text: str) -> TimeRange:
    """Parse a date, in ISO 8601 or a form like 31.01.2026, with an optional time of day and zone (default UTC).

    Raises ValueError, with a message for the person who typed it.
    """
    found = _FORM.fullmatch(_as_iso(text.strip()))
    # Accept a fraction only after seconds. ISO 8601 reads 12.30 as 12.3 hours, but the user probably meant 12:30.
    if found is None or (found["fraction"] and len(found["clock"].replace(":", "")) < len("hhmmss")):
        raise ValueError(f"{text!r} is not a date or time such as {_EXAMPLES}")
    try:
        day = date.fromisoformat(found["day"])
        zone = _zone(found)
        if found["clock"]:
            start = _instant(datetime.combine(day, time.fromisoformat(found["clock"]), zone))
            start += int((found["fraction"] or "").ljust(9, "0"))
            return TimeRange(start, start)
        days = min(7 if found["week"] and not found["weekday"] else 1, (date.max - day).days)
        return TimeRange(_midnight(day, zone), _midnight(day + timedelta(days), zone))
    except ValueError as error:
        raise ValueError(f"{text!r} is not a valid time: {error}") from error


def zone_of(text: str) -> tzinfo:
    """Return the time zone that `parse_time` uses for this text."""
    found = _FORM.fullmatch(_as_iso(text.strip()))
    return _zone(found) if found else UTC


def with_offset(text: str, minutes: int) -> str:
    """Append this offset from UTC to a date or time that names no zone. Any other text is returned unchanged."""
    try:
        found = _FORM.fullmatch(_as_iso(text.strip()))
    except ValueError:
        return text
    if found is None or found["utc"] or found["offset"] or found["zone"]:
        return text
    return f"{found[0]}{'-' if minutes < 0 else '+'}{abs(minutes) // 60:02}:{abs(minutes) % 60:02}"


def _as_iso(text: str) -> str:
    """Rewrite a date at the start of the text into ISO 8601. Raises ValueError if day and month are ambiguous."""
    if _ISO_DATE.match(text):
        return text
    found = next(filter(None, (form.match(text) for form in _DATES)), None)
    if found is None:
        return text
    named = [number for number, name in enumerate(MONTHS, 1) if name.startswith(found["m"].lower())]
    if not (named or found["m"].isdigit()):
        return text
    year = found["y"]
    month = named[0] if named else int(found["m"])
    day = int(found["d"])
    if found.groupdict().get("either") and day != month and day <= 12:
        if month <= 12:
            raise ValueError(
                f"{text!r} is not a clear date: it could be {year}-{month:02}-{day:02} or {year}-{day:02}-{month:02}"
            )
        day, month = month, day
    return f"{year}-{month:02}-{day:02}" + re.sub(r"^ (?=\d:)", " 0", text[found.end() :].removeprefix(","))


def _zone(found: re.Match[str]) -> tzinfo:
    if offset := found["offset"]:
        digits = offset[1:].replace(":", "")
        ahead = timedelta(hours=int(digits[:2]), minutes=int(digits[2:] or 0))
        if ahead > timedelta(hours=18):
            raise ValueError(f"no time zone has the offset {offset}")
        return timezone(-ahead if offset[0] == "-" else ahead)
    if not found["zone"]:
        return UTC
    try:
        return ZoneInfo(found["zone"])
    except (ZoneInfoNotFoundError, OSError) as error:
        raise ValueError(f"this machine knows no time zone {found['zone']}; give an offset such as +01:00") from error


def _instant(at: datetime) -> int:
    if at.utcoffset() != at.replace(fold=1).utcoffset():
        raise ValueError("the clocks change then, so it occurs twice or never; give an offset such as +01:00")
    return _nanoseconds(at)


def _midnight(day: date, zone: tzinfo) -> int:
    """Return the first instant of the day, even if daylight saving time changes at midnight."""
    return _nanoseconds(datetime.combine(day, time(), zone))


def _nanoseconds(at: datetime) -> int:
    return (at - _EPOCH) // timedelta(seconds=1) * 10**9
