"""`raftpay search`: find transfers by their reference or metadata."""

import click
from rich.table import Table

from raftpay.ledger import TransferQuery, TransferRecord
from raftpay_cli.amounts import show
from raftpay_cli.command import Command, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger import collect, open_client, record_value
from raftpay_cli.metadata import TO_SEARCH, metadata_option, words_of
from raftpay_cli.output import emit, say, second, table
from raftpay_cli.periods import period, period_options
from raftpay_cli.settings import Settings


@click.command(cls=Command)
@click.option("--reference", metavar="TEXT", help="Only those with exactly this reference.")
@metadata_option(TO_SEARCH)
@period_options
@click.option("--limit", type=click.IntRange(1), default=50, show_default=True, help="Show at most this many.")
@pass_settings
def search(
    settings: Settings, reference: str | None, metadata: dict[str, str], begin: str | None, end: str | None, limit: int
) -> int:
    """Find transfers, and legs of transactions, by reference or metadata; newest first.

    \b
    raftpay search --metadata order=17
    raftpay search --reference "invoice 2041"

    The whole text must match, with its case. For accounts, `raftpay account list` has the same options.
    """
    if not reference and not metadata:
        raise click.UsageError("expected --reference TEXT or --metadata KEY=VALUE")
    asked = period(begin, end)
    query = TransferQuery(
        reference, time_from=asked.first, time_to=asked.last, newest_first=True, metadata=metadata or None
    )
    with open_client(settings, follows_switch=True) as client:
        records, has_more = collect(client.iter_transfers, query, limit)
    value = {"transfers": [record_value(record) for record in records], "has_more": has_more}
    emit(value, is_json=settings.is_json, table=lambda: [_table(records) if records else "No transfer matches."])
    if has_more:
        say(f"There are more than {limit}: narrow it down with --from, --to, or raise --limit.")
    return ExitCode.OK


def _table(records: list[TransferRecord]) -> Table:
    shown = table("time (UTC)", "transfer", "from", "to", "amount", "details", right=["amount"], whole=["time (UTC)"])
    for one in records:
        target = one.target_id and f"of {one.target_id}"
        details = "  ".join(filter(None, [one.pending_status, target, one.reference, words_of(one.metadata)]))
        amount = show(one.amount, one.currency)
        shown.add_row(second(one.timestamp), one.id, one.debit_account, one.credit_account, amount, details)
    return shown
