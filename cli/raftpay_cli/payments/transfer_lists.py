"""The commands that list transfers: `raftpay holds`, `raftpay history` and `raftpay search`.

`holds` lists the open holds, `history` an account's activity with the balance after each line, and `search` the
transfers that have a given reference or metadata.

A hold that was adjusted or partly captured has several rows in the ledger: later rows release it and continue it
(`is_successor`), and `hold_id` links them to the original hold. `history` and the table of `search` show a hold once,
in its current state.

With `follows_switch`, the client also finds a standby that has taken over, if --address lists it.
"""

from itertools import batched, islice
from operator import attrgetter
from typing import Any, Final

import click
import msgspec

from raftpay.app.views import names_of
from raftpay.client import Client
from raftpay.model import QUERY_LIMIT_MAX, HoldsQuery, TransferFlag, TransferQuery, TransferRecord
from raftpay.model.records import ActivityLine, ActivityQuery, BalanceRecord
from raftpay.payment_files.csv_writer import csv_of_rows
from raftpay_cli.amounts import current_amount, format_amount, format_money
from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger_client import fetch_up_to, open_client, record_json, report_limit, report_not_found
from raftpay_cli.output import emit, emit_csv, format_option, format_time, format_time_s, say, table
from raftpay_cli.parts import Table
from raftpay_cli.payments.options import SEARCH_HELP, format_metadata, metadata_option
from raftpay_cli.settings import CliSettings
from raftpay_cli.times import in_zone, parse_period, period_options


@click.command(cls=CliCommand)
@click.argument("account_id", metavar="[ACCOUNT]", required=False)
@click.option("--limit", type=click.IntRange(1), default=100, show_default=True, help="Show at most this many.")
@pass_settings
def holds(settings: CliSettings, account_id: str | None, limit: int) -> int:
    """List all open holds, or those that debit or credit ACCOUNT, in the order in which they were last changed."""
    with open_client(settings, follows_switch=True) as client:
        if account_id is not None and client.lookup_accounts([account_id]) == [None]:
            return report_not_found("account", account_id, settings)
        fetched, has_more = fetch_up_to(client.iter_open_holds, HoldsQuery(account_id or ""), limit)
        # If the caller may see only the accounts with some prefix, `report_limit` says so and returns that prefix.
        visible_prefix = "" if account_id else report_limit(settings, client)
    # Remove duplicates, because a hold that changed while we were paging can appear on two pages.
    records = [*{hold.id: hold for hold in fetched}.values()]
    value = {"holds": [record_json(hold) for hold in records], "has_more": has_more, "limited_to": visible_prefix}
    emit(value, is_json=settings.is_json, table=lambda: [_holds_table(records) if records else "No hold is open."])
    if has_more:
        say(f"There are more than {limit}: raise --limit.")
    return ExitCode.OK


def _holds_table(records: list[TransferRecord]) -> Table:
    numbers = ["captured", "remaining"]
    shown = table("hold", "from", "to", *numbers, "expires (UTC)", right=numbers, whole=["expires (UTC)"])
    for hold in records:
        amounts = format_amount(hold.captured or 0, hold.currency), format_money(hold.remaining or 0, hold.currency)
        expires = format_time_s(hold.expires_at) if hold.expires_at else "never"
        shown.add_row(hold.id, hold.debit_account, hold.credit_account, *amounts, expires)
    return shown


HISTORY_LIMIT: Final = 50
_CSV_PAGE_ROWS: Final = 256
_HOLD_COLUMNS: Final = ("hold_amount", "held_out", "held_in")
_CSV_COLUMNS: Final = ("time", "transfer", "with", "kind", "out", "in", "balance", "reference", "currency")
_LINE_KEYS: Final = ("kind", "amount", "change", "counterparty", "transaction_id", "balance", "state", "held")
_LOOKUP_IDS: Final = 256
_MORE_NOTICE: Final = "There are more than {}: narrow it down with --from, --to, --code, --direction, or raise --limit."


@click.command(cls=CliCommand)
@click.argument("account_id", metavar="ACCOUNT")
@period_options
@click.option("--code", type=click.IntRange(0, 65535), help="Only transfers with this code.")
@click.option("--direction", type=click.Choice(["debit", "credit"]), help="Only money going out, or coming in.")
@click.option("--holds", "holds_only", is_flag=True, help="Only holds, whether they are open or have ended.")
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
    holds_only: bool,
    oldest_first: bool,
    limit: int | None,
    is_csv: bool,
    zone: str,
) -> int:
    """Show the payments and holds of ACCOUNT, each with the balance after it.

    A hold is one line, in its present state. It does not change the balance, and each capture has a line of its own.
    In CSV, `out` and `in` have only money that moved. A hold has its last amount in `hold_amount`, and what it still
    reserves in `held_out` or `held_in`.
    """
    if is_csv and settings.is_json:
        raise click.UsageError("--json and --format csv cannot be combined")
    time_range = parse_period(*in_zone(settings, zone, begin, end))
    query = ActivityQuery(
        account_id,
        time_from=time_range.first,
        time_to=time_range.last,
        code=code,
        direction=direction or "",  # type: ignore[arg-type]  # a Choice of these
        newest_first=not oldest_first,
        holds_only=holds_only,
    )
    with open_client(settings, follows_switch=True) as client:
        if client.lookup_accounts([account_id]) == [None]:
            return report_not_found("account", account_id, settings)
        if is_csv:
            all_lines = client.iter_account_activity(msgspec.structs.replace(query, limit=QUERY_LIMIT_MAX))
            pages = batched(map(_csv_row, islice(all_lines, limit)), _CSV_PAGE_ROWS, strict=False)
            emit_csv(_CSV_COLUMNS + _HOLD_COLUMNS, map(csv_of_rows, pages))
            # Any line that is left was cut off by --limit.
            if next(all_lines, None):
                say(_MORE_NOTICE.format(limit))
            return ExitCode.OK
        limit = limit or HISTORY_LIMIT
        lines, has_more = fetch_up_to(client.iter_account_activity, query, limit)
        value = {
            "account": account_id,
            "lines": _lines_json(client, lines) if settings.is_json else [],
            "has_more": has_more,
        }
    emit(value, is_json=settings.is_json, table=lambda: [_history_table(lines)])
    if has_more:
        say(_MORE_NOTICE.format(limit))
    return ExitCode.OK


def _lines_json(client: Client, lines: list[ActivityLine]) -> list[dict[str, Any]]:
    # Only a lookup says how much of a payment was refunded.
    ids = [line.transfer.id for line in lines if not line.state]
    found = (record for part in batched(ids, _LOOKUP_IDS, strict=False) for record in client.lookup_transfers(part))
    payments = {record.id: record for record in found if record}
    return [_line_json(line, payments.get(line.transfer.id, line.transfer)) for line in lines]


def _line_json(line: ActivityLine, transfer: TransferRecord) -> dict[str, Any]:
    sums = line.debits_pending, line.debits_posted, line.credits_pending, line.credits_posted
    return {name: getattr(line, name) for name in _LINE_KEYS} | {
        "balances": msgspec.structs.asdict(BalanceRecord(transfer.timestamp, *sums, transfer.id)),
        "transfer": record_json(transfer),
    }


def _history_table(lines: list[ActivityLine]) -> Table:
    numbers = ["out", "in", "balance"]
    shown = table("time (UTC)", "transfer", "with", "kind", *numbers, "reference", right=numbers, whole=["time (UTC)"])
    for line in lines:
        id_, counterparty, kind, *rest = _history_cells(line)
        if line.held:
            kind += f", {format_amount(line.held, line.transfer.currency)} held"
        shown.add_row(format_time_s(line.transfer.timestamp), id_, counterparty, kind, *rest)
    return shown


def _csv_row(line: ActivityLine) -> list[str]:
    currency = line.transfer.currency
    id_, counterparty, kind, out, in_, *rest = _history_cells(line)
    of_hold = ["", "", ""]
    if line.state:
        held = format_amount(line.held, currency)
        of_hold = [out, held, ""] if line.is_debit else [in_, "", held]
        out = in_ = ""
    return [format_time(line.transfer.timestamp), id_, counterparty, kind, out, in_, *rest, currency, *of_hold]


def _history_cells(line: ActivityLine) -> list[str]:
    """Return the cells of a history row: transfer id, counterparty, kind, out, in, balance and reference."""
    transfer = line.transfer
    amount = format_amount(abs(line.amount), transfer.currency)
    out, in_ = (amount, "") if line.is_debit else ("", amount)
    balance = format_amount(line.balance, transfer.currency)
    return [transfer.id, line.counterparty, _history_kind(transfer), out, in_, balance, transfer.reference]


def _history_kind(transfer: TransferRecord) -> str:
    """Return the text for the "kind" column. It marks holds as pending, so that they are not mistaken for payments."""
    if not transfer.flags:
        return ""
    names = [name.removesuffix("_pending") for name in names_of(TransferFlag, transfer.flags)]
    if transfer.pending_status:
        names = [name for name in names if name != "pending"]
        return ", ".join(
            ["pending" if transfer.pending_status == "pending" else f"pending, {transfer.pending_status}", *names]
        )
    return ", ".join(names)


@click.command(cls=CliCommand)
@click.option("--reference", metavar="TEXT", help="Only transfers with exactly this reference.")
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
        steps = [] if settings.is_json else _with_current_holds(client, records)
        visible_prefix = report_limit(settings, client)
    value = {
        "transfers": [record_json(record) for record in records],
        "has_more": has_more,
        "limited_to": visible_prefix,
    }
    emit(value, is_json=settings.is_json, table=lambda: [steps_table(steps) if records else "No transfer matches."])
    if has_more:
        say(f"There are more than {limit}: narrow it down with --from, --to, or raise --limit.")
    return ExitCode.OK


def _with_current_holds(client: Client, records: list[TransferRecord]) -> list[TransferRecord]:
    """Replace the rows of each hold by one record with its last, captured and remaining amounts, from a lookup."""
    hold_ids = {record.hold_id for record in records if record.pending_status}
    found = filter(None, client.lookup_transfers(list(hold_ids)))
    holds = {hold.id: msgspec.structs.replace(hold, amount=current_amount(hold)) for hold in found}
    # Several rows of one hold become one result.
    by_id = {}
    for record in records:
        current = holds.get(record.hold_id, record) if record.pending_status else record
        by_id[current.id] = current
    return sorted(by_id.values(), key=attrgetter("timestamp"), reverse=True)


def steps_table(records: list[TransferRecord]) -> Table:
    """Return a table of transfers. Pass holds in their current state, as `lookup_transfers` returns them."""
    shown = table("time (UTC)", "transfer", "from", "to", "amount", "details", right=["amount"], whole=["time (UTC)"])
    for record in records:
        day = f"value date {record.value_date}" if record.value_date else ""
        forced = "forced" if record.flags & TransferFlag.FORCED else ""
        details = "  ".join(
            filter(None, [_step_kind(record), forced, day, record.reference, format_metadata(record.metadata)])
        )
        amount = "" if record.flags & TransferFlag.ADJUST else format_money(record.amount, record.currency)
        shown.add_row(
            format_time_s(record.timestamp), record.id, record.debit_account, record.credit_account, amount, details
        )
    return shown


def _step_kind(record: TransferRecord) -> str:
    """Say what a transfer does, such as "post of h1" or "pending, 5.00 EUR remaining". A plain payment gives ""."""
    if record.flags & TransferFlag.ADJUST:
        return f"adjusts {record.hold_id} to {format_money(record.hold_total, record.currency)}"
    # The target of a post or a void is a row of a hold, and `hold_id` then names that hold. The target of a reversal is
    # a payment, so its `hold_id` is empty.
    if record.target_id:
        if not record.hold_id:
            kind = "reversal"
        elif record.flags & TransferFlag.POST_PENDING:
            kind = "post"
        else:
            kind = "void"
        return f"{kind} of {record.hold_id or record.target_id}"
    sums = {"captured": record.captured, "remaining": record.remaining}
    parts = (f"{format_money(minor, record.currency)} {name}" for name, minor in sums.items() if minor)
    return ", ".join([record.pending_status, *parts]) if record.pending_status else ""
