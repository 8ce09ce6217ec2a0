"""The `raftpay bench` commands, which run the benchmarks of raftpay_lab.bench, and print or compare their results.

A *load* is a named pattern of requests, such as `bulk` or `wallet`. A benchmark runs several loads in turn against the
user's own cluster, and its result has one *run* for each. A *payer* is one of a load's concurrent callers.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import click
import msgspec

from raftpay.client import NodeStatus
from raftpay.model.types import BATCH_ITEMS_MAX
from raftpay_cli.command import DefaultCommandGroup, Duration, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.interrupts import stop_on_interrupt
from raftpay_cli.output import emit, is_confirmed, say, table
from raftpay_cli.parts import Table, Text
from raftpay_cli.settings import CliSettings
from raftpay_lab.bench.accounts import CURRENCY, PREFIX, SHAPE_ACCOUNTS
from raftpay_lab.bench.comparison import RunDifference, differences, other_settings
from raftpay_lab.bench.loads import LOADS, PAYERS, WALLET, Load, resized
from raftpay_lab.bench.remarks import remarks_on
from raftpay_lab.bench.result_file import check_writable, read_result, write_result
from raftpay_lab.bench.results import BenchResult, LoadResult, NodeUse
from raftpay_lab.bench.runner import Bench
from raftpay_lab.drills.load import LoadTarget, run_load


def _result_tables(result: BenchResult) -> Iterator[Table | Text | str]:
    yield _latency_table(result)
    yield ""
    yield _cost_table(result)
    for run in result.runs:
        for remark in remarks_on(run):
            yield Text(f"{run.title}: {remark}", style="yellow")


def _latency_table(result: BenchResult) -> Table:
    columns = ["per second", "p50 ms", "p90 ms", "p99 ms", "p99.9 ms", "max ms"]
    shown = table("load", *columns, right=columns)
    for run in result.runs:
        latency = run.latency_ms
        percentiles = (latency.p50, latency.p90, latency.p99, latency.p999, latency.max)
        shown.add_row(run.title, f"{run.done_per_s:,.0f}", *map(_format_figure, percentiles))
    return shown


def _cost_table(result: BenchResult) -> Table:
    """Return a table of the CPU time and bytes used per transfer or account read, including the warm-up."""
    columns = ["leader\nCPU µs", "followers\nCPU µs", "bench\nCPU µs", "sent\nbytes", "written\nbytes"]
    shown = table("for each transfer or read", *columns, right=columns)
    for run in result.runs:
        leaders = [node for node in run.nodes if node.is_leader]
        followers = [node for node in run.nodes if not node.is_leader]
        cells = (
            _mean_per_transfer(run, leaders, lambda node: node.processor_s * 1e6),
            _mean_per_transfer(run, followers, lambda node: node.processor_s * 1e6),
            run.client_processor_s * 1e6 / run.done_in_all if run.done_in_all else None,
            _mean_per_transfer(run, leaders, lambda node: node.sent_bytes),
            _mean_per_transfer(run, run.nodes, lambda node: node.written_bytes),
        )
        shown.add_row(run.title, *map(_format_figure, cells))
    return shown


def _mean_per_transfer(run: LoadResult, nodes: Sequence[NodeUse], used: Callable[[NodeUse], float]) -> float | None:
    """Return the mean use of a resource per transfer on these nodes, or None if there are no nodes or transfers."""
    return sum(map(used, nodes)) / len(nodes) / run.done_in_all if nodes and run.done_in_all else None


def _comparison_tables(
    changes: Sequence[RunDifference], differing_settings: Sequence[str]
) -> Iterator[Table | Text | str]:
    """Yield the table of `bench compare`. Its column "chance" has the largest change that noise can explain."""
    numbers = ["before", "after", "change", "chance"]
    shown = table("load", "figure", *numbers, "", right=numbers, whole=["load", "figure"])
    for difference in changes:
        chance = "-" if difference.noise is None else f"± {difference.noise:.0%}"
        if difference.is_real:
            verdict = Text("differs", style="bold")
        elif difference.noise is None:
            verdict = Text("too short")
        else:
            verdict = Text("noise")
        shown.add_row(
            difference.load,
            difference.figure,
            _format_figure(difference.before),
            _format_figure(difference.after),
            f"{difference.change:+.0%}",
            chance,
            verdict,
        )
    yield shown
    if differing_settings:
        yield Text(f"Not measured alike: {'; '.join(differing_settings)}.", style="yellow")


def _format_figure(value: float | None) -> str:
    """Format a measurement with about three significant digits, or as "-" if it is missing."""
    if value is None:
        return "-"
    if value >= 100:
        return f"{value:,.0f}"
    if value >= 10:
        return f"{value:.1f}"
    return f"{value:.2f}"


# Each payer may need its own connection, and --rate runs on select(), which handles only 1,024 open files.
_PAYERS_MAX: Final = 500
# Roughly how much disk space one transfer takes, including history, ids and accounts.
_TRANSFER_BYTES: Final = 100


class BenchGroup(DefaultCommandGroup):
    """The group `bench`, which runs its subcommand `run` even if it gets no arguments at all."""

    default_command = "run"

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, args or [self.default_command])


@click.group(cls=BenchGroup, subcommand_metavar="[LOAD…] | run … | compare A B")
def bench() -> None:
    """Measure a cluster's throughput and latency, and what a transfer costs its nodes.

    \b
    raftpay bench                            the usual loads, each for ten seconds
    raftpay bench wallet                     an application's reads and writes, also over HTTP
    raftpay bench tasks --rate 2000          2,000 transfers a second: how long does each take?
    raftpay bench --out before.json          keep the figures, and a picture
    raftpay bench compare before.json after.json

    `raftpay bench run --help` lists the loads and all options.
    """


@bench.command("run")
@click.argument("loads", nargs=-1, type=click.Choice([*LOADS, WALLET.name]), metavar="[LOAD…]")
@click.option("--seconds", type=Duration(0.1, 86_400), default=10.0, show_default=True, help="Duration of each load.")
@click.option(
    "--accounts", type=click.IntRange(2, 1_000_000), default=10_000, show_default=True, help="Number of accounts."
)
@click.option(
    "--batch",
    type=click.IntRange(2, BATCH_ITEMS_MAX),
    help=f"Transfers per call, in batched loads.  [default: {BATCH_ITEMS_MAX}; batches: {LOADS['batches'].batch}]",
)
@click.option(
    "--payers",
    type=click.IntRange(1, _PAYERS_MAX),
    help=f"Concurrent calls, except for single.  [default: {PAYERS}; 1 in batched loads]",
)
@click.option(
    "--rate",
    type=click.FloatRange(min=1),
    metavar="N",
    help="Send this many transfers a second, even if the cluster falls behind.  [default: as fast as it answers]",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE.json",
    help="Write all figures here, for `compare`, and a picture beside it: FILE.svg.",
)
@click.option("--gateway", metavar="URL", help="Run the load wallet here too.  [default: that of `raftpay up`]")
@click.option("--yes", is_flag=True, help="Begin without asking.")
@pass_settings
def run(
    settings: CliSettings,
    /,
    loads: tuple[str, ...],
    seconds: float,
    accounts: int,
    batch: int | None,
    payers: int | None,
    rate: float | None,
    out: Path | None,
    gateway: str | None,
    yes: bool,
) -> int:
    """Run the named loads one after another. By default, run all except wallet.

    \b
    bulk          one client sends the largest batches
    batches       one client sends small batches
    tasks         many tasks share one client, each with one transfer at a time
    connections   the same, each with a connection of its own
    single        one transfer after the other
    reads         many tasks look up accounts
    cards         batches of holds, most of them posted a batch later
    marketplace   batches of chains of three over two hot accounts
    mixed         both, with expiry, reversals, balancing and retries
    wallet        balances, the last 20 payments, holds, captures and transactions

    Cards, marketplace and mixed have random UUIDs as ids, references and some refusals. They and wallet check every
    answer: a wrong one gives exit code 1. Wallet counts requests, and runs natively and then over HTTP.

    The transfers are between the accounts raftpay:bench:…, in the test currency XTS. They stay in the ledger for ever,
    with balances of zero, and slow down real payments, so the command asks first. Ctrl-C shows the results so far, and
    exits with 130.
    """
    chosen = _chosen_loads(settings, loads, batch=batch, payers=payers, gateway=gateway)
    if rate is not None:
        _check_rate(rate, chosen)
    if out is not None:
        check_writable(out)
    target = LoadTarget(settings.addresses(), settings.certificate(), settings.deadline_s)
    paying_s = seconds * sum(not load.is_reading for load in chosen)
    extra_accounts = len(SHAPE_ACCOUNTS) if any(load.has_merchants for load in chosen) else 0
    say(_describe_impact(run_load(_fetch_status(target)), accounts + extra_accounts, paying_s, rate))
    if not yes and not is_confirmed("Load this cluster?"):
        say("Nothing was sent.")
        return ExitCode.NOT_COMMITTED
    runner = Bench(
        target,
        chosen,
        accounts=accounts,
        seconds=seconds,
        per_s=rate,
        on_load=lambda load: say(f"{load} …"),
        # Skip a default load that the cluster rejects. For a load that the user has named, that is an error.
        on_rejected=None if loads else lambda load, error: say(f"{load.name} is skipped: {error}"),
    )
    result = run_load(_run_until_interrupted(runner), is_paced=rate is not None)
    verdict = ExitCode.REFUSED if any(measured.wrong_results for measured in result.runs) else ExitCode.OK
    code = settings.mark_done(_leftover_message(result), ExitCode.INTERRUPTED if result.is_stopped else verdict)
    emit(msgspec.to_builtins(result, str_keys=True), is_json=settings.is_json, table=lambda: _result_tables(result))
    if out is not None:
        write_result(out, result)
    say(_leftover_message(result))
    return code


def _chosen_loads(
    settings: CliSettings, names: Sequence[str], *, batch: int | None, payers: int | None, gateway: str | None
) -> list[Load]:
    """Return the named loads, or all but wallet if none is named. Wallet is also run over HTTP if possible."""
    # Wallet is the only valid name that is not in LOADS.
    chosen = [resized(LOADS.get(name, WALLET), batch, payers) for name in names or LOADS]
    if WALLET.name in names:
        chosen += _http_variant(settings, resized(WALLET, batch, payers), gateway)
    elif gateway is not None:
        raise click.UsageError("--gateway: only the load wallet runs over HTTP; name it")
    return chosen


def _check_rate(rate: float, loads: Sequence[Load]) -> None:
    for load in loads:
        if rate < load.batch:
            raise click.UsageError(f"--rate {rate:g}: {load.name} sends {load.batch:,} transfers a call; lower --batch")


@bench.command()
@click.argument("before", type=click.Path(path_type=Path, dir_okay=False, exists=True))
@click.argument("after", type=click.Path(path_type=Path, dir_okay=False, exists=True))
@pass_settings
def compare(settings: CliSettings, before: Path, after: Path) -> int:
    """Compare two files of `raftpay bench --out`, and show which differences are noise.

    A difference counts as noise if the variation within the two runs explains it. A machine's speed also varies between
    runs. So before you believe a small difference, run the first benchmark twice and compare those two results.
    """
    old = read_result(before)
    new = read_result(after)
    changes = list(differences(old, new))
    differing_settings = list(other_settings(old, new))
    value = {
        "differences": [{**msgspec.to_builtins(difference), "is_real": difference.is_real} for difference in changes],
        "other_settings": differing_settings,
    }
    emit(value, is_json=settings.is_json, table=lambda: _comparison_tables(changes, differing_settings))
    return ExitCode.OK


def _http_variant(settings: CliSettings, load: Load, gateway_option: str | None) -> list[Load]:
    """Return a list with the HTTP variant of the load, or an empty list if no usable gateway is known."""
    url = gateway_option or ""
    certificate = settings.certificate()
    if gateway_option is None and settings.cluster_id() is not None:
        with suppress(OSError):
            url = settings.config_path().with_name("gateway.url").read_text().strip()
    if not url.startswith(("http://", "https://")):
        requirement = "the URL of a gateway: pass one like --gateway https://pay1:7300"
    elif certificate is not None and certificate.suffix != ".token":
        requirement = "a token: pass --certificate NAME.token"
    elif find_spec("aiohttp") is None:
        requirement = "raftpay with the extra [server]"
    else:
        return [replace(load, name="wallet-http", title=f"{load.title}, over HTTP", gateway=url)]
    if gateway_option is not None:
        raise click.UsageError(f"--gateway {gateway_option}: the load needs {requirement}")
    say(f"The load over HTTP is skipped. It needs {requirement}.")
    return []


async def _fetch_status(target: LoadTarget) -> NodeStatus:
    async with target.client() as client:
        return await client.status()


def _describe_impact(status: NodeStatus, accounts: int, paying_s: float, rate: float | None) -> str:
    """Describe what the benchmark will add to which cluster, so that the user can notice a wrong cluster in time.

    `paying_s` is how long the benchmark will make transfers.
    """
    count = "as many transfers as it can" if rate is None else f"{rate:,g} transfers a second"
    transfers = f", and makes {count} between them for {paying_s:g} seconds" if paying_s else ""
    return (
        f"The cluster {status.cluster_id} has {status.accounts:,} accounts and {status.transfers:,} transfers. The "
        f"bench opens up to {accounts:,} accounts {PREFIX}… in the currency {CURRENCY}{transfers}. They stay in the "
        f"ledger for ever; a transfer takes about {_TRANSFER_BYTES} bytes on every node. Meanwhile real payments are "
        "slower."
    )


async def _run_until_interrupted(runner: Bench) -> BenchResult:
    """Run the benchmark. The first Ctrl-C ends it early with the results so far, and the second aborts it."""
    task = asyncio.ensure_future(runner.run())
    with stop_on_interrupt(task, runner.stop, say):
        try:
            return await task
        except asyncio.CancelledError:
            raise click.Abort from None


def _leftover_message(result: BenchResult) -> str:
    balances = "their balances are zero" if result.is_settled else "not all are at zero, and the next bench tries again"
    return f"The bench has left {result.left:,} transfers between its accounts {PREFIX}… in the ledger; {balances}."
