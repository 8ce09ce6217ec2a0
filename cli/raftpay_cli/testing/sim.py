"""The command `raftpay sim`, which runs the deterministic simulator on one or many seeds and reports failures.

A seed determines a whole run: the requests, the faults and their timing. For one seed the command prints that run's
counters. For many (--seeds or --for) it prints their sums, the *tally*, and how often each kind of fault has hit a node
in each role. A failed run is repeated with fewer faults, to find a short command that reproduces it.
"""

import os
import sys
from collections.abc import Iterator
from dataclasses import replace
from itertools import product
from typing import Any

import click
import msgspec

from raftpay_cli.command import CliCommand, Duration, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit, key_value_table, say, table
from raftpay_cli.parts import Table, Text
from raftpay_cli.settings import CliSettings
from raftpay_lab.sim.faults.injector import IMPOSSIBLE, KINDS, ROLES
from raftpay_lab.sim.scenarios import damage_everywhere, fleet_run
from raftpay_lab.sim.seed_search import SeedTally, cores, search, soak
from raftpay_lab.sim.simulation import SimOutcome, SimPlan, check_kinds, shrink, simulate
from raftpay_lab.sim.trace import RunCounts

# The summary lists untested pairs of fault and node role, such as "kill leader", only up to this many.
_MISSED_PAIRS_SHOWN_MAX = 12


def _parse_fault_numbers(
    _context: click.Context, _parameter: click.Parameter, value: str | None
) -> tuple[int, ...] | None:
    """Parse --only, as a click callback. None (not given) injects all faults of the seed, and () injects none."""
    if value is None:
        return None
    if value == "none":
        return ()
    try:
        return tuple(int(part) for part in value.split(","))
    except ValueError as error:
        raise click.BadParameter("expected numbers of faults, separated by commas") from error


def _parse_kinds(_context: click.Context, _parameter: click.Parameter, value: str) -> tuple[str, ...]:
    try:
        return check_kinds(value.split(","))
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


@click.command(cls=CliCommand)
@click.option("--seed", type=int, default=None, metavar="N", help="The seed, or the first one. [default: a fresh one]")
@click.option(
    "--seeds", type=click.IntRange(min=1), default=1, metavar="COUNT", help="Run this many seeds. [default: 1]"
)
@click.option("--for", "seconds", type=Duration(min=0), metavar="SECONDS", help="Run seeds for this long instead.")
@click.option("--jobs", type=click.IntRange(min=1), metavar="COUNT", help="With --for: processes. [default: all cores]")
@click.option("--nodes", type=click.Choice(["3", "5"]), default="3", help="Size of the cluster. [default: 3]")
@click.option("--requests", type=click.IntRange(min=1), default=300, help="Requests in each run. [default: 300]")
@click.option(
    "--faults",
    default="all",
    callback=_parse_kinds,
    metavar="KINDS",
    help=f"all, none or: {', '.join(KINDS)}. Not in all: damage, which strikes every disk at once.",
)
@click.option(
    "--only", callback=_parse_fault_numbers, metavar="NUMBERS", help="Inject only these of the seed's faults, or none."
)
@click.option("--no-spares", is_flag=True, help="Never add a spare to the cluster, as a quarter of the seeds do.")
@click.option("--synchronous", is_flag=True, help="Give every run a synchronous backup.")
@click.option(
    "--no-lasting-faults", is_flag=True, help="Skip the phase in which faults last and a majority must go on."
)
@click.option("--fleet", is_flag=True, help="Let impatient clients pay through a burst or faults. Goodput must return.")
@click.option("--trace", is_flag=True, help="Print every event of the run to stderr.")
@pass_settings
def sim(
    settings: CliSettings,
    seed: int | None,
    seeds: int,
    seconds: float | None,
    jobs: int | None,
    *,
    nodes: str,
    requests: int,
    faults: tuple[str, ...],
    only: tuple[int, ...] | None,
    no_spares: bool,
    synchronous: bool,
    no_lasting_faults: bool,
    fleet: bool,
    trace: bool,
) -> int:
    """Simulate a cluster under faults, from a seed.

    Real nodes run in one process on simulated clocks, network and disks, while clients move money. The rules of Raft
    are checked at every step, and the clients' history at the end. The same seed gives the same run. Exits with 1 if an
    invariant was violated, and then prints the invariant, the last events, and a command that replays the failure with
    as few faults as possible. With many seeds, only the first failure is explained. docs/internals/testing.md says what
    is simulated.
    """
    if fleet and (synchronous or damage_everywhere.KIND in faults):
        raise click.UsageError("a run with --fleet has no backup and no damage: leave out --synchronous and damage")
    first_seed = int.from_bytes(os.urandom(5), "big") if seed is None else seed
    plan = SimPlan(
        first_seed,
        int(nodes),
        requests,
        faults,
        only,
        spares=not no_spares,
        is_synchronous=synchronous,
        has_lasting_faults=not no_lasting_faults,
        has_fleet=fleet,
    )
    if seconds is not None:
        tally = soak(plan, seconds=seconds, jobs=jobs or cores(), report=say)
    elif seeds > 1:
        tally = search(iter(range(first_seed, first_seed + seeds)), plan, report=_report_failure)
    else:
        return _run_one(settings, plan, is_traced=trace)
    # Report only on the kinds of faults that could occur. A run with --fleet injects only some of them.
    kinds = faults
    if fleet:
        kinds = tuple(kind for kind in faults if kind in fleet_run.FAULT_KINDS)
    emit(_tally_json(tally, kinds), is_json=settings.is_json, table=lambda: _tally_tables(tally, kinds))
    if tally.failures:
        # The tally keeps only a summary of each failure, so run the first failed seed again to explain it.
        _explain_failure(simulate(replace(plan, seed=tally.failures[0].seed)))
    return ExitCode.REFUSED if tally.failed else ExitCode.OK


def _run_one(settings: CliSettings, plan: SimPlan, *, is_traced: bool) -> int:
    outcome = simulate(plan, _write_line if is_traced else None)
    _explain_failure(outcome)
    emit(_outcome_json(outcome), is_json=settings.is_json, table=lambda: _outcome_tables(outcome))
    return ExitCode.REFUSED if outcome.violation else ExitCode.OK


def _write_line(line: str) -> None:
    sys.stderr.write(line + "\n")


def _report_failure(outcome: SimOutcome) -> None:
    if outcome.violation:
        say(f"FAILED {outcome.plan.command()}\n  {outcome.violation}: {outcome.what}")


def _explain_failure(outcome: SimOutcome) -> None:
    """If the run violated an invariant, shrink it to the fewest faults that cause that, and print it on stderr."""
    if not outcome.violation:
        return
    say(f"seed {outcome.plan.seed} breaks a promise: {outcome.violation}\n  {outcome.what}")
    say("leaving out faults ...")
    shortest = shrink(outcome)
    for line in shortest.last_events:
        say(line)
    say(f"{shortest.violation}: {shortest.what}")
    for fault in shortest.faults:
        say(f"  fault {fault}")
    say(f"replay: {shortest.plan.command()}")


def _outcome_json(outcome: SimOutcome) -> dict[str, Any]:
    return {
        "command": outcome.plan.command(),
        "violation": outcome.violation,
        "what": outcome.what,
        "trace_digest": outcome.trace_digest,
        "simulated_s": outcome.simulated_s,
        "recovery_s": outcome.recovery_s,
        **msgspec.structs.asdict(outcome.counts),
        "faults": [str(fault) for fault in outcome.faults],
    }


def _outcome_tables(outcome: SimOutcome) -> Iterator[Table | Text | str]:
    yield key_value_table(
        [
            ("verdict", Text("ok", "green") if not outcome.violation else Text(outcome.violation, "bold red")),
            ("seed", str(outcome.plan.seed)),
            ("simulated", f"{outcome.simulated_s:.1f} s, the last {outcome.recovery_s:.1f} s without faults"),
            ("requests", f"{outcome.answered:,} answered, in {outcome.counts.commands:,} entries"),
            *_counter_rows(outcome.counts),
            ("faults", str(sum(outcome.coverage.values()))),
            ("trace", outcome.trace_digest),
        ]
    )


def _missed_pairs(tally: SeedTally, kinds: tuple[str, ...]) -> list[str]:
    """Return the combinations of fault and node role, such as "kill leader", that no run has exercised."""
    return [pair for pair in _possible_pairs(kinds) if not tally.faults.get(pair)]


def _possible_pairs(kinds: tuple[str, ...]) -> list[str]:
    return [f"{kind} {role}" for kind, role in product(kinds, ROLES) if (kind, role) not in IMPOSSIBLE]


def _tally_json(tally: SeedTally, kinds: tuple[str, ...]) -> dict[str, Any]:
    return {
        "seeds": tally.seeds,
        "failed": tally.failed,
        "failures": [{"command": failure.command, "violation": failure.violation} for failure in tally.failures],
        "simulated_hours": tally.simulated_s / 3600,
        **msgspec.structs.asdict(tally.counts),
        "answered_per_seed": tally.counts.answered / tally.seeds if tally.seeds else 0,
        "answered_min": tally.answered_min if tally.seeds else 0,
        "fully_answered": tally.fully_answered,
        "recovery_max_s": tally.recovery_max_s,
        "seeds_per_minute_per_core": tally.seeds_per_minute,
        "faults": tally.faults,
        "faults_unmet": _missed_pairs(tally, kinds),
    }


def _counter_rows(counts: RunCounts) -> list[tuple[str, str]]:
    """Return the event counters of one or many runs as pairs of a label and its text."""
    return [
        ("elections", f"{counts.elections:,}"),
        ("handovers", f"{counts.asides:,} by sick leaders"),
        ("desertions", f"{counts.desertions:,} of leaders that did not commit"),
        ("replacements", f"{counts.replacements:,} by spares"),
        ("starts", f"{counts.starts:,} of nodes, {counts.restarts:,} of them restarts"),
        (
            "refusals",
            f"{counts.refusals:,} starts refused because of a damaged disk, {counts.start_repairs:,} repaired",
        ),
        (
            "damage",
            f"{counts.damaged_everywhere:,} times on all disks at once, {counts.files_from_backup:,} files copied back",
        ),
        ("snapshots", f"{counts.snapshots_made:,} taken, {counts.snapshots_installed:,} installed from a leader"),
        ("table files", f"{counts.tables_written:,} written, {counts.tables_fetched:,} fetched from a peer"),
        ("restored", f"{counts.restored:,} states from snapshots, each compared"),
        (
            "logs",
            f"{counts.compactions:,} compactions, {counts.cuts:,} conflicting tails truncated, {counts.resets:,} "
            "restarted",
        ),
        (
            "scrubbing",
            f"{counts.scrubs:,} passes, {counts.scrub_found:,} damaged files found, {counts.scrub_repaired:,} "
            f"repaired, {counts.healed:,} disks intact again",
        ),
        ("ledgers", f"{counts.wrong_books:,} nodes stopped because their ledger had diverged"),
    ]


def _tally_tables(tally: SeedTally, kinds: tuple[str, ...]) -> Iterator[Table | Text | str]:
    answered = tally.counts.answered
    least = tally.answered_min
    yield key_value_table(
        [
            ("seeds", f"{tally.seeds:,}, {tally.seeds_per_minute:.0f} per minute and core"),
            ("failed", Text(str(tally.failed), "bold red" if tally.failed else "green")),
            ("simulated", f"{tally.simulated_s / 3600:.2f} hours"),
            (
                "requests",
                f"{answered:,} answered, {answered / max(1, tally.seeds):,.0f} per seed, at least {least:,}; "
                f"every request in {tally.fully_answered:,} seeds",
            ),
            *_counter_rows(tally.counts),
            ("recovery", f"at most {tally.recovery_max_s:.1f} s after the last fault"),
        ]
    )
    yield ""
    shown = table("fault", *ROLES, "all", right=(*ROLES, "all"), title="Faults by the role of the node that they hit")
    for kind in kinds:
        hits = [tally.faults.get(f"{kind} {role}", 0) for role in ROLES]
        shown.add_row(kind, *(f"{count:,}" for count in (*hits, sum(hits))))
    yield shown
    missed = _missed_pairs(tally, kinds)
    count = len(_possible_pairs(kinds))
    named = f"; not {', '.join(missed)}" if 0 < len(missed) <= _MISSED_PAIRS_SHOWN_MAX else ""
    yield f"{count - len(missed)} of {count} pairs of a fault and a role occurred{named}"
    for failure in tally.failures:
        yield Text(f"{failure.violation}: {failure.command}", "bold red")
