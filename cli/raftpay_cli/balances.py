"""`raftpay balances`: sums by prefix at one instant."""

from collections.abc import Iterator

import click
from msgspec.structs import asdict
from rich.table import Table

from raftpay.app.finality import sums_finality
from raftpay.app.periods import sums_as_of
from raftpay.ledger import ID_LENGTH_MAX, TIME_MAX, BalanceSheet, BalancesQuery, GroupTotals
from raftpay.ledger.internal import FILES_ACCOUNT, NO_CURRENCY, RUNS_ACCOUNT
from raftpay.payments.report_csv import GROUP_COLUMNS, group_cells
from raftpay_cli.amounts import decimals
from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger import open_client
from raftpay_cli.output import emit, emit_csv, format_time_s, say, table
from raftpay_cli.periods import as_usage_errors, by_option, in_zone, printed_notice, zone_option
from raftpay_cli.settings import CliSettings

# A table is measured before it is printed, which is slow.
_TABLE_GROUPS_MAX = 1000


@click.command(cls=CliCommand)
@click.argument("prefix", default="")
@click.option(
    "--depth",
    type=click.IntRange(0, ID_LENGTH_MAX),
    default=0,
    help="A line for each group of the first so many parts of the id, split at colons. Default: one total.",
)
@click.option("--at", metavar="DATE", help="A past instant, or the end of a day. UTC if no zone is given.")
@zone_option
@by_option
@click.option("--position", default="", help="From the --json of an earlier answer: read the same state of the ledger.")
@click.option(
    "--format",
    "form",
    type=click.Choice(["text", "csv"], case_sensitive=False),
    default="text",
    show_default=True,
    help=f"text shows the first {_TABLE_GROUPS_MAX:,} groups; csv and --json have all.",
)
@pass_settings
def balances(
    settings: CliSettings, prefix: str, depth: int, at: str | None, *, zone: str, by: str, position: str, form: str
) -> int:
    """Sum the accounts whose ids begin with PREFIX, or all, at one instant.

    \b
    raftpay balances customers:
    raftpay balances --depth 2 --at 2026-01-31 --by value

    A balance is posted credits less posted debits. Closed accounts count.
    """
    if settings.is_json and form != "text":
        raise click.UsageError(f"--json and --format {form} cannot be combined")
    limit = None if settings.is_json or form == "csv" else _TABLE_GROUPS_MAX
    if by == "booking":
        (at,) = in_zone(settings, zone, at)
    with as_usage_errors():
        query = sums_as_of(BalancesQuery(prefix, depth, position=position, limit=limit), at, by_value=by == "value")
    with open_client(settings, follows_switch=True) as client:
        lock = client.period()
        sheet = client.balances(query)
    finality = sums_finality(lock, query)
    notice = printed_notice(lock, finality)
    if form == "csv":
        emit_csv(GROUP_COLUMNS, (group_cells(line, decimals(line.currency)) for line in sheet.items))
        if notice and not finality.is_final:
            say(notice)
    else:
        lines = [{**asdict(line), "balance": line.balance} for line in sheet.items]
        value = {"balances": lines, "position": sheet.position, "time": sheet.time, **finality._asdict()}
        emit(value, is_json=settings.is_json, table=lambda: _balance_tables(sheet, query, notice) if lines else [])
    if not sheet.items:
        say(f"There {'was' if at else 'is'} no account" + (f" that begins with {prefix!r}." if prefix else "."))
    return ExitCode.OK


def _is_register(line: GroupTotals) -> bool:
    """Whether the line has only the empty accounts in which `raftpay pay` records its files."""
    own = sum(name.startswith(line.group) for name in (FILES_ACCOUNT, RUNS_ACCOUNT))
    sums = line.debits_pending, line.debits_posted, line.credits_pending, line.credits_posted
    return line.currency == NO_CURRENCY and line.accounts == own and not any(sums)


def _balance_tables(sheet: BalanceSheet, query: BalancesQuery, notice: str) -> Iterator[Table | str]:
    numbers = ("accounts", "balance", "debits", "credits", "pending out", "pending in")
    shown = table("group", "currency", *numbers, right=numbers)
    for line in sheet.items:
        if query.prefix or not _is_register(line):
            shown.add_row(line.group or "(all)", *group_cells(line, decimals(line.currency))[1:])
    yield shown
    if query.value_date:
        yield f"By value date, at the end of {query.value_date}."
    elif query.at < TIME_MAX:
        yield f"As booked until {format_time_s(query.at)} UTC."
    if notice:
        yield notice
    if sheet.cursor:
        yield f"These are only the first {_TABLE_GROUPS_MAX:,} groups. --format csv has all."
