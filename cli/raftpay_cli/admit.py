"""`raftpay admit`: lets all gateways take writes again after a loss."""

import click

from raftpay.errors import Rejected
from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger import open_client
from raftpay_cli.output import emit, format_time, is_confirmed, say
from raftpay_cli.settings import CliSettings


@click.command(cls=CliCommand)
@click.option("--yes", is_flag=True, help="Admit writes without asking.")
@pass_settings
def admit(settings: CliSettings, yes: bool) -> int:
    """Let all gateways take writes again after a loss, without a restart.

    After a recovery that may have lost payments, gateways refuse writes as `restored`, unless they were started with
    the new --lineage. Bring back what you can first, with `raftpay reconcile --apply`. Requires the role admin, and is
    recorded in the ledger. It holds until the next loss.
    """
    with open_client(settings) as client:
        epoch = client.opening().epoch
        if not epoch.is_open:
            raise Rejected("the ledger is not open: run `raftpay open` first. Nothing was changed")
        told = "Gateways take writes already; nothing was changed."
        if not epoch.is_admitted:
            say(
                "This is a test copy: gateways that are connected to it will accept payments that are not real."
                if epoch.is_copy
                else f"Payments made after {format_time(epoch.time)} may be missing, unless `raftpay reconcile --apply` "
                "has brought them back. Once writes are admitted, their money can be spent again."
            )
            if not yes and not is_confirmed("Admit writes?"):
                say("Nothing was changed.")
                return ExitCode.NOT_COMMITTED
            client.admit_writes()
            told = "All gateways take writes now. Restart the programs that use the Python client."
            settings.mark_done(told)
    emit({"is_admitted": True, "lineage": str(epoch.lineage)}, is_json=settings.is_json, table=lambda: [told])
    return ExitCode.DONE_BEFORE if epoch.is_admitted else ExitCode.OK
