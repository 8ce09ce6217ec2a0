"""The command `raftpay found`, which bootstraps a new cluster with an empty ledger."""

import click
import msgspec

from raftpay.admin.bootstrap import bootstrap_cluster as found_cluster
from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit
from raftpay_cli.settings import CliSettings


@click.command(cls=CliCommand)
@pass_settings
def found(settings: CliSettings) -> int:
    """Bootstrap a new cluster with an empty ledger. Run this once, when all its nodes are up for the first time.

    Repeating the command changes nothing, and exits with 0. It exits with 4 if not all nodes are up within --deadline,
    and with 1 if the bootstrap is refused, for example because a reachable node already has this cluster's data.
    `raftpay up` and `raftpay demo` bootstrap their own clusters.
    """
    result = found_cluster(settings.cluster(), deadline_s=settings.deadline_s)
    members = ", ".join(result.members)
    message = f"bootstrapped with {members}" if result.is_new else f"already bootstrapped, nothing changed: {members}"
    settings.mark_done(f"{message}.")
    emit(msgspec.to_builtins(result), is_json=settings.is_json, table=lambda: [message])
    return ExitCode.OK
