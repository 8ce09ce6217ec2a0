"""`raftpay holds`: the holds that are open."""

import click
from rich.table import Table

from raftpay.ledger import HoldsQuery, TransferRecord
from raftpay_cli.amounts import format_amount, format_money
from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger import fetch_up_to, open_client, record_json, report_not_found
from raftpay_cli.output import emit, format_time_s, say, table
from raftpay_cli.settings import CliSettings


@click.command(cls=CliCommand)
@click.argument("account_id", metavar="[ACCOUNT]", required=False)
@click.option("--limit", type=click.IntRange(1), default=100, show_default=True, help="Show at most this many.")
@pass_settings
def holds(settings: CliSettings, account_id: str | None, limit: int) -> int:
    """List the open holds, or those that debit or credit ACCOUNT. The one placed or changed last comes last."""
    with open_client(settings, follows_switch=True) as client:
        if account_id is not None and client.lookup_accounts([account_id]) == [None]:
            return report_not_found("account", account_id, settings)
        found, has_more = fetch_up_to(client.iter_open_holds, HoldsQuery(account_id or ""), limit)
    # One that has changed meanwhile can be on two pages.
    records = [*{one.id: one for one in found}.values()]
    value = {"holds": [record_json(one) for one in records], "has_more": has_more}
    emit(value, is_json=settings.is_json, table=lambda: [_holds_table(records) if records else "No hold is open."])
    if has_more:
        say(f"There are more than {limit}: raise --limit.")
    return ExitCode.OK


def _holds_table(records: list[TransferRecord]) -> Table:
    numbers = ["captured", "remaining"]
    shown = table("hold", "from", "to", *numbers, "expires (UTC)", right=numbers, whole=["expires (UTC)"])
    for one in records:
        amounts = format_amount(one.captured or 0, one.currency), format_money(one.remaining or 0, one.currency)
        expires = format_time_s(one.expires_at) if one.expires_at else "never"
        shown.add_row(one.id, one.debit_account, one.credit_account, *amounts, expires)
    return shown
