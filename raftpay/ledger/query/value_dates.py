"""Rows in the order of their value dates. A place in that order is a day and a row.

Most rows have no value date, and are in that order already. Only the others are indexed (`ValueKey`): by day for each
account and for all accounts, and by spans of days, so that a search skips the years that have none.
"""

import re
from typing import Final

from raftpay.ledger.days import DAY_MAX, Calendar, day_number
from raftpay.ledger.query.history import ROWS_PER_SLICE, RowHistory
from raftpay.ledger.reports import ValueQuery
from raftpay.ledger.row import LedgerRow
from raftpay.ledger.sealed import ANY_ACCOUNT, DAY_SPANS, RowQuery, ValueKey
from raftpay.ledger.slices import Slices
from raftpay.ledger.tables.books import LedgerTables
from raftpay.ledger.transfers import MOVES_NOTHING

Place = tuple[int, int]

_END: Final[Place] = (1 << 32, 0)
# Days, or spans of days, that one call searches.
_SEARCHES_MAX: Final = 256
# The end of the ledger at the first page, the next booked row, and the place of the next back-dated one.
_CURSOR: Final = re.compile("v" + "-".join(["([0-9]{1,18})"] * 4))


def dated_rows(
    history: RowHistory, account: int, among: range, start: Place, last_day: int, *, limit: int
) -> Slices[tuple[list[LedgerRow], Place | None]]:
    """Some rows that moved money and have a value date up to `last_day`, and where to go on; None at the end."""
    found, (day, row) = list[LedgerRow](), start
    # The spans that are known to have some.
    filled = set[ValueKey]()
    for _ in range(_SEARCHES_MAX):
        if day > min(last_day, DAY_MAX) or not among:
            return found, None
        yield
        spans = (ValueKey(ANY_ACCOUNT, day - day % days, days) for days in DAY_SPANS)
        if span := next((key for key in spans if key not in filled), None):
            if (yield from history.rows(RowQuery(among.start, among.stop, 1, value_key=span))):
                filled.add(span)
            else:
                day, row = span.first_day + span.days, 0
            continue
        asked = RowQuery(max(row, among.start), among.stop, limit - len(found), value_key=ValueKey(account, day, 1))
        found += yield from history.rows(asked)
        if len(found) == limit:
            return found, (day, found[-1].row + 1)
        day, row = day + 1, 0
    return found, (day, row)


def value_page(
    tables: LedgerTables, history: RowHistory, query: ValueQuery, end: int
) -> Slices[tuple[list[LedgerRow], str]]:
    """A page and its cursor: the account's rows of those days, merged with the back-dated ones. Raises ValueError.

    end: the row from which nothing counts, as `end_of_cursor` gives it for a later page.
    """
    calendar, account = Calendar.of(tables.settings.values), tables.accounts.rows.get(query.account_id)
    first_day = min(max(0, day_number(query.date_from)), DAY_MAX) if query.date_from else -1
    last_day = min(day_number(query.date_to), DAY_MAX) if query.date_to else DAY_MAX
    if account is None or last_day < first_day:
        return [], ""
    _, row, *start = _numbers(query.cursor) if query.cursor else (end, 0, max(0, first_day), 0)
    limit, since, until = (
        min(query.limit, ROWS_PER_SLICE),
        calendar.end_of(first_day - 1) + 1,
        calendar.end_of(last_day),
    )
    first, last = yield from history.rows_between(since, until)
    asked = RowQuery(max(first, row), min(last, end), limit, time_from=max(0, since), time_to=until)
    page = yield from history.account_rows(account, asked, looked_at_max=4 * ROWS_PER_SLICE)
    dated, rest = yield from dated_rows(
        history, account, range(first, end), (start[0], start[1]), last_day, limit=limit
    )

    def is_late(one: LedgerRow) -> bool:
        return 0 < one.value_date < calendar.day_of(one.timestamp)

    booked = {(calendar.day_of(one.movement.timestamp), one.movement.row): one.movement for one in page.rows}
    late = {(one.value_date, one.row): one for one in dated if is_late(one)}
    # From here on, one of the two may have rows that are not read yet.
    horizon = min(rest or _END, _END if page.next_row is None else (max(booked, default=(-1, 0))[0], page.next_row))
    booked = {place: one for place, one in booked.items() if not is_late(one) and not one.flags & MOVES_NOTHING}
    taken = sorted(place for place in (*booked, *late) if place < horizon)[:limit]
    rows = [(booked if place in booked else late).pop(place) for place in taken]
    next_row, rest = min(booked)[1] if booked else page.next_row, min(late, default=rest)
    if next_row is None and rest is None:
        return rows, ""
    return rows, "v" + "-".join(map(str, (end, end if next_row is None else next_row, *(rest or _END))))


def end_of_cursor(cursor: str) -> int:
    """Raises ValueError."""
    return _numbers(cursor)[0]


def _numbers(cursor: str) -> tuple[int, ...]:
    if (found := _CURSOR.fullmatch(cursor)) is None:
        raise ValueError(f"cursor: found {cursor!r}, expected one from an earlier page of the same query")
    return tuple(map(int, found.groups()))
