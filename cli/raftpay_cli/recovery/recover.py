"""The `raftpay recover` commands, which start a new cluster from the surviving disks after a loss of quorum.

A recovery has two steps, so that a person decides. `recover plan` picks the best surviving disk, compares it with the
backup, and writes a plan file. The plan lists the *in-doubt* transfers: they are in that disk's log, but may never have
been committed. `recover apply` then fills the new cluster's empty data directories. The work is done in
raftpay.recovery.failover.quorum_loss; this module checks that it is safe, and advises the operator.

The option --to-index, which stops before a log entry that cannot be applied, is shared with `raftpay reconcile`.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import click
import msgspec
from msgspec.structs import replace

from raftpay.config import ClusterConfig
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.replica.failed_entries import LoggedItem
from raftpay.errors import ConfigError, Rejected, StorageError
from raftpay.recovery.backup.repository import open_backups
from raftpay.recovery.failover.backup_reach import BackupCheck, BackupReach, obstacles
from raftpay.recovery.failover.quorum_loss import RecoveryPlan, check_backups, execute_plan, make_plan, read_plan
from raftpay.recovery.reconcile.rollback_plan import make_rollback_plan
from raftpay.support.shell import shell_quote
from raftpay_cli.amounts import format_money, use_units
from raftpay_cli.command import CliGroup, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit, format_time, key_value_table, say, styled_word, table
from raftpay_cli.parts import Table
from raftpay_cli.recovery.backup import identity_option, try_cluster
from raftpay_cli.recovery.in_place import check_directories, move_advice
from raftpay_cli.recovery.restore import (
    advice_after_restore,
    check_none_runs,
    disarm_for,
    restored_facts,
    where_restored,
)
from raftpay_cli.settings import CONFIG_NAME, CliSettings

# How many of the requests that --to-index leaves out are listed in the table.
_UNAPPLIED_SHOWN: Final = 20

to_index_option: Final = click.option(
    "--to-index",
    type=click.IntRange(1),
    metavar="N",
    help="Read the old log only up to entry N, and list what follows. For an entry that cannot be applied.",
)


def unapplied_tables(items: Sequence[LoggedItem]) -> Iterator[Table | str]:
    """Yield a table of the requests that --to-index has left out, or nothing if there are none."""
    if items:
        hint = ", all of them in --json" if len(items) > _UNAPPLIED_SHOWN else ""
        yield f"Left out by --to-index: {len(items):,}{hint}"
        shown = table("entry", "by", "kind", "id", "from", "to", "minor units", right=["entry", "minor units"])
        for item in items[:_UNAPPLIED_SHOWN]:
            amount = "" if item.amount is None else f"{item.amount}"
            shown.add_row(f"{item.index}", item.by, item.kind, item.id, item.debit_account, item.credit_account, amount)
        yield shown


# The sizes of the blocks and segments of history. A rebuilt ledger must use the same sizes as the nodes.
_SIZES: Final = WindowSizes()
# How many in-doubt transfers the table lists. The plan file has all of them.
_IN_DOUBT_SHOWN: Final = 20


@click.group(cls=CliGroup)
def recover() -> None:
    """Recover from quorum loss with the surviving disks.

    If a majority of the disks still exists, start their nodes instead. Use this command with a majority only if all
    nodes stop at the same log entry, or if the disks are older copies (--rolled-back). Both `plan` and `apply` compare
    the disks with the backup, and say if you should use `raftpay restore` instead.
    """


def _backup_options(function: Callable[..., int]) -> Callable[..., int]:
    return click.option(
        "--from",
        "url",
        metavar="URL",
        help="The backup target of the old cluster, to compare the disks with. The target in the cluster.toml is "
        "compared too.",
    )(identity_option(function))


@recover.command()
@click.argument(
    "directories",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    nargs=-1,
    required=True,
    metavar="DIR…",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path, dir_okay=False),
    default=Path("recovery-plan.json"),
    show_default=True,
    metavar="FILE",
    help="Where to write the plan.",
)
@click.option(
    "--rolled-back",
    is_flag=True,
    help="Use this if the disks may be older copies, or have forked. The backup is used if it is more recent.",
)
@to_index_option
@_backup_options
@pass_settings
def plan(
    settings: CliSettings,
    directories: tuple[Path, ...],
    out: Path,
    url: str | None,
    identity: Path | None,
    to_index: int | None,
    rolled_back: bool,
) -> int:
    """Find the best surviving disk, and list the in-doubt transfers.

    Give all data directories that are left, or copies of them. Nothing in them is changed. To recover in place,
    first move them aside, such as n1 to n1-old: the plan records their paths, and `apply` needs empty directories.
    """
    targets = [target for target in (url, _configured_target(settings)) if target]
    if not rolled_back:
        recovery_plan = make_plan(directories, _SIZES, to_index=to_index, identity=identity, backup_urls=targets)
    elif to_index is None:
        recovery_plan = make_rollback_plan(directories, _SIZES, identity=identity, backup_urls=targets)
    else:
        raise click.UsageError("--rolled-back and --to-index exclude each other")
    recovery_plan = replace(recovery_plan, backups=check_backups(recovery_plan, targets, identity))
    try:
        with out.open("xb") as file:
            file.write(msgspec.json.format(msgspec.json.encode(recovery_plan)))
    except OSError as error:
        raise ConfigError(f"{out} cannot be written: {error.strerror}. Name another file with --out") from error
    settings.mark_done(f"The plan is written to {out}.")
    emit(msgspec.to_builtins(recovery_plan), is_json=settings.is_json, table=lambda: _plan_tables(recovery_plan))
    for line in _next_steps(settings, recovery_plan, out, identity):
        say(line)
    return ExitCode.OK


@recover.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False, exists=True), metavar="PLAN")
@_backup_options
@click.option(
    "--ignore-backup",
    is_flag=True,
    help="Continue although the backup is more recent than the disks, or cannot be read.",
)
@pass_settings
def apply(settings: CliSettings, file: Path, url: str | None, identity: Path | None, ignore_backup: bool) -> int:
    """Carry out a plan: fill the empty data directories of all nodes in the cluster.toml.

    The nodes get the ledger of the best surviving disk, and are read-only until `raftpay open`. The command is refused
    while any node of the old cluster answers, if the old disks have changed since the plan was made, or if the backup
    may have payments that the disks lack.
    """
    recovery_plan = read_plan(file)
    config = settings.cluster()
    if settings.given_addresses:
        check_none_runs(settings.named_addresses())
    # `found` is the plan's survey of the surviving disks, which includes the old cluster's members.
    old_nodes = {f"{name} of the old cluster": member.client for name, member in recovery_plan.found.members.items()}
    check_none_runs(old_nodes | {node.name: node.client for node in config.nodes.values()})
    check_directories(recovery_plan, file, config, identity)
    targets = [url, *(check.target for check in recovery_plan.backups), _configured_target(settings)]
    _try_mark_ends(targets, config.cluster_id)
    # Check the backups again, because the old cluster may have backed up more since the plan was made.
    checks = check_backups(recovery_plan, targets, identity)
    for check in obstacles(checks):
        # Not even --ignore-backup overrides the record that another cluster has taken over.
        if check.reach is BackupReach.REPLACED or not ignore_backup:
            raise Rejected(f"nothing was written. {_describe_check(check, recovery_plan)}")
    _disarm_standbys(checks, config.cluster_id, recovery_plan.found.founding_id, ignore_backup=ignore_backup)
    # Only --ignore-backup gets here with such a backup. The new nodes record that for `raftpay reconcile`.
    is_ahead = any(check.reach is BackupReach.FURTHER for check in obstacles(checks))
    restored = execute_plan(
        recovery_plan, config, time.time_ns(), sizes=_SIZES, identity=identity, is_backup_ahead=is_ahead
    )
    settings.mark_done(f"The ledger as of log entry {restored.index:,} is in the new directories.")
    emit(
        msgspec.to_builtins(restored),
        is_json=settings.is_json,
        table=lambda: [key_value_table(restored_facts(restored))],
    )
    for line in filter(None, [recovery_plan.caution, *_notes_after_apply(checks, config), where_restored(config)]):
        say(line)
    say(advice_after_restore(restored, is_restored=True))
    for line in _reconcile_steps(recovery_plan, identity):
        say(line)
    return ExitCode.OK


def _try_mark_ends(targets: Sequence[str | None], cluster_id: str) -> None:
    """Write the end markers into each backup target that can be reached.

    An end marker is an empty object that sorts last in its folder. A bucket's listing can end early, so only a listing
    that shows the marker proves that the backup has nothing more. An old backup may have no markers.
    """
    for target in dict.fromkeys(filter(None, targets)):
        with suppress(ConfigError, StorageError):
            open_backups(target, None).try_mark_all_ends(cluster_id)


def _disarm_standbys(checks: Sequence[BackupCheck], cluster_id: str, founding_id: int, *, ignore_backup: bool) -> None:
    """Keep the standbys of the checked targets from promoting themselves.

    If one may take over all the same, this raises Rejected, or only warns with `ignore_backup`.
    """
    # `disarm_for` suggests this option when it refuses. If it gets none, it only warns.
    override = "" if ignore_backup else "--ignore-backup"
    for check in checks:
        if check.reach is BackupReach.ABSENT:
            continue
        # Ignore a target that cannot be opened. Without --ignore-backup, `apply` has refused it already.
        with suppress(ConfigError):
            disarm_for("raftpay recover", check.target, cluster_id, founding_id, override=override)


def _configured_target(settings: CliSettings) -> str | None:
    """Return the backup target named in the cluster file, or None."""
    config = try_cluster(settings)
    return None if config is None or config.backup is None else config.backup.target


def _describe_check(check: BackupCheck, recovery_plan: RecoveryPlan) -> str:
    """Explain to the operator why a backup target blocks the recovery, and what to do about it."""
    restore = shell_quote("raftpay", "restore", "--from", check.target)
    match check.reach:
        case BackupReach.FURTHER:
            return (
                f"The backup at {check.target} may have payments that these disks lack: {check.found}. Stop all old "
                f"nodes, and restore it instead: `{restore}`, with --identity if it is encrypted. If that fails, "
                "check the key file and your access with `raftpay backup list`, which only reads. Only if the backup "
                "itself is damaged, apply the plan with --ignore-backup."
            )
        case BackupReach.REPLACED:
            return (
                f"The backup at {check.target} says that {check.found}. Recovering these disks would make a second "
                "ledger. Use that cluster, or restore its backup. `raftpay reconcile --old "
                f"{shell_quote(recovery_plan.found.best.path)}` lists what that cluster is missing."
            )
        case BackupReach.UNKNOWN:
            return (
                f"The backup at {check.target} may have payments that these disks lack, and cannot be compared with "
                f"them: {check.found}. Fix that and try again. If the backup is permanently lost, apply the plan "
                "with --ignore-backup."
            )
    # The remaining obstacle is BackupReach.ABSENT.
    return (
        f"The backup target {check.target} has no backup of this cluster. Mount it, or name the old one with --from. "
        "If there is no backup, apply the plan with --ignore-backup."
    )


def _next_steps(settings: CliSettings, recovery_plan: RecoveryPlan, out: Path, identity: Path | None) -> Iterator[str]:
    """Yield what the operator must know after `recover plan`: warnings, the possible loss, and the next command.

    If a backup blocks the recovery, the advice ends with that.
    """
    if recovery_plan.history_source:
        yield (
            f"The best disk is missing some history. The new nodes will fetch it from {recovery_plan.history_source}. "
            "If that backup is encrypted, they keep the key of --identity until they have fetched all history."
        )
    if recovery_plan.caution:
        yield recovery_plan.caution
    if recovery_plan.unseen_side:
        yield (
            f"These disks have forked from those of {', '.join(recovery_plan.unseen_side)}. If you have any of those "
            "disks, plan again with --rolled-back and all directories. Otherwise readers of events must undo and "
            "read again all events since the last recovery, or since the ledger began."
        )
    if blocking := obstacles(recovery_plan.backups):
        yield from (_describe_check(check, recovery_plan) for check in blocking)
        return
    for check in recovery_plan.backups:
        if check.reach is BackupReach.SOURCE:
            yield f"The recovery starts from the backup at {check.target}: {check.found}."
        else:
            yield f"The backup target {check.target} adds nothing to these disks: {check.found}."
    if not recovery_plan.backups:
        yield "No backup was compared with these disks. If the cluster had one, plan again with --from URL."
    yield _describe_loss(recovery_plan)
    if recovery_plan.unapplied:
        yield (
            f"Whoever sent entry {recovery_plan.unapplied[0].index} will send it again, and may stop the new "
            "cluster too. Stop that program, or revoke its access before `raftpay open`."
        )
    key_option = f" --identity {shell_quote(identity)}" if identity else ""
    command = f"raftpay recover apply {shell_quote(out)} --config"
    stop = "If you accept that, make sure that every old node is permanently stopped"
    config = try_cluster(settings)
    if config is not None and (moves := move_advice(recovery_plan, out, config, identity)):
        yield f"{stop}. To recover into the directories of another cluster file, run `{command} FILE{key_option}`."
        yield moves
        return
    path = CONFIG_NAME if config is None else settings.config_path()
    yield f"{stop}, then run `{command} {shell_quote(path)}{key_option}` with the file of the new cluster."


def _reconcile_steps(recovery_plan: RecoveryPlan, identity: Path | None) -> Iterator[str]:
    """Yield a `raftpay reconcile` command for each other group of disks that may have further payments."""
    if recovery_plan.others:
        yield "Once the ledger is open, bring back the payments that are only on other disks:"
    key = [] if identity is None else ["--identity", str(identity)]
    for side in recovery_plan.others:
        olds = [word for disk in side.survivors for word in ("--old", disk.path)]
        yield f"  {shell_quote('raftpay', 'reconcile', *olds, *key, '--apply')}"


def _notes_after_apply(checks: Sequence[BackupCheck], config: ClusterConfig) -> Iterator[str]:
    """Yield warnings about backups that were not compared or were ignored, and about an unfenced old cluster."""
    own_target = None if config.backup is None else config.backup.target
    if not checks:
        yield "No backup was compared with the old disks. If there is one, it may have more payments."
    for check in obstacles(checks):
        if check.reach is not BackupReach.ABSENT:
            command = shell_quote("raftpay", "reconcile", "--old", check.target, "--no-mistake")
            yield f"The backup at {check.target} was ignored. Once the nodes run, `{command}` lists its extra payments."
    if not any(check.target == own_target and check.reach is not BackupReach.ABSENT for check in checks):
        yield (
            f"{config.path} does not name a backup target of the old cluster, so `raftpay open` cannot fence it. Never "
            "start the old nodes again, and never restore their backup: that would make a second ledger."
        )


def _plan_tables(recovery_plan: RecoveryPlan) -> Iterator[Table | str]:
    numbers = ["last entry", "of term", "committed up to"]
    disks = table("node", "directory", *numbers, "", right=numbers, whole=["node"])
    for disk in recovery_plan.disks:
        cells = (disk.last_index, disk.last_term, disk.committed_index)
        verdict = styled_word("ok") if disk == recovery_plan.found.best and not recovery_plan.backup_source else ""
        disks.add_row(disk.node, disk.path, *(f"{cell:,}" for cell in cells), verdict)
    yield disks
    yield from unapplied_tables(recovery_plan.unapplied)
    if recovery_plan.doubtful:
        yield f"{len(recovery_plan.doubtful):,} transfers in doubt"
        shown = table("id", "from", "to", "amount", "time", right=["amount"])
        # `format_money` calls this function for the decimals of custom currencies, which the plan has recorded.
        use_units(recovery_plan.units.copy)
        for record in recovery_plan.doubtful[:_IN_DOUBT_SHOWN]:
            amount = format_money(record.amount, record.currency)
            shown.add_row(record.id, record.debit_account, record.credit_account, amount, format_time(record.timestamp))
        yield shown


def _describe_loss(recovery_plan: RecoveryPlan) -> str:
    """Explain which acknowledged payments the recovered ledger may lack, and what to do about in-doubt transfers."""
    if recovery_plan.is_rolled_back:
        lost = (
            "Payments that are on none of these disks and in no backup stay missing. Their senders must repeat them "
            "under the same ids, as in docs/recover/after-a-loss.md."
        )
        if not recovery_plan.complete_until:
            lost += " Nothing shows when the loss began, so the senders must compare all their payments."
    elif recovery_plan.complete_until:
        lost = (
            "The recovered ledger will have every payment that the old one had at "
            f"{format_time(recovery_plan.complete_until)}. Later ones may be missing: `raftpay reconcile` brings "
            "them back from other old disks. Without those, their senders must repeat them under the same ids, as in "
            "docs/recover/after-a-loss.md."
        )
    else:
        lost = (
            "These disks have no payment that is known to be committed. Any payment that was acknowledged may be "
            "missing: `raftpay reconcile` brings it back from other old disks. Without those, its sender must repeat "
            "it under the same id, as in docs/recover/after-a-loss.md."
        )
    if not recovery_plan.doubtful:
        return lost
    return (
        f"{lost}\nThe in-doubt transfers will be in the recovered ledger, though they may never have been committed. "
        "A sender who saw an error may have paid in another way. Ask the senders, and reverse any transfer that is "
        "now a duplicate: `raftpay transfer --reverse ID`."
    )
