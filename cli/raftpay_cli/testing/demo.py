"""The command `raftpay demo`, which runs the failover demo of raftpay_lab.demo and prints its tables and chart.

The demo pays a generated file through a local cluster, kills the leader on the way, and then checks every payment. This
module only shows the progress and formats the `DemoResult`.
"""

import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Final

import click
import msgspec
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from raftpay.model import money
from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import console, emit, say, table
from raftpay_cli.parts import Table, Text
from raftpay_cli.settings import CliSettings
from raftpay_lab.charts.terminal_chart import Ink, columns_of, draw
from raftpay_lab.charts.timeline import merged
from raftpay_lab.demo.result import DemoResult
from raftpay_lab.demo.runner import (
    CLUSTER_NAME,
    PAYMENTS_MAX,
    PAYMENTS_MIN,
    PICTURE_NAME,
    RESULT_NAME,
    DemoListener,
    DemoOptions,
    run_demo,
)

OUT_DEFAULT: Final = "demo-out"
# The width of the chart if stdout is not a terminal.
_PLOT_WIDTH: Final = 80
_PLOT_WIDTH_MAX: Final = 132
_PLOT_HEIGHT: Final = 10

# The terminal style for each kind of element in the chart.
_INK_STYLES: Final = {
    Ink.PLAIN: "",
    Ink.BAR: "blue",
    Ink.AXIS: "dim",
    Ink.KILLED: "bold red",
    Ink.ELECTED: "yellow",
    Ink.STARTED: "magenta",
    Ink.CAUGHT_UP: "green",
    Ink.PAID: "bold",
}


@click.command(cls=CliCommand)
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path(OUT_DEFAULT),
    metavar="DIR",
    help=f"Where files, data and logs go; replaces what an earlier demo left there.  [default: {OUT_DEFAULT}]",
)
@click.option(
    "--payments",
    type=click.IntRange(PAYMENTS_MIN, PAYMENTS_MAX),
    default=100_000,
    metavar="N",
    help="How many payments.  [default: 100000]",
)
@click.option("--nodes", type=click.Choice(["3", "5"]), default="3", help="Size of the cluster.  [default: 3]")
@click.option("--seed", type=int, default=1, metavar="S", help="Determines the accounts and payments.  [default: 1]")
@click.option("--keep", is_flag=True, help="Keep the nodes' data too, not only their logs.")
@pass_settings
def demo(settings: CliSettings, out: Path, payments: int, nodes: str, seed: int, keep: bool) -> int:
    """Kill the leader under load, and prove that no payment is lost or doubled.

    Starts a local cluster, and pays a file of payments through it. After a third of the payments it kills the leader
    with SIGKILL. After two thirds it restarts that node, and waits until it has caught up. Then every payment is looked
    up and compared with the file, all balances are recomputed, and the ledgers of all nodes are compared. A few
    payments are flawed on purpose, and must be refused. Exits with 0 only if every check passes. Needs no network.

    Gaps and latencies are those that the payer saw, for whole batches. All processes share this machine, so the figures
    show how a failover goes, not how fast a cluster is.

    DIR keeps the figures (result.json), a chart (throughput.svg), the input, the refused lines and the nodes' logs.
    After --keep, `raftpay up --data DIR/cluster` runs that cluster again.
    """
    options = DemoOptions(out, payments=payments, nodes=int(nodes), seed=seed, is_kept=keep)
    with interrupted_by_signals(), _progress_listener() as listener:
        result = run_demo(options, listener)
    code = ExitCode.OK if result.is_good else ExitCode.REFUSED
    settings.mark_done(f"The demo's results are in {out / RESULT_NAME}.", code)
    emit(msgspec.to_builtins(result), is_json=settings.is_json, table=lambda: report_parts(result, out))
    return code


@contextlib.contextmanager
def interrupted_by_signals() -> Iterator[None]:
    """Make SIGTERM and SIGHUP act like Ctrl-C within the block, so that child processes are cleaned up."""

    def interrupt(_number: int, _frame: FrameType | None) -> None:
        os.kill(os.getpid(), signal.SIGINT)

    # Install the default SIGINT handler too, because a shell script starts background jobs with SIGINT ignored.
    handlers = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: interrupt}
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # Under nohup, SIGHUP stays ignored.
        handlers[signal.SIGHUP] = interrupt
    previous_handlers = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def _progress_listener() -> Iterator[DemoListener]:
    """Yield a listener that prints the demo's progress on stderr, with a progress bar if stderr is a terminal."""
    screen = console(is_error=True)
    if not screen.is_terminal:
        yield DemoListener(say=say, paid=lambda _done, _total: None)
        return
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=screen, transient=True) as progress:
        bar = progress.add_task("paid", visible=False, start=False)

        def paid(done: int, total: int) -> None:
            progress.start_task(bar)
            progress.update(bar, completed=done, total=total, visible=done < total)

        yield DemoListener(say=lambda message: progress.console.print(Text(message)), paid=paid)


def report_parts(result: DemoResult, out: Path) -> Iterator[Table | Text | str]:
    """Yield the parts of the demo's printed report. `out` is the demo's output folder, as the user typed it."""
    setting = result.setting
    yield Text(
        f"{setting.payments:,} payments through {setting.nodes} nodes, the leader killed on the way", style="bold"
    )
    yield ""
    yield from _plot(result)
    yield ""
    for make_table in (_timeline_table, _figures_table, _checks_table, _ledger_table):
        yield make_table(result)
        yield ""
    yield from _verdict(result, out)


def _plot(result: DemoResult) -> Iterator[Text]:
    """Yield the lines of a chart of the throughput over time, with marks for the steps of the failover."""
    screen = console()
    width = min(screen.width, _PLOT_WIDTH_MAX) if screen.is_terminal else _PLOT_WIDTH
    is_unicode = screen.is_terminal and (sys.stdout.encoding or "").lower().replace("-", "") == "utf8"
    series = merged(result.throughput, buckets_max=columns_of(width))
    for line in draw(series, result.marks, width=width, height=_PLOT_HEIGHT, is_unicode=is_unicode):
        yield Text.assemble(*((piece.text, _INK_STYLES[piece.ink]) for piece in line))


def _timeline_table(result: DemoResult) -> Table:
    failover = result.failover
    source = "a snapshot and the log" if failover.caught_up_from == "snapshot" else "the leader's log"
    events = [
        (0.0, "first acknowledgement", ""),
        (failover.killed_s, f"{failover.killed}, leader in term {failover.killed_term}, killed (SIGKILL)", "red"),
        (failover.elected_s, f"{failover.elected} elected leader, term {failover.elected_term}", "yellow"),
        (failover.started_s, f"{failover.killed} started again", "magenta"),
        (failover.caught_up_s, f"{failover.killed} has caught up from {source}", "green"),
        (failover.paid_s, "last payment acknowledged", ""),
    ]
    if (outage := failover.silence) is not None:
        events.append((outage.start_s, "last acknowledgement before the gap", ""))
        events.append((outage.end_s, "first acknowledgement after it", ""))
    shown = table(
        "time",
        "since the kill",
        "event",
        right=["time", "since the kill"],
        title="Timeline, from the first acknowledgement",
    )
    for at_s, what, style in sorted(events, key=lambda event: event[0]):
        since = f"{(at_s - failover.killed_s) * 1000:+,.0f} ms"
        shown.add_row(f"{at_s:.3f} s", since, Text(what, style=style))
    return shown


def _figures_table(result: DemoResult) -> Table:
    rates = result.payments_per_s
    latency = result.batch_latency
    shown = table("figure", "value", right=["value"], title="Figures, as the payer saw them")
    gap = result.longest_gap
    outage = result.failover.silence
    where = "" if gap is None else f", at {gap.start_s:.2f} s"
    shown.add_row(f"longest gap between acknowledgements{where}", Text(_format_ms(result.longest_gap_ms), style="bold"))
    shown.add_row("gap around the kill", _format_ms(None if outage is None else outage.length_s * 1000))
    shown.add_row("payments per second, overall", _format_rate(rates.overall))
    shown.add_row("  before the kill", _format_rate(rates.before))
    shown.add_row("  from the kill until caught up, the gap included", _format_rate(rates.during))
    shown.add_row("  after", "all was paid by then" if rates.after is None else _format_rate(rates.after))
    size = f"a request of {result.setting.batch} payments"
    shown.add_row(f"{size}, p50", _format_ms(latency.p50_ms))
    shown.add_row(f"{size}, p99", _format_ms(latency.p99_ms))
    shown.add_row(f"{size}, longest", _format_ms(latency.max_ms))
    return shown


def _checks_table(result: DemoResult) -> Table:
    shown = table("proof", "", "found", title="Proof, from the file and the nodes alone")
    for name, count in (("lost", result.lost), ("doubled", result.doubled)):
        shown.add_row(name, _pass_or_fail(is_good=count == 0), Text(f"{count:,}", style="bold"))
    for finding in result.findings:
        shown.add_row(finding.claim, _pass_or_fail(is_good=finding.is_good), finding.found)
    return shown


def _ledger_table(result: DemoResult) -> Table:
    numbers = ["accounts", "debits", "credits"]
    title = f"Ledger, the same on {len(result.digests)} nodes" if result.is_good else "Ledger"
    shown = table("currency", *numbers, "", right=numbers, title=title)
    for line in result.books:
        amounts = [_format_amount(amount, line.currency) for amount in (line.debits_posted, line.credits_posted)]
        shown.add_row(line.currency, f"{line.accounts:,}", *amounts, _pass_or_fail(is_good=line.is_balanced))
    return shown


def _verdict(result: DemoResult, out: Path) -> Iterator[Text]:
    failed = [finding for finding in result.findings if not finding.is_good]
    for finding in failed:
        yield Text(f"FAILED: {finding.claim}: {finding.found}", style="bold red")
    if failed:
        yield Text(f"The nodes' logs and data are in {out / CLUSTER_NAME}; keep them.", style="red")
    else:
        yield Text(
            f"Passed: {result.acknowledged:,} payments made once, {result.refused} flawed ones refused, "
            f"lost {result.lost}, doubled {result.doubled}.",
            style="bold green",
        )
    yield Text(f"Picture: {out / PICTURE_NAME}   figures: {out / RESULT_NAME}", style="dim")


def _format_amount(amount: int, currency: str) -> str:
    """Format minor units with thousands separators, such as "1,234.50"."""
    whole, point, decimals = money.format(amount, currency).partition(".")
    return f"{int(whole):,}{point}{decimals}"


def _pass_or_fail(*, is_good: bool) -> Text:
    return Text("ok", style="green") if is_good else Text("FAILED", style="bold red")


def _format_ms(value: float | None) -> str:
    if value is None:
        return "-"
    if value < 100:
        return f"{value:,.1f} ms"
    return f"{value:,.0f} ms"


def _format_rate(value: float | None) -> str:
    return "-" if value is None else f"{value:,.0f}"
