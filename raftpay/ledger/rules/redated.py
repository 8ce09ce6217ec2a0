"""Remembers which value dates a replay had to drop, so that the repeat of such a transfer is still told EXISTS.

A row has no room for the date that its sender asked for. So one setting for each dropped date has the timestamps of the
first and the last transfer that lost it. Any transfer without a value date between those two matches that date, which
keeps the state small however many were moved. Since command version 6.
"""

from raftpay.ledger.row import LedgerRow
from raftpay.ledger.tables.settings import SettingsTable


def note_redated(settings: SettingsTable, row: LedgerRow, day: int) -> None:
    """Record that a replay has entered this row without its value date, which was that day."""
    first, _ = _span(settings, day) or (row.timestamp, 0)
    settings.put(_key(day), b"%d %d" % (first, row.timestamp))


def was_redated(settings: SettingsTable, row: LedgerRow, day: int) -> bool:
    span = _span(settings, day)
    return bool(span) and not row.value_date and span[0] <= row.timestamp <= span[1]


def _span(settings: SettingsTable, day: int) -> list[int]:
    return [int(timestamp) for timestamp in settings.values.get(_key(day), b"").split()]


def _key(day: int) -> str:
    return f"redated/{day}"
