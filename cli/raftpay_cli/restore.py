"""`raftpay restore`: a new cluster with the books of a backup."""

import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import click
import msgspec

from raftpay.errors import ConfigError, Rejected
from raftpay.ledger import Ledger
from raftpay.ledger.window import WindowSizes
from raftpay.ops.probe import ask_all, is_listening
from raftpay.recovery.backups import Backups, History, open_backups
from raftpay.recovery.rebuilding import index_before
from raftpay.recovery.restoring import Restored, preview
from raftpay.recovery.restoring import restore as restore_cluster
from raftpay_cli.backup import identity_option, source_option
from raftpay_cli.command import Command, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit, facts, moment, say
from raftpay_cli.periods import nanoseconds
from raftpay_cli.settings import Settings

_SIZES = WindowSizes()
_DUE_SHOWN = 20


@click.command(cls=Command)
@source_option
@identity_option
@click.option("--to-index", type=click.IntRange(min=1), metavar="N", help="The books after log entry N.")
@click.option("--to-time", metavar="TIME", help="The books at that time: ISO 8601, UTC if no zone is given.")
@click.option("--before", metavar="TRANSFER_ID", help="The books before the log entry with that transfer.")
@click.option(
    "--founding", metavar="HEX", help="As `backup list` shows it. [default: that which goes on with the books]"
)
@click.option("--dry-run", is_flag=True, help="Rebuild the books and describe them, but write no data directory.")
@pass_settings
def restore(
    settings: Settings,
    url: str,
    identity: Path | None,
    to_index: int | None,
    to_time: str | None,
    before: str | None,
    founding: str | None,
    dry_run: bool,
) -> int:
    """Fill the empty data directories of all nodes in the cluster.toml from a backup.

    Everything that was backed up is restored, unless a point in time is given. The nodes may have other names and
    addresses than before, and there may be five instead of three; the cluster id stays. Nodes that still have the old
    books cannot join the new cluster.

    \b
    raftpay restore --from file:///mnt/backup --dry-run
    raftpay restore --from file:///mnt/backup --to-time 2026-01-31T12:00:00
    """
    points = sum(option is not None for option in (to_index, to_time, before))
    if points > 1:
        raise click.UsageError("--to-index, --to-time and --before exclude each other")
    config, backups = settings.cluster(), open_backups(url, identity)
    if points and config.standby is not None and not dry_run:
        raise ConfigError(
            f"{config.path} has a section [standby]: the nodes would go on with the backup, past the point that you "
            "want. Remove the section, and run this again. Nothing was written"
        )
    if not dry_run:
        check_none_runs({node.name: node.client for node in config.nodes.values()})
    history = _history(backups, config.cluster_id, founding)
    if history.cut_off and not points:
        way_out = (
            "Look for another copy of the backup, or for a node's disk; to go on without these entries, add "
            f"--to-index {history.end}"
            if config.standby is None
            else f"Run `raftpay backup now --to {url}` at the first cluster, then this again"
        )
        raise Rejected(f"{history.cut_off}. Nothing was written. {way_out}")
    index = history.end if to_index is None else to_index
    if to_time is not None or before is not None:
        say("Searching the log for that point")
        index = index_before(backups, history, _is_after(to_time, before), None, _SIZES)
    found, now_ns = history.recipe(index), time.time_ns()
    if dry_run:
        books = preview(backups, found, now_ns, sizes=_SIZES, on_damage=say)
    else:
        books = restore_cluster(backups, found, config, now_ns, sizes=_SIZES, on_damage=say)
        settings.settle(f"The books after entry {index:,} are restored.")
    emit(msgspec.to_builtins(books), is_json=settings.is_json, table=lambda: [facts(described(books))])
    if config.standby is None or dry_run:
        say(advice(books, is_restored=not dry_run))
    else:
        say("Start the nodes: they go on with what is backed up from now on. See `raftpay standby status`")
    return ExitCode.OK


def check_none_runs(addresses: Mapping[str, str]) -> None:
    """Their directories may be on other machines, so empty ones here do not show that the old cluster has stopped."""
    listening = ask_all(addresses, is_listening)
    if running := [f"{name} ({addresses[name]})" for name, is_running in listening.items() if is_running]:
        raise ConfigError(
            f"still running: {', '.join(running)}. Nothing was written: beside the old cluster the new one would be a "
            "second ledger, and each would accept payments that the other lacks. Stop all nodes first"
        )


def _history(backups: Backups, cluster_id: str, founding: str | None) -> History:
    if founding is not None:
        return backups.history(cluster_id, founding_number(founding))
    found = backups.history(cluster_id)
    if found.heir:
        raise Rejected(
            f"another cluster, founding {found.heir:x}, has taken over these books, and its backup is elsewhere. "
            "Restore from there: what was paid since is not here. To have the old books all the same, add --founding "
            f"{found.founding_id:x}"
        )
    return found


def founding_number(founding: str) -> int:
    """Raises click.BadParameter."""
    try:
        return int(founding, 16)
    except ValueError as error:
        raise click.BadParameter(f"{founding!r} is not a founding as `raftpay backup list` shows it") from error


def _is_after(to_time: str | None, transfer: str | None) -> Callable[[Ledger], bool]:
    """Whether the books are past the wanted point."""
    if to_time is not None:
        time_ns = nanoseconds(to_time)
        return lambda ledger: ledger.time > time_ns
    return lambda ledger: ledger.lookup_transfers([str(transfer)]) != [None]


def described(books: Restored) -> Iterator[tuple[str, str]]:
    yield "last log entry", f"{books.index:,}"
    yield "time of the books", moment(books.time)
    yield "accounts", f"{books.accounts:,}"
    yield "transfers", f"{books.transfers:,}"
    yield "holds that expire when it is opened", f"{len(books.due):,}"
    if books.due:
        more = f" and {len(books.due) - _DUE_SHOWN:,} more" if len(books.due) > _DUE_SHOWN else ""
        yield "", ", ".join(books.due[:_DUE_SHOWN]) + more


def advice(books: Restored, *, is_restored: bool) -> str:
    missing = (
        f"Payments acknowledged after {moment(books.time)} may be missing. Send them again under the same ids: what is "
        "in the books is not paid twice."
    )
    start = (
        "Start the nodes. They answer queries, and take payments once you run `raftpay open`."
        if is_restored
        else "Nothing was written."
    )
    return f"{start} {missing}"
