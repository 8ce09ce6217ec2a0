"""Finds the dates in a file's name or in a reference, by which overlap.py tells one day's wages from another's."""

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
_OPTIONAL_TIME: Final = "(?:(?:[01][0-9]|2[0-3])(?:[0-5][0-9]){1,2})?"
_FORMS: Final = [
    re.compile(f"(?<![0-9]){form}(?![0-9])")
    for form in (
        _YEAR + "(?P<month>[0-9]{2})(?P<day>[0-9]{2})" + _OPTIONAL_TIME,
        "(?P<day>[0-9]{2})(?P<month>[0-9]{2})" + _YEAR,
        "(?P<month>[0-9]{2})(?P<day>[0-9]{2})" + _YEAR,
        "(?<![0-9][.])(?P<day>[0-9]{2})[.](?P<month>[0-9]{2})[.](?P<year>[0-9]{2})(?![.][0-9])",
        "(?<![0-9][.])(?P<year>[0-9]{2})[.](?P<month>[0-9]{2})[.](?P<day>[0-9]{2})(?![.][0-9])",
        "(?P<day>[0-9]{1,2})[-_. ]{0,2}" + _MONTH_NAME + "[-_., ]{0,2}" + _YEAR,
        _MONTH_NAME + "[-_. ]{0,2}(?P<day>[0-9]{1,2})[-_., ]{1,2}" + _YEAR,
        _YEAR + "[-_./](?P<month>[0-9]{1,2})[-_./](?P<day>[0-9]{1,2})",
        "(?P<day>[0-9]{1,2})[-_./](?P<month>[0-9]{1,2})[-_./]" + _YEAR,
        "(?P<month>[0-9]{1,2})[-_/](?P<day>[0-9]{1,2})[-_/]" + _YEAR,
    )
]


@lru_cache(maxsize=1024)
def dates_in(text: str) -> frozenset[date]:
    """Return every date that the text may name. An ambiguous one, such as 02/03/2026, gives both of its readings."""
    dates = set()
    for form in _FORMS:
        for found in form.finditer(text.lower()):
            month = _MONTH_NUMBERS.get(found["month"]) or int(found["month"])
            with suppress(ValueError):
                dates.add(date(2000 + int(found["year"][-2:]), month, int(found["day"])))
    return frozenset(dates)


def fits_day(reference: str, own_dates: Set[date], other_dates: Set[date], *, must_have_date: bool) -> bool:
    """Return whether a reference names no date of another file, and names its own file's if it must have a date."""
    dates = dates_in(reference)
    if dates & other_dates:
        return False
    return bool(dates & own_dates) or not must_have_date
