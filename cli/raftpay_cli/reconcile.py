"""`raftpay reconcile`: what a recovery has lost, and how to bring it back without paying anybody twice."""

import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import click
from rich.table import Table

from raftpay.errors import ConfigError
from raftpay.ledger.window import WindowSizes
from raftpay.recovery.backups import open_backups
from raftpay.recovery.comparing import Books
from raftpay.recovery.rebuilding import Rebuilt, rebuilt
from raftpay.recovery.reconciling import LostFiles, Summary
from raftpay.recovery.reconciling import reconcile as compare
from raftpay.recovery.survivors import survey, surviving_books
from raftpay_cli.amounts import show
from raftpay_cli.backup import identity_option
from raftpay_cli.command import Command, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger import open_client
from raftpay_cli.output import emit, moment, say, table
from raftpay_cli.restore import founding_number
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
    help="The data directory of a node of before; repeatable: give all that are left. Or a place of backups.",
)
@identity_option
@click.option(
    "--founding",
    metavar="HEX",
    help="The old books in a place of backups, as `backup list` shows them.  [default: those that were restored]",
)
@click.option(
    "--new",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    metavar="DIR",
    help="A data directory with the books of now, of a stopped node.  [default: the running cluster]",
)
@click.option(
    "--csv",
    "file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Write the lost payments there, for `raftpay pay`, and beside it what else is missing.",
)
@pass_settings
def reconcile(
    settings: Settings,
    olds: tuple[str, ...],
    identity: Path | None,
    founding: str | None,
    new: Path | None,
    file: Path | None,
) -> int:
    """Compare the books of before a loss with those of now. Nothing is changed, neither on disk nor in the cluster.

    Exits with 1 if anything is missing or differs.

    \b
    raftpay reconcile --old /mnt/n2-old --old /mnt/n3-old --csv lost.csv
    """
    with ExitStack() as opened:
        files = None if file is None else opened.enter_context(LostFiles(file))
        books: Books
        if new is None:
            client = opened.enter_context(open_client(settings))
            status = client.status()
            books, cluster_id, origin_id = client, status.cluster_id, status.epoch.origin_id
        else:
            now = opened.enter_context(surviving_books(survey([new]), _SIZES))
            books, cluster_id, origin_id = now.replica.ledger, now.cluster_id, now.replica.machine.epoch.origin_id
        founding_id = origin_id if founding is None else founding_number(founding)
        read = opened.enter_context(_books(olds, identity, cluster_id, founding_id or None))
        old = read.replica.ledger
        if cluster_id != read.cluster_id:
            raise ConfigError(
                f"the old books are those of {read.cluster_id}, and the new ones those of {cluster_id}. Nothing was "
                "compared: all payments of the one cluster would seem to be missing in the other"
            )
        say(f"Comparing the books up to {moment(old.time)}")
        found = compare(old, books, certain_until=read.complete_until, now_ns=time.time_ns(), files=files)
    code = ExitCode.OK if found.is_good else ExitCode.REFUSED
    if file is not None:
        settings.settle("The books are compared, and what is missing is written to its files.", code)
    emit(_value(found), is_json=settings.is_json, table=lambda: _tables(found))
    for advice in _advice(found, files):
        say(advice)
    return code


@contextmanager
def _books(olds: Sequence[str], identity: Path | None, cluster_id: str, founding_id: int | None) -> Iterator[Rebuilt]:
    """The old ones. founding_id: which of those in a place of backups; the new books may be there too."""
    if not any("://" in old for old in olds):
        with surviving_books(survey([Path(old) for old in olds]), _SIZES) as books:
            yield books
        return
    if len(olds) > 1:
        raise ConfigError(f"--old takes data directories, or one place of backups: found {', '.join(olds)}")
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
    kinds["reservations left open"] = found.open_holds
    kinds["accounts missing"] = found.missing_accounts
    kinds["accounts altered"] = found.altered_accounts
    for kind, tally in kinds.items():
        amounts = "\n".join(show(amount, currency) for currency, amount in tally.amounts.items() if amount)
        shown.add_row(kind, f"{tally.count:,}", amounts, ", ".join(tally.first[:_NAMED]))
    yield shown
    if found.is_good:
        yield "Everything that was in the old books is in those of now."


def _advice(found: Summary, files: LostFiles | None) -> Iterator[str]:
    if files is None:
        if not found.is_good:
            yield "To bring back what is missing, run this again with --csv FILE."
        return
    commands = [
        shlex.join(["raftpay", *words, str(written.path), *written.options])
        for words, written in ((["account", "load"], files.accounts), (["pay"], files.payments))
        if written.count
    ]
    if files.of_accounts:
        yield (
            f"First decide on the accounts in {files.decisions.path} ({files.of_accounts:,} lines at the top): "
            "payments may depend on them."
        )
    if commands:
        yield "Bring these back as soon as the books are open, before anybody else pays:"
        yield from (f"  {command}" for command in commands)
        yield (
            "If a payment is refused, its sender may know and pay in another way. Ask before you use --retry-refused."
        )
    if files.decisions.count > files.of_accounts:
        yield (
            f"Then decide on the rest of {files.decisions.path}. Each line has a reason, and the command that does it "
            "if there is one: run those that you want, in their order."
        )
