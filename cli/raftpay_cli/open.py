"""`raftpay open`: opens restored books."""

import time
from collections.abc import Iterator

import click
import msgspec

from raftpay.operations import Opening
from raftpay_cli.command import Command, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger import open_client
from raftpay_cli.output import duration, emit, facts, is_wanted, moment, say
from raftpay_cli.settings import Settings
from raftpay_cli.standby import DEADLINE_S_MIN

_DUE_SHOWN = 20


@click.command(cls=Command)
@click.option("--yes", is_flag=True, help="Open them without asking.")
@pass_settings
def open(settings: Settings, yes: bool) -> int:
    """Open the books of a restored cluster, after showing what that will do.

    Until then the cluster answers queries but takes no payments, and no hold expires: look around, and move clients
    over when you are ready. Requires the role admin, and is recorded in the ledger.
    """
    with open_client(settings) as client:
        found = client.opening()
        emit(msgspec.to_builtins(found), is_json=settings.is_json, table=lambda: [facts(_facts(found))])
        if found.epoch.is_open:
            say("The books are open already; nothing was changed.")
            return ExitCode.DONE_BEFORE
        if not yes and not is_wanted("Open the books?"):
            say("Nothing was changed.")
            return ExitCode.NOT_COMMITTED
        client.open_books(deadline_s=max(settings.deadline_s, DEADLINE_S_MIN))
        settings.settle("The books are open.")
    say("The books are open.")
    return ExitCode.OK


def _facts(found: Opening) -> Iterator[tuple[str, str]]:
    epoch = found.epoch
    yield "epoch", f"{epoch.number}"
    if epoch.time:
        age_s = time.time() - epoch.time / 1e9
        yield "time of the books", f"{moment(epoch.time)}, {duration(age_s)} ago"
        yield "", "payments acknowledged after it are missing, unless they were sent again"
    if not epoch.is_open:
        yield "holds that expire at once", f"{found.due_count:,}"
        if found.due:
            more = f" and {found.due_count - _DUE_SHOWN:,} more" if found.due_count > _DUE_SHOWN else ""
            yield "", ", ".join(found.due[:_DUE_SHOWN]) + more
