"""Times on the command line, as raftpay/times.py reads them. No command lives here."""

from collections.abc import Callable
from typing import Final

import click

from raftpay.app.periods import Period, in_range
from raftpay.errors import Rejected
from raftpay.ledger.types import TIME_MAX
from raftpay.times import Time, parse_time

_FROM_HELP: Final = "The first day or instant, inclusive: 2026-01-01, 2026-01-01T09:00+01:00. UTC if no zone is given."
_TO_HELP: Final = "The last day, inclusive; or an instant, exclusive. Written like --from."


def period_options(function: Callable[..., int]) -> Callable[..., int]:
    """--from and --to; `period` reads them."""
    function = click.option("--to", "end", metavar="DATE", help=_TO_HELP)(function)
    return click.option("--from", "begin", metavar="DATE", help=_FROM_HELP)(function)


def nanoseconds(text: str) -> int:
    """The instant as ledger time; for a date, its start. Raises BadParameter."""
    return in_range(_read(text, None).start)


def period(begin: str | None, end: str | None) -> Period:
    """From `begin` to before `end`; if `end` is a date, that whole day is included. Raises BadParameter."""
    try:
        found = Period.between(begin, end)
    except Rejected as error:
        raise click.BadParameter(str(error.__cause__), param_hint=f"'--{error.field}'") from error
    if found.last < max(found.first, 1):
        raise click.BadParameter(
            f"--from {begin or '1970-01-01'} --to {end} is an empty period: --to must be later (a date includes that "
            "whole day, a time of day is exclusive)",
            param_hint="'--to'",
        )
    return found


def period_end(text: str, option: str) -> int:
    """The instant as ledger time; for a date, the start of the next day. Raises BadParameter."""
    return min(_read(text, option).end, TIME_MAX + 1)


def _read(text: str, option: str | None) -> Time:
    try:
        return parse_time(text)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=option) from error
