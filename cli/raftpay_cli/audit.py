"""`raftpay audit`: what controllers and admins have done."""

from collections.abc import Iterator

import click
import msgspec
from rich.table import Table

from raftpay.ledger import AUDIT_ACCOUNT, AccountQuery, TransferRecord
from raftpay.ledger.query.changes import AuditRecord
from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger import fetch_up_to, open_client
from raftpay_cli.output import emit, format_time_s, say, table
from raftpay_cli.periods import in_zone, parse_period, period_options
from raftpay_cli.settings import CliSettings


class AuditRow(msgspec.Struct, frozen=True):
    """An act. timestamp: ledger time."""

    timestamp: int
    by: str
    act: str


@click.command(cls=CliCommand)
@period_options
@click.option("--limit", type=click.IntRange(1), default=50, show_default=True, help="Show at most this many.")
@pass_settings
def audit(settings: CliSettings, begin: str | None, end: str | None, limit: int, *, zone: str) -> int:
    """Show who froze accounts, set limits, granted or revoked access, or changed the members; newest first.

    A member change is recorded before it is made, so one that then failed is listed too. Without TLS callers
    have no names, and are not listed here. `raftpay tail` shows every change, with who made it.
    """
    time_range = parse_period(*in_zone(settings, zone, begin, end))
    with open_client(settings) as client:

        def within(query: AccountQuery) -> Iterator[AuditRow]:
            entries = map(_audit_row, client.iter_account_transfers(query))
            # Those that `raftpay reconcile --apply` has brought back are older than their place.
            return (entry for entry in entries if time_range.first <= entry.timestamp <= time_range.last)

        entries, has_more = fetch_up_to(within, AccountQuery(AUDIT_ACCOUNT, newest_first=True), limit)
    value = {"acts": msgspec.to_builtins(entries), "has_more": has_more}
    emit(value, is_json=settings.is_json, table=lambda: [_audit_table(entries)])
    if has_more:
        say(f"There are more than {limit}: narrow it down with --from, --to, or raise --limit.")
    return ExitCode.OK


def _audit_row(record: TransferRecord) -> AuditRow:
    return AuditRow(*AuditRecord.of(record.id, record.reference))


def _audit_table(entries: list[AuditRow]) -> Table:
    shown = table("time (UTC)", "by", "act", whole=["time (UTC)", "by"])
    for entry in entries:
        shown.add_row(format_time_s(entry.timestamp), entry.by, entry.act)
    return shown
