"""`raftpay audit`: what controllers and admins have done."""

from collections.abc import Iterator

import click
import msgspec
from rich.table import Table

from raftpay.ledger import ACTS, AccountQuery, TransferRecord
from raftpay.ledger.query.changes import RecordedAct
from raftpay_cli.command import Command, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger import collect, open_client
from raftpay_cli.output import emit, say, second, table
from raftpay_cli.periods import in_zone, period, period_options
from raftpay_cli.settings import Settings


class Entry(msgspec.Struct, frozen=True):
    """An act. timestamp: ledger time."""

    timestamp: int
    by: str
    act: str


@click.command(cls=Command)
@period_options
@click.option("--limit", type=click.IntRange(1), default=50, show_default=True, help="Show at most this many.")
@pass_settings
def audit(settings: Settings, begin: str | None, end: str | None, limit: int, *, zone: str) -> int:
    """Show who froze accounts, set limits, granted or revoked access, or changed the members; newest first.

    A member change is recorded before it is made, so one that then failed is listed too. Without TLS callers
    have no names, and are not listed here. `raftpay tail` shows every change, with who made it.
    """
    asked = period(*in_zone(settings, zone, begin, end))
    with open_client(settings) as client:

        def within(query: AccountQuery) -> Iterator[Entry]:
            entries = map(_entry, client.iter_account_transfers(query))
            # Those that `raftpay reconcile --apply` has brought back are older than their place.
            return (entry for entry in entries if asked.first <= entry.timestamp <= asked.last)

        entries, has_more = collect(within, AccountQuery(ACTS, newest_first=True), limit)
    value = {"acts": msgspec.to_builtins(entries), "has_more": has_more}
    emit(value, is_json=settings.is_json, table=lambda: [_table(entries)])
    if has_more:
        say(f"There are more than {limit}: narrow it down with --from, --to, or raise --limit.")
    return ExitCode.OK


def _entry(record: TransferRecord) -> Entry:
    return Entry(*RecordedAct.of(record.id, record.reference))


def _table(entries: list[Entry]) -> Table:
    shown = table("time (UTC)", "by", "act", whole=["time (UTC)", "by"])
    for entry in entries:
        shown.add_row(second(entry.timestamp), entry.by, entry.act)
    return shown
