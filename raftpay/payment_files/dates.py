"""Finds the dates in a file's name or in a reference, by which overlap.py tells one day's wages from another's.

For example, wages-2026-03-03.csv with the reference "Day wage 2026-03-03" is not taken for a copy of the file of the
day before, although it pays the same amounts to the same people.
"""

import re
from collections.abc import Set
from contextlib import suppress
from datetime import date
from functools import lru_cache
from typing import Final

from raftpay.times import MONTHS

_YEAR: Final = "(?P<year>20[0-9]{2})"
_MONTH_NUMBERS: Final = {form: number for number, name in enumerate(MONTHS, 1) for form in (name, name[:3])}
_MONTH_NAME: Final = f"(?<![a-z])(?P<month>{'|'.join(_MONTH_NUMBERS)})"
# HHMM or HHMMSS, directly after a date.
_OPTIONAL_TIME: Final = "(?:(?:[01][0-9]|2[0-3])(?:[0-5][0-9]){1,2})?"
# The ways of writing a date, each below an example for 31 March 2026. No digit may come before or after the date.
_FORMS: Final = [
    re.compile(f"(?<![0-9]){form}(?![0-9])")
    for form in (
        # 20260331, or 202603311745
        _YEAR + "(?P<month>[0-9]{2})(?P<day>[0-9]{2})" + _OPTIONAL_TIME,
        # 31032026
        "(?P<day>[0-9]{2})(?P<month>[0-9]{2})" + _YEAR,
        # 03312026
        "(?P<month>[0-9]{2})(?P<day>[0-9]{2})" + _YEAR,
        # 31.03.26 and 26.03.31, unless they are part of a longer number with dots
        "(?<![0-9][.])(?P<day>[0-9]{2})[.](?P<month>[0-9]{2})[.](?P<year>[0-9]{2})(?![.][0-9])",
        "(?<![0-9][.])(?P<year>[0-9]{2})[.](?P<month>[0-9]{2})[.](?P<day>[0-9]{2})(?![.][0-9])",
        # 31 mar 2026
        "(?P<day>[0-9]{1,2})[-_. ]{0,2}" + _MONTH_NAME + "[-_., ]{0,2}" + _YEAR,
        # march 31, 2026
        _MONTH_NAME + "[-_. ]{0,2}(?P<day>[0-9]{1,2})[-_., ]{1,2}" + _YEAR,
        # 2026-03-31
        _YEAR + "[-_./](?P<month>[0-9]{1,2})[-_./](?P<day>[0-9]{1,2})",
        # 31.3.2026
        "(?P<day>[0-9]{1,2})[-_./](?P<month>[0-9]{1,2})[-_./]" + _YEAR,
        # 3/31/2026
        "(?P<month>[0-9]{1,2})[-_/](?P<day>[0-9]{1,2})[-_/]" + _YEAR,
    )
]


@lru_cache(maxsize=1024)
def dates_in(text: str) -> frozenset[date]:
    """Return every date that the text may name. An ambiguous one, such as 02/03/2026, gives both of its readings."""
    dates = set()
    for form in _FORMS:
        for match in form.finditer(text.lower()):
            month = _MONTH_NUMBERS.get(match["month"]) or int(match["month"])
            with suppress(ValueError):
                dates.add(date(2000 + int(match["year"][-2:]), month, int(match["day"])))
    return frozenset(dates)


def fits_day(reference: str, own_dates: Set[date], other_dates: Set[date], *, must_have_date: bool) -> bool:
    """Return whether a reference fits the day of its own file, and not that of another file.

    `own_dates` and `other_dates` are the dates in the two files' names. The reference must name none of `other_dates`.
    With `must_have_date`, it must also name one of `own_dates`.
    """
    dates = dates_in(reference)
    if dates & other_dates:
        return False
    return bool(dates & own_dates) or not must_have_date
