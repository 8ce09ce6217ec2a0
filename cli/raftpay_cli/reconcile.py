"""`raftpay reconcile`: what a recovery has lost, and how to bring it back without paying anybody twice."""

import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final, NamedTuple

import click
from rich.table import Table

from raftpay.errors import ConfigError
from raftpay.ledger.window import WindowSizes
from raftpay.ops.probe import TIMEOUT_S
from raftpay.recovery.backups import open_backups
from raftpay.recovery.comparing import Books, Fate
from raftpay.recovery.rebuilding import Rebuilt, rebuilt
from raftpay.recovery.reconciling import LostFiles, Summary
from raftpay.recovery.reconciling import reconcile as compare
from raftpay.recovery.survivors import survey, surviving_books
from raftpay.recovery.undoing import Undoing
from raftpay.storage.restore_point import read_restore_point
from raftpay_cli.amounts import show
from raftpay_cli.backup import identity_option
from raftpay_cli.command import Command, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.foundings import founding_number
from raftpay_cli.ledger import open_client
from raftpay_cli.output import emit, moment, say, table
from raftpay_cli.settings import Settings

_SIZES: Final = WindowSizes()
# Ids in a cell of the table; JSON has more of them.
_NAMED: Final = 3


@click.command(cls=Command)
@click.option(
    "--old",
    "olds",
    required=True,
    multiple=True,
    metavar="DIR|URL",
    help="A data directory of the old cluster (repeat it for all that are left), or a backup target.",
)
@identity_option
@click.option(
    "--founding",
    metavar="HEX",
    help="Which cluster in the backup target, as `backup list` shows it.  [default: the one that was restored]",
)
@click.option(
    "--new",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    metavar="DIR",
    help="The data directory of a stopped node of the new cluster.  [default: the running cluster]",
)
@click.option(
    "--csv",
    "file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Write the lost payments to FILE, for `raftpay pay`, and whatever else is missing to files beside it.",
)
@click.option(
    "--mistake",
    "mistakes",
    multiple=True,
    metavar="ID",
    help="A transfer or transaction that the restore was meant to undo, or an account with all its transfers. "
    "Repeatable; 'PREFIX*' names many.",
)
@click.option(
    "--unaffected",
    multiple=True,
    metavar="ACCOUNT",
    help="An account whose later payments did not depend on the mistakes. Repeatable.",
)
@click.option("--no-mistake", is_flag=True, help="The recovery was not meant to undo anything: bring everything back.")
@pass_settings
def reconcile(
    settings: Settings,
    olds: tuple[str, ...],
    identity: Path | None,
    founding: str | None,
    new: Path | None,
    file: Path | None,
    mistakes: tuple[str, ...],
    unaffected: tuple[str, ...],
    no_mistake: bool,
) -> int:
    """Compare the ledger before and after a recovery.

    Changes neither of them. Exits with 1 if anything is missing or differs.

    After a restore to an earlier point, nothing is written for `raftpay pay` until you name the mistakes. They are then
    left out, and so is every payment that may have depended on them.

    \b
    raftpay reconcile --old /mnt/n2-old --old /mnt/n3-old --csv lost.csv
    raftpay reconcile --old file:///mnt/backup/raftpay --mistake wire-17 --csv lost.csv
    """
    if no_mistake and mistakes:
        raise click.UsageError("--mistake and --no-mistake exclude each other")
    if unaffected and not mistakes:
        raise click.UsageError("--unaffected limits the effect of --mistake: name the mistakes too")
    with ExitStack() as opened:
        files = None if file is None else opened.enter_context(LostFiles(file))
        now = _running(settings, opened) if new is None else _stopped(new, opened)
        founding_id = now.origin_id if founding is None else founding_number(founding)
        read = opened.enter_context(_books(olds, identity, now.cluster_id, founding_id or None))
        old = read.replica.ledger
        if now.cluster_id != read.cluster_id:
            raise ConfigError(
                f"the old ledger belongs to cluster {read.cluster_id}, the new one to {now.cluster_id}. Nothing was "
                "compared: every payment of one would seem to be missing from the other"
            )
        suspicion = _suspicion(now, read, is_backup="://" in olds[0])
        undoing = _undoing(now, mistakes, unaffected, is_suspect=bool(suspicion) and not no_mistake)
        say(f"Comparing the ledgers up to {moment(old.time)}")
        found = compare(
            old, now.books, certain_until=read.complete_until, now_ns=time.time_ns(), files=files, undoing=undoing
        )
    code = ExitCode.OK if found.is_good else ExitCode.REFUSED
    if file is not None:
        settings.settle("The ledgers were compared, and the files are written.", code)
    emit(_value(found), is_json=settings.is_json, table=lambda: _tables(found))
    is_unnamed = undoing is not None and not undoing.is_named and not found.is_good
    for advice in (
        _name_the_mistakes(suspicion, files) if is_unnamed else _advice(found, files, _cluster_options(settings))
    ):
        say(advice)
    return code


class _Recovered(NamedTuple):
    """The new ledger. origin_id: the founding that it came from. restored_to: see storage/restore_point.py."""

    books: Books
    cluster_id: str
    origin_id: int
    restored_to: str


def _running(settings: Settings, opened: ExitStack) -> _Recovered:
    client = opened.enter_context(open_client(settings))
    status = client.status()
    # A node that was rebuilt since does not know the point.
    points = (node.status.restored_to for node in settings.view(timeout_s=TIMEOUT_S).nodes if node.status is not None)
    return _Recovered(client, status.cluster_id, status.epoch.origin_id, max([status.restored_to, *points]))


def _stopped(path: Path, opened: ExitStack) -> _Recovered:
    found = opened.enter_context(surviving_books(survey([path]), _SIZES))
    replica = found.replica
    return _Recovered(
        replica.ledger, found.cluster_id, replica.machine.epoch.origin_id, read_restore_point(replica.disk)
    )


def _suspicion(now: _Recovered, old: Rebuilt, *, is_backup: bool) -> str:
    """Why missing payments may have been left out on purpose; "" if nothing suggests that."""
    if now.restored_to:
        return f"This ledger was restored with {now.restored_to}"
    if is_backup:
        return "The recovery stopped before the end of this backup"
    if now.origin_id not in (0, old.founding_id):
        return "These directories are not those of the cluster that was last recovered"
    return ""


def _undoing(
    now: _Recovered, mistakes: Sequence[str], unaffected: Sequence[str], *, is_suspect: bool
) -> Undoing | None:
    """Raises ConfigError if the options would bring back the transfer that `restore --before` named."""
    option, _, before = now.restored_to.partition(" ")
    if option != "--before":
        return Undoing(mistakes, unaffected) if mistakes or is_suspect else None
    if not is_suspect:
        raise ConfigError(
            f"this ledger was restored with --before {before}, so --no-mistake would pay {before} again. Use "
            f"--mistake {before} instead"
        )
    return Undoing(mistakes, unaffected, known=[before])


def _name_the_mistakes(suspicion: str, files: LostFiles | None) -> Iterator[str]:
    yield f"{suspicion}, so what is missing may include mistakes that must not be paid again."
    if files is not None and files.decisions.count:
        yield f"{files.decisions.path} lists it. No payment file was written."
    yield (
        "To bring back the rest, run this again with a new --csv FILE and --mistake ID for each transfer that is to "
        "stay undone ('PREFIX*' names many). If nothing was to be undone, use --no-mistake instead."
    )


@contextmanager
def _books(olds: Sequence[str], identity: Path | None, cluster_id: str, founding_id: int | None) -> Iterator[Rebuilt]:
    """The old ones. founding_id: which of those in a place of backups; the new books may be there too."""
    if not any("://" in old for old in olds):
        with surviving_books(survey([Path(old) for old in olds]), _SIZES) as books:
            yield books
        return
    if len(olds) > 1:
        raise ConfigError(f"--old takes data directories, or one backup target: found {', '.join(olds)}")
    backups = open_backups(olds[0], identity)
    history = backups.history(cluster_id, founding_id)
    if history.cut_off:
        say(f"Payments may be lost that are not listed here: {history.cut_off}")
    with rebuilt(backups, history.recipe(history.end), None, _SIZES) as books:
        yield books


def _value(found: Summary) -> dict[str, Any]:  # Any: what json carries
    return {
        "is_good": found.is_good,
        "transfers": {fate.name.lower(): asdict(tally) for fate, tally in found.transfers.items()},
        "open_holds": asdict(found.open_holds),
        "missing_accounts": asdict(found.missing_accounts),
        "altered_accounts": asdict(found.altered_accounts),
    }


def _tables(found: Summary) -> Iterator[Table | str]:
    shown = table("", "number", "amount", "first", right=["number", "amount"])
    kinds = {fate.value: tally for fate, tally in found.transfers.items()}
    kinds["holds left open"] = found.open_holds
    kinds["accounts missing"] = found.missing_accounts
    kinds["accounts altered"] = found.altered_accounts
    for kind, tally in kinds.items():
        amounts = "\n".join(show(amount, currency) for currency, amount in tally.amounts.items() if amount)
        shown.add_row(kind, f"{tally.count:,}", amounts, ", ".join(tally.first[:_NAMED]))
    yield shown
    if found.is_good:
        but = ", except the mistakes" if found.transfers[Fate.UNDONE].count else ""
        yield f"The new ledger has everything that the old one had{but}."


def _cluster_options(settings: Settings) -> list[str]:
    """Without them a printed command would pay in whichever cluster the working directory has."""
    given = [("--config", settings.config), ("--certificate", settings.given_certificate)]
    addresses = [word for address in settings.given_addresses for word in ("--address", address)]
    return [*(word for option, path in given if path is not None for word in (option, str(path))), *addresses]


def _advice(found: Summary, files: LostFiles | None, options: Sequence[str]) -> Iterator[str]:
    if files is None:
        if not found.is_good:
            yield "To bring back what is missing, run this again with --csv FILE."
        return
    commands = [
        shlex.join(["raftpay", *words, str(written.path), *written.options, *options])
        for words, written in ((["account", "load"], files.accounts), (["pay"], files.payments))
        if written.count
    ]
    if files.rest.count:
        commands.append(shlex.join(["raftpay", "transaction", "load", str(files.rest.path), *options]))
    if files.of_accounts:
        yield (
            f"First decide on the accounts in {files.decisions.path} ({files.of_accounts:,} lines at the top): "
            "payments may depend on them."
        )
    if commands:
        yield "Bring these back as soon as the ledger is open, before anybody else pays, in this order:"
        yield from (f"  {command}" for command in commands)
        yield (
            "If a payment is refused, its sender may know and pay in another way. Ask before you use --retry-refused."
        )
    if files.decisions.count > files.of_accounts:
        yield (
            f"Then decide on the rest of {files.decisions.path}. Each line has a reason, and the command that does it "
            "if one is safe: run those that you want, in their order."
            + (f" Add {shlex.join(options)} to each." if options else "")
        )
