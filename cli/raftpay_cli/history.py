"""`raftpay history ACCOUNT`: every transfer of an account with the balance after it."""

from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Any, Final

import click
import msgspec
from rich.table import Table

from raftpay.app.views import names_of
from raftpay.client import Client
from raftpay.client.paging import items_of
from raftpay.ledger import QUERY_LIMIT_MAX
from raftpay.ledger.records import AccountQuery, AccountRecord, BalanceRecord, Page, TransferRecord
from raftpay.ledger.types import TransferFlag
from raftpay_cli.amounts import format_amount
from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger import fetch_up_to, open_client, record_json, report_not_found
from raftpay_cli.output import emit, emit_csv, format_option, format_time, format_time_s, say, table
from raftpay_cli.periods import in_zone, parse_period, period_options
from raftpay_cli.settings import CliSettings

HISTORY_LIMIT: Final = 50
_CSV_COLUMNS: Final = ("time", "transfer", "with", "kind", "out", "in", "balance", "reference", "currency")
_MORE: Final = "There are more than {}: narrow it down with --from, --to, --code, --direction, or raise --limit."

# A change of an account: the balances after it, and its transfer. That is None if a pending one expired; or, with
# --local, if the node restarted between two answers and does not have it again yet.
HistoryLine = tuple[BalanceRecord, TransferRecord | None]


@click.command(cls=CliCommand)
@click.argument("account_id", metavar="ACCOUNT")
@period_options
@click.option("--code", type=click.IntRange(0, 65535), help="Only transfers with this code.")
@click.option("--direction", type=click.Choice(["debit", "credit"]), help="Only money going out, or coming in.")
@click.option("--oldest-first", is_flag=True, help="Show the oldest transfers first.")
@click.option(
    "--limit", type=click.IntRange(1), help=f"Show at most this many.  [default: {HISTORY_LIMIT}; all in CSV]"
)
@format_option
@pass_settings
def history(
    settings: CliSettings,
    account_id: str,
    begin: str | None,
    end: str | None,
    code: int | None,
    direction: str | None,
    oldest_first: bool,
    limit: int | None,
    is_csv: bool,
    zone: str,
) -> int:
    """Show the transfers of ACCOUNT, each with the balance after it."""
    if is_csv and settings.is_json:
        raise click.UsageError("--json and --format csv cannot be combined")
    time_range = parse_period(*in_zone(settings, zone, begin, end))
    query = AccountQuery(
        account_id,
        time_from=time_range.first,
        time_to=time_range.last,
        code=code,
        direction=direction or "",  # type: ignore[arg-type]  # a Choice of these
        newest_first=not oldest_first,
    )
    with open_client(settings) as client:
        record = client.lookup_accounts([account_id])[0]
        if record is None:
            return report_not_found("account", account_id, settings)
        if is_csv:
            rest = _lines(client, msgspec.structs.replace(query, limit=QUERY_LIMIT_MAX))
            rows = (
                [format_time(line[0].timestamp), *_cells(record, line), record.currency] for line in islice(rest, limit)
            )
            emit_csv(_CSV_COLUMNS, rows)
            if next(rest, None):
                say(_MORE.format(limit))
            return ExitCode.OK
        limit = limit or HISTORY_LIMIT
        lines, has_more = fetch_up_to(partial(_lines, client), query, limit)
    account = record
    value = {"account": account_id, "lines": [_line_value(line) for line in lines], "has_more": has_more}
    emit(value, is_json=settings.is_json, table=lambda: [_history_table(account, lines)])
    if has_more:
        say(_MORE.format(limit))
    return ExitCode.OK


def _lines(client: Client, query: AccountQuery) -> Iterator[HistoryLine]:
    return items_of(partial(_page, client), query, {})


def _page(client: Client, query: AccountQuery) -> Page[HistoryLine]:
    page = client.account_balances(query)
    ids = [change.transfer_id for change in page.items if change.transfer_id]
    found = dict(zip(ids, client.lookup_transfers(ids), strict=True)) if ids else {}
    return Page([(change, found.get(change.transfer_id)) for change in page.items], page.cursor)


def _line_value(line: HistoryLine) -> dict[str, Any]:  # Any: what json carries
    change, transfer = line
    return {
        "balances": msgspec.structs.asdict(change),
        "transfer": None if transfer is None else record_json(transfer),
    }


def _history_table(account: AccountRecord, lines: list[HistoryLine]) -> Table:
    numbers = ["out", "in", "balance"]
    shown = table("time (UTC)", "transfer", "with", "kind", *numbers, "reference", right=numbers, whole=["time (UTC)"])
    for line in lines:
        shown.add_row(format_time_s(line[0].timestamp), *_cells(account, line, nothing="-"))
    return shown


def _cells(account: AccountRecord, line: HistoryLine, *, nothing: str = "") -> list[str]:
    """Those from the transfer to its reference."""
    change, transfer = line
    after = format_amount(change.balance, account.currency)
    if transfer is None:
        kind = "not known" if change.transfer_id else "expired"
        return [change.transfer_id or nothing, nothing, kind, "", "", after, ""]
    amount = format_amount(transfer.amount, account.currency)
    if transfer.debit_account == account.id:
        return [transfer.id, transfer.credit_account, _history_kind(transfer), amount, "", after, transfer.reference]
    return [transfer.id, transfer.debit_account, _history_kind(transfer), "", amount, after, transfer.reference]


def _history_kind(transfer: TransferRecord) -> str:
    """The kind of movement. A mere reservation must not read as money moved."""
    if transfer.is_successor:
        return "pending, continued"
    if transfer.flags & TransferFlag.ADJUST:
        return "released to adjust"
    names = [name.removesuffix("_pending") for name in names_of(TransferFlag, transfer.flags)]
    if transfer.pending_status:
        names = [name for name in names if name != "pending"]
        return ", ".join(
            ["pending" if transfer.pending_status == "pending" else f"pending, {transfer.pending_status}", *names]
        )
    return ", ".join(names)
