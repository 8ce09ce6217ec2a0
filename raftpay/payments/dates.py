"""Finds the dates in a file's name or in a reference, so that overlap.py can tell one day's file from another's."""

import re
from contextlib import suppress
from datetime import date
from functools import lru_cache
from typing import Final

_YEAR: Final = "(?P<year>20[0-9]{2})"
_FORMS: Final = [
    re.compile(f"(?<![0-9]){form}(?![0-9])")
    for form in (
        _YEAR + "(?P<month>[0-9]{2})(?P<day>[0-9]{2})",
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
        for found in form.finditer(text):
            with suppress(ValueError):
                dates.add(date(int(found["year"]), int(found["month"]), int(found["day"])))
    return frozenset(dates)
