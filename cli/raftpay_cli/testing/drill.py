"""The `raftpay drill` commands, which run the disaster drills of raftpay_lab.drills and print their reports.

A drill rehearses a disaster under load, and then checks the ledger. It makes its own test cluster, unless --live points
it at the user's. Each command here checks its options and creates a `DrillLog`, which collects what the drill observes.
It then passes `_run` the drill's body, a function that takes the folder for the drill's files.

In a `DrillLog`, `scope` is the sentence that describes the drill, and `step` is the number of payments between two of
its phases.
"""

import getpass
import os
import random
import socket
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import click
import msgspec

from raftpay.admin.drill_history import FOLDER_NAME, PastDrill, read_drill_history
from raftpay.admin.probe import TIMEOUT_S
from raftpay.config import load
from raftpay.errors import ConfigError
from raftpay.model.protocol.recovery import SILENCE_S_MIN
from raftpay.recovery.backup.repository import open_backups
from raftpay_cli.command import CliGroup, Duration, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit, key_value_table, say, styled_word, table
from raftpay_cli.parts import Table, Text
from raftpay_cli.recovery.backup import identity_option
from raftpay_cli.settings import CliSettings
from raftpay_cli.testing.demo import interrupted_by_signals
from raftpay_lab.drills.cluster_loss import choose_live_node, drill_quorum, drill_restore, drill_restore_live
from raftpay_lab.drills.faults import KINDS, FaultsOptions, drill_faults, isolate
from raftpay_lab.drills.gray_failure import ROLES, SICKNESSES, GrayOptions, drill_gray
from raftpay_lab.drills.load import live_payers
from raftpay_lab.drills.node_loss import drill_live_node, drill_new_node, drill_site, live_machines
from raftpay_lab.drills.report import DrillLog, DrillReport
from raftpay_lab.drills.report_page import (
    CASE_HEADS,
    ZONE_HEADS,
    amounts,
    case_row,
    lost_count,
    lost_words,
    outage,
    phases,
    placement_summary,
    subject,
    zone_row,
)
from raftpay_lab.drills.runner import PAGE_NAME, run_drill
from raftpay_lab.drills.standards import seconds
from raftpay_lab.drills.standby import check_follows, drill_new_switch, drill_promote, drill_switch
from raftpay_lab.drills.system import CUTOFF, DISASTERS
from raftpay_lab.drills.system.automatic_recovery import drill_cutoff, drill_harmless, drill_unattended
from raftpay_lab.drills.system.disasters import drill_system
from raftpay_lab.drills.system.sites import AutomationTimes
from raftpay_lab.drills.system.synchronous_failover import TIMES, drill_synchronous
from raftpay_lab.drills.zones import ZONE_FAULTS, ZONES
from raftpay_lab.drills.zones.cases import ZonesOptions, drill_zones
from raftpay_lab.drills.zones.placement import NODE_ZONES, RoundTrips

# The default timeouts of `drill system`. They are short, so that the drill soon reaches its automatic recovery.
_QUICK_TIMES: Final = AutomationTimes(silence_s=SILENCE_S_MIN, lease_s=8, replace_after_s=8)
# The default timeouts of `drill harmless`. They are long, as a restart may take half a minute on a busy machine.
_GENEROUS_TIMES: Final = AutomationTimes(silence_s=30, lease_s=15, replace_after_s=60)
# The key in click's `context.meta` under which the value of --operator is kept for `_run`.
_OPERATOR_KEY: Final = "raftpay.drill.operator"


@click.group(cls=CliGroup)
def drill() -> None:
    """Inject faults, and report the downtime and the loss.

    Each drill leaves a folder with its report: report.html for people, report.json for programs.
    """


def _time_options(defaults: AutomationTimes) -> Callable[[Callable[..., int]], Callable[..., int]]:
    """Return a decorator that adds --silence, --lease and --replace-after, named as the fields of AutomationTimes."""

    def add(function: Callable[..., int]) -> Callable[..., int]:
        for flag, name, minimum_s, meaning in (
            ("--replace-after", "replace_after_s", 2, "Silence before the spare replaces a voter."),
            ("--lease", "lease_s", 2, "The primary's lease_s."),
            ("--silence", "silence_s", SILENCE_S_MIN, "Silence before the standby promotes itself."),
        ):
            option = partial(click.option, flag, name, metavar="SECONDS", show_default=True, help=meaning)
            function = option(type=Duration(minimum_s, 3600), default=getattr(defaults, name))(function)
        return function

    return add


def _checked_times(time_options: Mapping[str, float]) -> AutomationTimes:
    times = AutomationTimes(**time_options, is_synchronous=False)
    # A standby promotes itself only after a silence of at least two leases (failover/auto_promotion.py).
    if times.silence_s < 2 * times.lease_s:
        raise click.UsageError(f"--silence: found {times.silence_s:g}, expected two leases: {2 * times.lease_s:g}")
    return times


out_option = click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help=f"Where reports are kept.  [default: {FOLDER_NAME}, beside the cluster.toml if there is one]",
)


def report_options(function: Callable[..., int]) -> Callable[..., int]:
    """Add the options --out and --operator, which every drill has."""

    def remember(context: click.Context, _parameter: click.Parameter, value: str | None) -> None:
        context.meta[_OPERATOR_KEY] = value or _login()

    operator_option = click.option(
        "--operator",
        callback=remember,
        expose_value=False,
        metavar="NAME",
        help="Who runs the drill, for its report.  [default: your login name]",
    )
    return out_option(operator_option(function))


def _login() -> str:
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except KeyError, OSError:  # The user in a container may have no login name.
        return f"uid {os.getuid()}"


payments_option = click.option(
    "--payments",
    type=click.IntRange(min=1),
    default=5_000,
    metavar="N",
    help="Payments before the disaster, and again after it. Not used with --live.  [default: 5000]",
)


live_option = click.option("--live", is_flag=True, help="Drill the cluster of your cluster.toml, not a test cluster.")


def _parse_kinds(
    known: Collection[str], _context: click.Context, _parameter: click.Parameter, value: str | None
) -> list[str] | None:
    """Parse --kinds into a list without duplicates, as a click callback. None means that it was not given."""
    if value is None:
        return None
    kinds = [kind.strip() for kind in value.split(",")]
    if unknown := [kind for kind in kinds if kind not in known]:
        raise click.BadParameter(f"there is no fault {unknown[0]!r}; there are {', '.join(known)}")
    return list(dict.fromkeys(kinds))


@drill.command(epilog="\b\nKinds of faults:\n" + "\n".join(f"{kind:<9} {meaning}" for kind, meaning in KINDS.items()))
@click.option(
    "--minutes", type=Duration(min=0), default=10.0, metavar="N", help="Duration of the drill.  [default: 10]"
)
@click.option(
    "--kinds",
    callback=partial(_parse_kinds, KINDS),
    metavar="KIND,…",
    help="The faults.  [default: all that this machine permits]",
)
@click.option("--nodes", type=click.Choice(["3", "5"]), default="3", help="Size of the cluster.  [default: 3]")
@click.option("--seed", type=int, metavar="S", help="Determines the faults and their targets.  [default: a new one]")
@report_options
@pass_settings
def faults(
    settings: CliSettings, minutes: float, kinds: list[str] | None, nodes: str, seed: int | None, out: Path | None
) -> int:
    """Inject faults into a test cluster under load.

    Faults follow one another. At the end every acknowledged payment must be in the ledger of every node, once,
    and the payments and reads of callers in Python and over HTTP must be linearizable. Each kind strikes at least
    once. The kinds cut, full and all-full need root. Your own clusters, network and disks are not touched.
    """
    # Enter private network and mount namespaces if the faults need them. This returns the kinds that can run here.
    kinds = isolate(kinds, say)
    seed = random.randrange(10**6) if seed is None else seed
    options = FaultsOptions(kinds, minutes, int(nodes), seed)
    drill_log = DrillLog("faults", f"Faults strike: {', '.join(kinds)} (seed {seed})", nodes=int(nodes))
    return _run(settings, drill_log, out, lambda folder: drill_faults(options, folder, drill_log, say))


@drill.command(
    epilog="\b\nKinds of sickness:\n" + "\n".join(f"{kind:<5} {how}" for kind, (how, _) in SICKNESSES.items())
)
@click.option(
    "--kinds", callback=partial(_parse_kinds, SICKNESSES), metavar="KIND,…", help="The sicknesses.  [default: all]"
)
@click.option("--on", "role", type=click.Choice(ROLES), help="The node to slow down.  [default: one after the other]")
@click.option("--nodes", type=click.Choice(["3", "5"]), default="3", help="Size of the cluster.  [default: 3]")
@click.option("--calm", type=Duration(5, 900), default=15.0, metavar="N", help="Time before each case.  [default: 15]")
@click.option(
    "--seconds",
    "sick_s",
    type=Duration(0, 900),
    default=30.0,
    metavar="N",
    help="Least duration of each sickness, before the p50 after it is measured.  [default: 30]",
)
@report_options
@pass_settings
def gray(
    settings: CliSettings,
    /,
    kinds: list[str] | None,
    role: str | None,
    nodes: str,
    calm: float,
    sick_s: float,
    out: Path | None,
) -> int:
    """Make a node sick without killing it, and time detection, diagnosis and healing.

    Each case takes a minute on a new test cluster, which gets 200 single payments a second. To pass, `raftpay doctor`
    must name the node and the cause within 30 s. By then a payer's median latency must be back within twice its healthy
    value, although the node is still sick. No payment may be lost, doubled or refused. Other work on this machine
    spoils the figures.
    """
    options = GrayOptions(kinds or list(SICKNESSES), [role] if role else ROLES, int(nodes), calm, sick_s)
    scope = f"The {' or a '.join(options.roles)} falls sick: {', '.join(options.kinds)}"
    drill_log = DrillLog("gray", scope, cluster_id="one for each case", nodes=options.nodes)
    return _run(settings, drill_log, out, lambda folder: drill_gray(options, folder, drill_log, say))


@drill.command()
@live_option
@payments_option
@report_options
@pass_settings
def node(settings: CliSettings, payments: int, live: bool, out: Path | None) -> int:
    """Lose the leader's machine, and replace it.

    The machine's disk is lost too, and clients keep paying meanwhile.

    Without --live the drill uses a test cluster. With --live it uses the cluster of your cluster.toml, and pays there
    in the test currency XTS, between its own accounts. If `raftpay up` runs that cluster, the drill kills and restarts
    the node itself. Otherwise it asks you to take the leader's machine away, and only measures.
    """
    drill_log = DrillLog("node", "The leader's machine is lost with its disk, and replaced", is_live=live)
    if not live:
        drill_log.step = payments
        return _run(settings, drill_log, out, lambda folder: drill_new_node(folder, drill_log, say))
    config = settings.cluster()
    view = settings.view(timeout_s=TIMEOUT_S)
    machines = live_machines(config, view, settings.certificate(), say)
    drill_log.cluster_id = config.cluster_id
    drill_log.nodes = len(machines.addresses)
    return _run(settings, drill_log, out, lambda _folder: drill_live_node(machines, drill_log, say))


@drill.command()
@payments_option
@report_options
@pass_settings
def site(settings: CliSettings, payments: int, out: Path | None) -> int:
    """Lose a whole zone without losing a payment.

    A test cluster has five nodes in three zones. Under load the leader's zone, with two nodes, falls silent and loses
    its disks. The other zones must go on with every acknowledged payment; then the two nodes are replaced.
    """
    scope = "Of five nodes in three zones, the leader's zone is lost with its two nodes and their disks"
    drill_log = DrillLog("site", scope, step=payments)
    return _run(settings, drill_log, out, lambda folder: drill_site(folder, drill_log, say))


@drill.command(
    epilog="\b\nKinds of faults:\n" + "\n".join(f"{kind:<8} {meaning}" for kind, meaning in ZONE_FAULTS.items())
)
@click.option(
    "--on", "lost_zones", type=click.Choice(ZONES), multiple=True, help="The zone to lose. Repeatable.  [default: each]"
)
@click.option(
    "--kinds", callback=partial(_parse_kinds, ZONE_FAULTS), metavar="KIND,…", help="The faults.  [default: all]"
)
@click.option(
    "--store",
    type=click.Choice(["there", "away"]),
    help="The backup store during a fault.  [default: one, then the other]",
)
@click.option(
    "--seconds", "fault_s", type=Duration(2, 900), default=3.0, metavar="N", help="Length of a fault.  [default: 3]"
)
@click.option(
    "--near-ms", type=click.IntRange(0, 200), default=2, metavar="MS", help="Round trip to the near zone.  [default: 2]"
)
@click.option(
    "--far-ms", type=click.IntRange(0, 200), default=30, metavar="MS", help="Round trip to the far zone.  [default: 30]"
)
@click.option(
    "--turns",
    type=click.IntRange(0, 100),
    default=3,
    metavar="N",
    help="How often the healthy cluster is timed with and without delays, for 6 s a turn.  [default: 3]",
)
@click.option(
    "--bucket",
    default="",
    metavar="URL",
    help="Back up to this s3:// prefix of a test server, which falls silent when away. A folder fails at once.",
)
@report_options
@pass_settings
def zones(
    settings: CliSettings,
    *,
    lost_zones: tuple[str, ...],
    kinds: list[str] | None,
    store: str | None,
    fault_s: float,
    near_ms: int,
    far_ms: int,
    turns: int,
    bucket: str,
    out: Path | None,
) -> int:
    """Lose each of three distant zones in turn.

    A test cluster has the recommended placement: two nodes in the main zone, one nearby and two far away, and an
    asynchronous backup. The drill first measures what the distance costs. Then a Python caller and an HTTP caller pay
    while each fault strikes each zone, with and without the backup store. The main and the near zone have a gateway
    and a relay. The HTTP caller also asks the second gateway if the first has not replied within 0.25 s.

    The report has the RPO and each caller's RTO for every case. The drill fails if a payment or a webhook is lost or
    doubled. It takes three minutes, and other work on this machine spoils the figures.

    \b
    raftpay drill zones
    raftpay drill zones --on main --kinds silence --store away --turns 0
    """
    options = ZonesOptions(
        zones=lost_zones or ZONES,
        faults=kinds or list(ZONE_FAULTS),
        stores_away=[store == "away"] if store else [False, True],
        fault_s=fault_s,
        round_trips=RoundTrips(near_ms, far_ms),
        turns=turns,
        bucket=_checked_bucket(bucket),
    )
    scope = (
        f"Of three zones, with round trips of {near_ms} and {far_ms} ms, these are lost in turn: "
        f"{', '.join(options.zones)} ({', '.join(options.faults)})"
    )
    drill_log = DrillLog("zones", scope, nodes=len(NODE_ZONES))
    return _run(settings, drill_log, out, lambda folder: drill_zones(options, folder, drill_log, say))


def _checked_bucket(url: str) -> str:
    if url and not url.startswith("s3://"):
        raise click.UsageError(f"--bucket: found {url!r}, expected s3://BUCKET/PREFIX")
    return url


@drill.command()
@live_option
@click.option("--from", "url", metavar="URL", help="Where the backup is.  [default: as in the cluster.toml]")
@identity_option
@click.option("--lazy", is_flag=True, help="With --live: restore as `raftpay restore --lazy` does.")
@payments_option
@report_options
@pass_settings
def restore(
    settings: CliSettings,
    payments: int,
    live: bool,
    url: str | None,
    identity: Path | None,
    out: Path | None,
    lazy: bool,
) -> int:
    """Lose all disks, and restore the ledger.

    Without --live the drill makes a test cluster with a continuous backup, and destroys it. With --live it only reads
    the cluster of your cluster.toml and its backup. It restores the backup into a temporary copy on this machine, as if
    your cluster had been lost when the drill began. It then compares the copy with the ledger that your cluster has in
    memory, and fails if the backup was more than 30 s behind.
    """
    if not live:
        if url is not None or identity is not None or lazy:
            raise click.UsageError("--from, --identity and --lazy are about the backup of a cluster in use: add --live")
        scope = "All disks of a cluster are lost at once, and its ledger is restored from the backup"
        drill_log = DrillLog("restore", scope, step=payments)
        return _run(settings, drill_log, out, lambda folder: drill_restore(folder, drill_log, say))
    config = settings.cluster()
    view = settings.view(timeout_s=TIMEOUT_S)
    if url is None and config.backup is None:
        raise ConfigError(f"{config.path} has no section [backup]: name the backup target with --from")
    source = url or (config.backup.target if config.backup else "")
    backups = open_backups(source, identity)
    live_node = choose_live_node(view, settings.certificate())
    scope = f"The backup is restored{' lazily' if lazy else ''} beside the running cluster, as if that had been lost"
    drill_log = DrillLog("restore", scope, cluster_id=config.cluster_id, is_live=True, target=source)
    return _run(settings, drill_log, out, lambda at: drill_restore_live(live_node, backups, at, drill_log, lazy))


@drill.command()
@payments_option
@report_options
@pass_settings
def quorum(settings: CliSettings, payments: int, out: Path | None) -> int:
    """Lose a majority of the disks, and recover from the last one.

    In a test cluster of three nodes, two lose their disks under load. `raftpay recover` then starts a new cluster from
    the third.
    """
    scope = "The majority of the disks is lost, and a new cluster starts from the last one"
    drill_log = DrillLog("quorum", scope, step=payments)
    return _run(settings, drill_log, out, lambda folder: drill_quorum(folder, drill_log, say))


@drill.command()
@live_option
@click.option(
    "--first",
    type=click.Path(path_type=Path, dir_okay=False, exists=True),
    metavar="PATH",
    help="With --live: the cluster.toml of the cluster that the standby follows.",
)
@payments_option
@report_options
@pass_settings
def switch(settings: CliSettings, payments: int, live: bool, first: Path | None, out: Path | None) -> int:
    """Move payments to a standby cluster.

    No payment may be lost, and clients that know both clusters must continue by themselves.

    Without --live both clusters are made for the drill. With --live the standby of your cluster.toml takes over
    permanently, as with `raftpay standby switch`, while the drill pays in the test currency XTS. The cluster named by
    --first stays read-only for ever.
    """
    drill_log = DrillLog(
        "switch", "A standby takes over from the cluster that it follows, while clients pay", is_live=live
    )
    if not live:
        drill_log.step = payments
        return _run(settings, drill_log, out, lambda folder: drill_new_switch(folder, drill_log, say))
    if first is None:
        raise click.UsageError("name both clusters: the standby with --config, the other with --first")
    config = settings.cluster()
    primary = load(first)
    view = settings.view(timeout_s=TIMEOUT_S)
    certificate = settings.certificate()
    standby = view.member_addresses
    if config.standby is None:
        raise ConfigError(f"{config.path} has no section [standby]: name the standby with --config")
    founding_id = check_follows(view, primary, certificate)
    where = ", ".join(primary.client_addresses)
    say(f"This ends cluster {primary.cluster_id} ({founding_id:x}) at {where} permanently.")
    drill_log.cluster_id = config.cluster_id
    drill_log.nodes = len(standby)
    drill_log.target = config.standby.source
    addresses = [*primary.client_addresses, *standby.values()]

    def body(_folder: Path) -> None:
        with live_payers(addresses, certificate) as payers:
            drill_switch(payers, standby, drill_log, say, certificate)

    return _run(settings, drill_log, out, body)


@drill.command()
@payments_option
@report_options
@pass_settings
def promote(settings: CliSettings, payments: int, out: Path | None) -> int:
    """Lose a cluster that has a standby.

    Both clusters are made for the drill. The primary is lost under load, and the standby is promoted. Payments that had
    not reached the backup are missing on the standby, and are sent again.
    """
    drill_log = DrillLog("promote", "A cluster is lost, and the standby that follows it is promoted", step=payments)
    return _run(settings, drill_log, out, lambda folder: drill_promote(folder, drill_log, say))


@drill.command(epilog="\b\nDisasters:\n" + "\n".join(f"{kind:<8} {meaning}" for kind, meaning in DISASTERS.items()))
@click.argument("disasters", nargs=-1, type=click.Choice(list(DISASTERS)), metavar="[DISASTER]…")
@click.option(
    "--seed", type=int, metavar="S", help="Determines the disasters, the orders and the moments.  [default: a new one]"
)
@click.option(
    "--unattended",
    is_flag=True,
    help="With a spare and an armed standby: two voters are destroyed, then their zone, and nobody types a command.",
)
@click.option("--synchronous", is_flag=True, help="With --unattended: two zones are lost in turn, and no payment is.")
@click.option("--bucket", default="", metavar="URL", help="With --synchronous: back up to this empty s3:// prefix.")
@_time_options(_QUICK_TIMES)
@report_options
@pass_settings
def system(
    settings: CliSettings,
    /,
    disasters: tuple[str, ...],
    seed: int | None,
    unattended: bool,
    synchronous: bool,
    bucket: str,
    out: Path | None,
    **time_options: float,
) -> int:
    """Let disasters strike a whole payment system.

    The drill makes two clusters with TLS, gateways, relays and an export. An application pays over HTTP, and keeps
    balances from webhooks. The disasters that you name strike in that order, or else three that the seed picks. After
    each, the drill recovers with the runbook's commands. It passes if application, receiver, export and ledger then
    agree to the cent, nothing is doubled, every loss was listed, and `raftpay status` has noticed.

    The disaster `cutoff` needs a lease and an armed standby, so it runs alone and only if you name it.

    \b
    raftpay drill system site
    raftpay drill system --seed 7
    raftpay drill system --unattended
    raftpay drill system --unattended --synchronous
    """
    chosen_seed = random.randrange(10**6) if seed is None else seed
    times = _checked_times(time_options)
    if synchronous or bucket:
        has_own_plan = bool(disasters) or times != _QUICK_TIMES
        if not (synchronous and unattended) or has_own_plan:
            raise click.UsageError("--synchronous needs --unattended, and no disasters or times. --bucket needs both")
        drill_log = DrillLog("system", f"Two zones are lost in turn, and no payment is ({TIMES}; seed {chosen_seed})")
        work = partial(
            drill_synchronous, TIMES, chosen_seed, drill_log=drill_log, say=say, target=_checked_bucket(bucket)
        )
        return _run(settings, drill_log, out, work)
    _check_system_options(disasters, is_unattended=unattended, has_own_times=times != _QUICK_TIMES)
    if CUTOFF in disasters:
        drill_log = DrillLog("system", f"The primary is cut off and keeps running ({times}; seed {chosen_seed})")
        return _run(settings, drill_log, out, lambda folder: drill_cutoff(times, chosen_seed, folder, drill_log, say))
    if unattended:
        scope = f"Two voters are lost, then their zone, with nobody on call ({times}; seed {chosen_seed})"
        drill_log = DrillLog("system", scope)
        return _run(
            settings, drill_log, out, lambda folder: drill_unattended(times, chosen_seed, folder, drill_log, say)
        )
    kinds = disasters or _pick_disasters(chosen_seed)
    scope = f"Disasters strike two clusters and their application: {', '.join(kinds)} (seed {chosen_seed})"
    drill_log = DrillLog("system", scope)
    return _run(settings, drill_log, out, lambda folder: drill_system(kinds, chosen_seed, folder, drill_log, say))


def _check_system_options(disasters: Collection[str], *, is_unattended: bool, has_own_times: bool) -> None:
    """Raise UsageError if `drill system` was given disasters or timeouts that the chosen drill would ignore."""
    if CUTOFF in disasters:
        if is_unattended or len(disasters) > 1:
            raise click.UsageError(f"{CUTOFF} runs alone: name no other disaster, and leave out --unattended")
        return
    has_unused_option = bool(disasters) if is_unattended else has_own_times
    if has_unused_option:
        raise click.UsageError(
            f"--unattended takes no disasters, and --silence, --lease and --replace-after need it or {CUTOFF}"
        )


def _pick_disasters(seed: int) -> list[str]:
    return random.Random(seed).sample([kind for kind in DISASTERS if kind != CUTOFF], k=3)


@drill.command()
@click.option(
    "--minutes", type=Duration(0, 1440, min_open=True), default=5.0, show_default=True, metavar="M", help="Duration."
)
@click.option("--seed", type=int, metavar="S", help="Determines the order of the events.  [default: a new one]")
@_time_options(_GENEROUS_TIMES)
@report_options
@pass_settings
def harmless(
    settings: CliSettings, /, minutes: float, seed: int | None, out: Path | None, **time_options: float
) -> int:
    """Check that everyday events cause no automatic recovery.

    The system of `drill system` gets a spare and an armed standby. It goes through rolling restarts, bulk payments,
    short partitions, outages of the backup target and maintenance. The drill fails on any replacement or promotion.
    """
    chosen_seed = random.randrange(10**6) if seed is None else seed
    times = _checked_times(time_options)
    drill_log = DrillLog(
        "harmless", f"{minutes:g} min of harmless events in two clusters ({times}; seed {chosen_seed})"
    )
    return _run(
        settings,
        drill_log,
        out,
        partial(drill_harmless, times, chosen_seed, drill_log=drill_log, say=say, minutes=minutes),
    )


@drill.command("list")
@out_option
@pass_settings
def list_drills(settings: CliSettings, out: Path | None) -> int:
    """Show all drills so far, oldest first."""
    folder = _reports_folder(settings, out)
    drills = read_drill_history(folder)
    value = [{"report": str(path), **msgspec.to_builtins(past)} for path, past in drills.items()]
    emit(value, is_json=settings.is_json, table=lambda: [_past_drills_table(drills)])
    if not drills:
        say(f"There is no report in {folder}.")
    return ExitCode.OK if drills else ExitCode.REFUSED


def _past_drills_table(drills: Mapping[Path, PastDrill]) -> Table:
    numbers = ["without payments", "lost"]
    shown = table("began (UTC)", "drill", "cluster", "", *numbers, "report", right=numbers, whole=["began (UTC)"])
    for path, past in drills.items():
        verdict = styled_word("ok") if past.is_good else Text("FAILED", style="bold red")
        began = past.began_at[:19].replace("T", " ")  # The ISO 8601 time, cut off after the seconds.
        cluster = past.cluster_id if past.is_live else "made for it"
        shown.add_row(began, past.drill, cluster, verdict, outage(past), lost_count(past), str(path.parent))
    return shown


def _reports_folder(settings: CliSettings, out: Path | None) -> Path:
    """Return the folder that has the reports of all drills: --out, or else a default beside any cluster file."""
    if out is not None:
        return out
    try:
        return settings.config_path().parent / FOLDER_NAME
    except ConfigError:
        return Path(FOLDER_NAME)


def _run(settings: CliSettings, drill_log: DrillLog, out: Path | None, body: Callable[[Path], None]) -> int:
    """Run a drill's `body` with a new folder, print the report, and return the exit code."""
    where = (
        f"uses your cluster {drill_log.cluster_id}"
        if drill_log.is_live
        else "makes its own clusters and touches no other"
    )
    drill_log.operator = click.get_current_context().meta[_OPERATOR_KEY]
    drill_log.host = socket.gethostname()
    say(f"{drill_log.scope}. This drill {where}.")
    with interrupted_by_signals():
        report, folder = run_drill(drill_log, _reports_folder(settings, out), body)
    code = ExitCode.OK if report.is_good else ExitCode.REFUSED
    settings.mark_done(f"The report of the drill is {folder / PAGE_NAME}.", code)
    emit(msgspec.to_builtins(report), is_json=settings.is_json, table=lambda: _report_parts(report, folder))
    return code


def _report_parts(report: DrillReport, folder: Path) -> Iterator[Table | Text]:
    yield key_value_table(_figures(report))
    if report.cases:
        cases = table(*CASE_HEADS, right=CASE_HEADS[2:])
        for case in report.cases:
            cases.add_row(*case_row(case))
        yield cases
    if report.zone_cases:
        zone_cases = table(*ZONE_HEADS, right=ZONE_HEADS[3:])
        for zone_case in report.zone_cases:
            zone_cases.add_row(*zone_row(zone_case))
        yield zone_cases
    checks = table("checked", "", "found")
    for finding in report.findings:
        checks.add_row(finding.claim, styled_word("ok" if finding.is_good else "differs"), finding.found)
    yield checks
    if report.is_good:
        yield Text("The drill passed.", style="bold green")
    else:
        yield Text(f"The drill FAILED. Logs and data of its nodes are in {folder}; keep them.", style="bold red")
    yield Text(f"Report: {folder / PAGE_NAME}")


def _figures(report: DrillReport) -> Iterator[tuple[str, str]]:
    """Yield the rows, each a label and a value, of the table that opens a drill's report."""
    yield from ((name.lower(), value) for name, value in subject(report))
    yield "longest time without payments", outage(report)
    for name, after, _ in phases(report):
        yield name.lower(), f"after {after}"
    yield "payments acknowledged", f"{report.acknowledged:,}"
    lost = report.lost
    which = f" ({amounts(lost)}), from the last {seconds(report.lost_age_s)}" if lost.count else ""
    yield lost_words(report), lost_count(report) + which
    yield from ((name.lower(), value) for name, value in placement_summary(report))
