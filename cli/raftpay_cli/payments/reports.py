"""The reporting commands: `raftpay balances` sums accounts by prefix, and `raftpay statement` prints a statement.

A statement is printed page by page as it arrives from the cluster, so a long one needs little memory.

Both reports go either by *booking* time, when the ledger made a transfer, or by *value* date, the day on which it
counts for accounting. A report is *final* if it can never change, which takes value dates in a closed period. The
`PeriodLock` has the last closed day and the offset of the ledger's days from UTC.
"""

import io
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import date
from itertools import chain, takewhile
from typing import Any, Final

import click
import msgspec
from msgspec.structs import asdict

from raftpay.client.period_sums import PeriodSheet, PeriodTotals, Since
from raftpay.client.periods import Finality, Period, start_of_sums, statement_finality, sums_as_of, sums_finality
from raftpay.client.statement import Statement, StatementLine
from raftpay.model import ID_LENGTH_MAX, TIME_MAX, BalanceSheet, BalancesQuery, GroupTotals, PeriodLock
from raftpay.model.internal_accounts import FILES_ACCOUNT, NO_CURRENCY, RUNS_ACCOUNT
from raftpay.model.records import BalanceRecord
from raftpay.payment_files.csv_export import (
    GROUP_COLUMNS,
    LINE_COLUMNS,
    PERIOD_COLUMNS,
    PERIOD_SUMS,
    group_columns,
    groups_csv,
    lines_csv,
    pairs_text,
)
from raftpay.support.shell import shell_quote
from raftpay_cli.amounts import decimals, format_amount
from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger_client import open_client, record_json, report_not_found
from raftpay_cli.output import emit, emit_csv, format_time_s, json_lines, json_text, say, table
from raftpay_cli.parts import Table
from raftpay_cli.root import print_error
from raftpay_cli.settings import CliSettings
from raftpay_cli.streams import printable, write_error_of
from raftpay_cli.times import (
    as_usage_errors,
    by_option,
    finality_notice,
    in_zone,
    parse_period,
    period_options,
    zone_option,
)
lazy from raftpay.payment_files.iso20022 import camt
lazy from raftpay.payment_files.iso20022.camt import camt_entries, camt_head

# The text table of `balances` shows at most this many rows, because the library rich is slow to lay out large tables.
_TABLE_GROUPS_MAX = 1000


@click.command(cls=CliCommand)
@click.argument("prefix", default="")
@click.option(
    "--depth",
    type=click.IntRange(0, ID_LENGTH_MAX),
    default=0,
    help="Group the ids by this many parts: 2 puts eu:shop:17 under eu:shop. Default: one total.",
)
@click.option(
    "--from", "begin", metavar="DATE", help="Sum the period from this day or instant through --at, or until now."
)
@click.option("--at", metavar="DATE", help="A past instant, or the end of a day. UTC if no offset is given.")
@zone_option
@by_option
@click.option("--position", default="", help="Read the ledger at the position in an earlier answer's --json.")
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
    settings: CliSettings,
    prefix: str,
    depth: int,
    at: str | None,
    *,
    begin: str | None,
    zone: str,
    by: str,
    position: str,
    form: str,
) -> int:
    """Sum the accounts whose ids begin with PREFIX, or all, at one instant or for a period.

    \b
    raftpay balances customers:
    raftpay balances --depth 2 --at 2026-01-31 --by value
    raftpay balances --depth 1 --from 2026-01-01 --at 2026-01-31

    A balance is posted credits less posted debits. Closed accounts count. With --from, each line has the opening
    balance, the debits and credits of the period, and the closing balance.
    """
    if settings.is_json and form != "text":
        raise click.UsageError(f"--json and --format {shell_quote(form)} cannot be combined")
    limit = None if settings.is_json or form == "csv" else _TABLE_GROUPS_MAX
    # --zone applies only to booking times. Value dates are days of the ledger.
    if by == "booking":
        begin, at = in_zone(settings, zone, begin, at)
    with as_usage_errors():
        query = sums_as_of(BalancesQuery(prefix, depth, position=position, limit=limit), at, by_value=by == "value")
        since = None if begin is None else start_of_sums(query, begin, by_value=by == "value")
    with open_client(settings, follows_switch=True) as client:
        lock = client.period()
        finality = sums_finality(lock, query)
        notice = finality_notice(lock, finality)
        if form == "csv":
            if since is None:
                has_accounts = _emit_balances_csv(GROUP_COLUMNS, client.iter_balance_pages(query))
            else:
                has_accounts = _emit_balances_csv(PERIOD_COLUMNS, client.iter_period_balance_pages(query, since))
            if notice and not finality.is_final:
                say(notice)
        else:
            sheet = client.balances(query) if since is None else client.period_balances(query, since)
            has_accounts = bool(sheet.items)
            value = _balances_json(sheet, finality)
            emit(value, is_json=settings.is_json, table=lambda: _balance_tables(sheet, query, since, notice))
    if not has_accounts:
        which = f" that begins with {prefix!r}" if prefix else ""
        say(f"There {'was' if at else 'is'} no account{which}.")
    return ExitCode.OK


def _emit_balances_csv(columns: Sequence[str], pages: Iterator[Sequence[GroupTotals]]) -> bool:
    """Print the pages as they arrive, and return whether there was any row."""
    # There is always a first page, and it is empty only if there are no rows at all.
    first_page = next(pages)
    emit_csv(columns, (groups_csv(lines, decimals) for lines in chain([first_page], pages)))
    return bool(first_page)


def _balances_json(sheet: BalanceSheet | PeriodSheet, finality: Finality) -> dict[str, Any]:
    lines = [
        {**asdict(line), "balance": line.balance}
        | ({"closing": line.closing} if isinstance(line, PeriodTotals) else {})
        for line in sheet.items
    ]
    return {"balances": lines, "position": sheet.position, "time": sheet.time, **finality._asdict()}


def _is_register(line: GroupTotals) -> bool:
    """Return whether this row sums only the empty accounts in which `raftpay pay` records the files it has paid."""
    # Count how many of those two accounts fall into this row's group.
    register_accounts = sum(name.startswith(line.group) for name in (FILES_ACCOUNT, RUNS_ACCOUNT))
    sums = line.debits_pending, line.debits_posted, line.credits_pending, line.credits_posted
    return line.currency == NO_CURRENCY and line.accounts == register_accounts and not any(sums)


def _balance_tables(
    sheet: BalanceSheet | PeriodSheet, query: BalancesQuery, since: Since | None, notice: str
) -> Iterator[Table | str]:
    if not sheet.items:
        return
    sums = ("balance", "debits", "credits", "pending out", "pending in") if since is None else PERIOD_SUMS
    numbers = ("accounts", *sums)
    shown = table("group", "currency", *numbers, right=numbers)
    lines = [line for line in sheet.items if query.prefix or not _is_register(line)]
    for group, *cells in zip(*group_columns(lines, decimals), strict=True):
        shown.add_row(group or "(all)", *cells)
    yield shown
    if isinstance(since, date):
        yield f"By value date, from {since} through {query.value_date or 'today'}."
    elif since is not None:
        end = f"{format_time_s(query.at)} UTC" if query.at < TIME_MAX else "now"
        yield f"As booked from {format_time_s(since)} UTC until {end}."
    elif query.value_date:
        yield f"By value date, at the end of {query.value_date}."
    elif query.at < TIME_MAX:
        yield f"As booked until {format_time_s(query.at)} UTC."
    if notice:
        yield notice
    if sheet.cursor:
        yield f"These are only the first {_TABLE_GROUPS_MAX:,} groups. --format csv has all."


# The alignment of each column of a text statement, as in a format string: time, out, in, balance, transfer, with, kind
# and code. The last column, the reference, is not padded.
_ALIGNMENTS: Final = "<>>><<<>"


@click.command(cls=CliCommand)
@click.argument("account_id", metavar="ACCOUNT")
@period_options
@by_option
@click.option(
    "--format",
    "form",
    type=click.Choice(["text", "csv", "camt.053"], case_sensitive=False),
    default="text",
    show_default=True,
    help="csv has a row for each transfer, with the signed change and the balance after it. camt.053 is ISO 20022.",
)
@pass_settings
def statement(
    settings: CliSettings, account_id: str, begin: str | None, end: str | None, *, zone: str, by: str, form: str
) -> int:
    """Print a statement of ACCOUNT: opening balance, each transfer that moved money, totals, closing balance.

    --from 2026-01-01 --to 2026-01-31 covers all of January. By default the statement runs from the opening of the
    account to the start of this command. Pending transfers are not listed until they are posted (see `raftpay
    history`). With --by value, a back-dated transfer counts in the period of its value date. A statement is final only
    if it is by value date and its period is closed.

    The statement is printed while it is read. If its lines do not add up to the closing balance, it is still printed,
    and the exit code is 1. After any other failure the printed statement is incomplete.
    """
    if settings.is_json and form != "text":
        raise click.UsageError(f"--json and --format {shell_quote(form)} cannot be combined")
    # By value date, this only checks the dates. The period is made below, once the ledger's UTC offset is known.
    time_range = parse_period(begin, end) if by == "value" else parse_period(*in_zone(settings, zone, begin, end))
    with open_client(settings, follows_switch=True) as client:
        account = client.lookup_accounts([account_id])[0]
        if account is None:
            return report_not_found("account", account_id, settings)
        lock = client.period()
        # Only camt.053 needs the ledger's time.
        now_ns = 0
        if by == "value":
            with as_usage_errors():
                time_range = Period.by_value(begin, end, lock.offset_minutes)
        elif form == "camt.053":
            time_range = replace(time_range, offset_minutes=lock.offset_minutes)
        if form == "camt.053":
            # Read the statement's timestamp before its balances, so that they include everything up to that time.
            now_ns = client.clock().time
        report = Statement(client, account, time_range)
        finality = statement_finality(lock, time_range)
        if settings.is_json:
            _write_json(report, time_range, finality)
        elif form == "text":
            _write_text(report, time_range)
        elif form == "csv":
            _write_csv(report, time_range)
        else:
            _write_camt(report, now_ns)
    # If stdout has failed, not all pages were read, so the lines cannot be expected to add up.
    if write_error_of(sys.stdout) is None and (mismatch := _describe_mismatch(report)):
        print_error(mismatch)
        return ExitCode.REFUSED
    if not settings.is_json:
        _write_notice(lock, finality, form)
    return ExitCode.OK


def _write_notice(lock: PeriodLock, finality: Finality, form: str) -> None:
    """Say whether the statement is final. In a format for programs, only warn on stderr if it is not."""
    notice = finality_notice(lock, finality)
    if not notice:
        return
    if form == "text":
        _write(f"{notice}\n")
    elif not finality.is_final:
        say(notice)


def _describe_mismatch(report: Statement) -> str:
    """Return an error message if a fully read statement does not add up to its closing balance, or else ""."""
    debits, credits_ = report.difference()
    if not debits and not credits_:
        return ""
    return (
        f"the statement of {report.account.id} does not add up: opening balance and lines exceed the closing balance "
        f"by {debits} minor units of debits and {credits_} of credits, expected 0. If transfers with past dates were "
        "imported just now, run it again; otherwise the ledger is corrupt: run `raftpay check --deep`"
    )


def _pages_until_stdout_fails(report: Statement) -> Iterator[list[StatementLine]]:
    """Iterate over the statement's pages, but stop early once stdout fails, for example because the pipe was closed."""
    return takewhile(lambda _: write_error_of(sys.stdout) is None, report.pages())


def _write_csv(report: Statement, time_range: Period) -> None:
    places = decimals(report.account.currency)
    pages = _pages_until_stdout_fails(report)
    emit_csv(LINE_COLUMNS, (lines_csv(lines, time_range, places) for lines in pages))


def _write_camt(report: Statement, now_ns: int) -> None:
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8")
    units = {report.account.currency: decimals(report.account.currency)}
    _write(camt_head(report, units, now_ns=now_ns))
    for lines in _pages_until_stdout_fails(report):
        _write(camt_entries(lines, report.period, units))
    _write(camt.TAIL)


def _write_json(report: Statement, time_range: Period, finality: Finality) -> None:
    """Stream the statement to stdout as one JSON document, with each statement line on its own line of text."""
    account = report.account
    head = {
        "account": account.id,
        "currency": account.currency,
        "from": time_range.first,
        "to": _exclusive_end(time_range),
    }
    # The head is written without its closing brace, and the tail without its opening one, so they form one object.
    _write(json_text({**head, "opening": _balances(report.opening)})[:-1] + ', "lines": [')
    separator = "\n"
    for lines in _pages_until_stdout_fails(report):
        _write(separator + json_lines((_line_json(line, time_range) for line in lines), separator=",\n"))
        separator = ",\n"
    tail = {
        "line_count": report.line_count,
        "debits": report.debits,
        "credits": report.credits,
        "closing": _balances(report.closing),
        "is_good": not _describe_mismatch(report),
        **finality._asdict(),
    }
    _write("\n], " + json_text(tail)[1:] + "\n")


def _exclusive_end(time_range: Period) -> int:
    """Return the period's exclusive end in nanoseconds, or 0 if it has no end."""
    return 0 if time_range.last == TIME_MAX else time_range.last + 1


def _line_json(line: StatementLine, time_range: Period) -> dict[str, Any]:
    return {
        "direction": "debit" if line.is_debit else "credit",
        "counterparty": line.counterparty,
        "balance": line.balance,
        "transfer": record_json(line.transfer),
        "value_date": time_range.value_date(line.transfer),
    }


def _balances(record: BalanceRecord) -> dict[str, Any]:
    return {"balance": record.balance, **msgspec.structs.asdict(record)}


def _write_text(report: Statement, time_range: Period) -> None:
    """Print a statement as aligned text. The columns widen from page to page as their cells require."""
    account = report.account
    currency = report.account.currency
    begin = format_time_s(time_range.first) if time_range.first else "its opening"
    if _exclusive_end(time_range):
        end = f"before {format_time_s(time_range.last + 1)}"
    elif report.closing.timestamp < time_range.first:
        end = f"now, last changed {format_time_s(report.closing.timestamp)}"
    else:
        end = f"its last change, {format_time_s(report.closing.timestamp)}"
    span = f"from {begin} to {end}, UTC"
    when = "time (UTC)"
    if time_range.days:
        span = f"by value date, from {time_range.days[0] or 'the first'} through {time_range.days[1] or 'today'}"
        when = "value date"
    _write(f"Statement of {account.id}, {currency}, {span}\n\n")
    opening = format_amount(report.opening.balance, currency)
    out = format_amount(report.closing.debits_posted - report.opening.debits_posted, currency)
    in_ = format_amount(report.closing.credits_posted - report.opening.credits_posted, currency)
    closing = format_amount(report.closing.balance, currency)
    # Leave room for the totals, which are written last.
    widths = [0, len(out), len(in_), len(closing), 0, 0, 0, 0]
    # These first rows are written together with the first page, so that they get its widths.
    rows = [[when, "out", "in", "balance", "transfer", "with", "kind", "code", "reference"]]
    rows.append(["", "", "", opening, "opening balance"])
    for lines in _pages_until_stdout_fails(report):
        _write_rows([*rows, *(_statement_cells(line, time_range) for line in lines)], widths)
        rows = []
    totals = (format_amount(report.debits, currency), format_amount(report.credits, currency))
    _write_rows([*rows, ["", *totals, closing, "totals, closing balance"]], widths)
    _write(
        f"\n{report.line_count} {'line' if report.line_count == 1 else 'lines'}.{_describe_holds(report, currency)}\n"
    )


def _statement_cells(line: StatementLine, time_range: Period) -> list[str]:
    """Return a statement line's cells. If the transfer has a value date, the last cell also gives its other date."""
    transfer = line.transfer
    currency = line.transfer.currency
    amount = format_amount(transfer.amount, currency)
    numbers = (amount if line.is_debit else "", "" if line.is_debit else amount, format_amount(line.balance, currency))
    kind = line.kind
    code = str(transfer.code)
    when = format_time_s(transfer.timestamp)
    other_date = f"(value date {transfer.value_date})"
    if time_range.days:
        when, other_date = str(time_range.value_date(transfer)), f"(booked {when} UTC)"
    text = "  ".join(
        filter(None, (transfer.reference, pairs_text(transfer.metadata), other_date if transfer.value_date else ""))
    )
    return [when, *numbers, transfer.id, line.counterparty, kind, code, printable(text)]


def _write_rows(rows: list[list[str]], widths: list[int]) -> None:
    """Write a page of a statement, and widen `widths` as far as it needs. A row's last cell is free text."""
    for row in rows:
        for column, cell in enumerate(row[:-1]):
            widths[column] = max(widths[column], len(cell))
    lines = []
    for *cells, text in rows:
        padded = (f"{cell:{side}{width}}" for cell, side, width in zip(cells, _ALIGNMENTS, widths, strict=False))
        lines.append("  ".join([*padded, text]).rstrip() + "\n")
    _write("".join(lines))


def _describe_holds(report: Statement, currency: str) -> str:
    """Return a sentence on the amounts that are reserved by holds at the statement's end, or "" if there are none."""
    closing = report.closing
    if not closing.debits_pending and not closing.credits_pending:
        return ""
    out, in_ = (format_amount(amount, currency) for amount in (closing.debits_pending, closing.credits_pending))
    return f" Pending at the end: {out} out, {in_} in."


def _write(text: str) -> None:
    """Write to stdout and flush, so that the user sees each page as soon as it has been read."""
    sys.stdout.write(text)
    sys.stdout.flush()
