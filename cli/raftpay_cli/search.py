"""`raftpay search`: find transfers by their reference or metadata."""

from operator import attrgetter

import click
from rich.table import Table

from raftpay.client import Client
from raftpay.ledger import TransferFlag, TransferQuery, TransferRecord
from raftpay_cli.amounts import format_money
from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger import fetch_up_to, open_client, record_json
from raftpay_cli.metadata import SEARCH_HELP, format_metadata, metadata_option
from raftpay_cli.output import emit, format_time_s, say, table
from raftpay_cli.periods import in_zone, parse_period, period_options
from raftpay_cli.settings import CliSettings


@click.command(cls=CliCommand)
@click.option("--reference", metavar="TEXT", help="Only those with exactly this reference.")
@metadata_option(SEARCH_HELP)
@period_options
@click.option("--limit", type=click.IntRange(1), default=50, show_default=True, help="Show at most this many.")
@pass_settings
def search(
    settings: CliSettings,
    reference: str | None,
    metadata: dict[str, str],
    begin: str | None,
    end: str | None,
    limit: int,
    *,
    zone: str,
) -> int:
    """Find transfers, and legs of transactions, by reference or metadata; newest first.

    \b
    raftpay search --metadata order=17
    raftpay search --reference "invoice 2041"

    The whole text must match, with its case. For accounts, `raftpay account list` has the same options.
    """
    if not reference and not metadata:
        raise click.UsageError("expected --reference TEXT or --metadata KEY=VALUE")
    time_range = parse_period(*in_zone(settings, zone, begin, end))
    query = TransferQuery(
        reference, time_from=time_range.first, time_to=time_range.last, newest_first=True, metadata=metadata or None
    )
    with open_client(settings, follows_switch=True) as client:
        records, has_more = fetch_up_to(client.iter_transfers, query, limit)
        steps = [] if settings.is_json else _with_whole_holds(client, records)
    value = {"transfers": [record_json(record) for record in records], "has_more": has_more}
    emit(value, is_json=settings.is_json, table=lambda: [steps_table(steps) if records else "No transfer matches."])
    if has_more:
        say(f"There are more than {limit}: narrow it down with --from, --to, or raise --limit.")
    return ExitCode.OK


def _with_whole_holds(client: Client, records: list[TransferRecord]) -> list[TransferRecord]:
    """The row of a hold that was adjusted reads as voided. Only a lookup tells that the hold goes on."""
    holds = filter(None, client.lookup_transfers([*{one.hold_id for one in records if one.pending_status}]))
    whole = {hold.id: hold for hold in holds}
    found = {one.id: one for one in (whole.get(row.hold_id, row) if row.pending_status else row for row in records)}
    return sorted(found.values(), key=attrgetter("timestamp"), reverse=True)


def steps_table(records: list[TransferRecord]) -> Table:
    """records: holds as a lookup gives them."""
    shown = table("time (UTC)", "transfer", "from", "to", "amount", "details", right=["amount"], whole=["time (UTC)"])
    for one in records:
        day = f"value date {one.value_date}" if one.value_date else ""
        forced = "forced" if one.flags & TransferFlag.FORCED else ""
        details = "  ".join(filter(None, [_step_kind(one), forced, day, one.reference, format_metadata(one.metadata)]))
        amount = "" if one.flags & TransferFlag.ADJUST else format_money(one.amount, one.currency)
        shown.add_row(format_time_s(one.timestamp), one.id, one.debit_account, one.credit_account, amount, details)
    return shown


def _step_kind(one: TransferRecord) -> str:
    if one.flags & TransferFlag.ADJUST:
        return f"adjusts {one.hold_id} to {format_money(one.hold_total, one.currency)}"
    if one.target_id:
        kind = "reversal" if not one.hold_id else "post" if one.flags & TransferFlag.POST_PENDING else "void"
        return f"{kind} of {one.hold_id or one.target_id}"
    sums = {"captured": one.captured, "remaining": one.remaining}
    parts = (f"{format_money(minor, one.currency)} {name}" for name, minor in sums.items() if minor)
    return ", ".join([one.pending_status, *parts]) if one.pending_status else ""
