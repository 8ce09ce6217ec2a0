"""The command `raftpay found`, which bootstraps a new cluster with an empty ledger."""

import click
import msgspec

from raftpay.admin.bootstrap import bootstrap_cluster as found_cluster
from raftpay.admin.first_tokens import grant_first_tokens, read_first_tokens
from raftpay.client import Client
from raftpay.errors import ClientError
from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit, say
from raftpay_cli.settings import CliSettings


@click.command(cls=CliCommand)
@pass_settings
def found(settings: CliSettings) -> int:
    """Bootstrap a new cluster with an empty ledger. Run this once, when all its nodes are up for the first time.

    Repeating the command changes nothing, and exits with 0. It exits with 4 if not all nodes are up within --deadline,
    and with 1 if the bootstrap is refused, for example because a reachable node already has this cluster's data.
    It also grants the tokens that `raftpay init` has prepared. `raftpay up` and `raftpay demo` bootstrap their own
    clusters. With --address, such as forwarded ports, it still needs the cluster file for the names of the nodes.
    """
    config = settings.cluster()
    tokens = read_first_tokens(config)
    through = settings.use_given_addresses()
    certificate = (settings.given_certificate if through else None) or config.certificate
    result = found_cluster(config, deadline_s=settings.deadline_s, through=through, certificate=certificate)
    if tokens:
        try:
            addresses = [*dict.fromkeys([*through, *config.client_addresses])]
            with Client(addresses, certificate=certificate, deadline_s=settings.deadline_s) as client:
                grant_first_tokens(config, tokens, client)
        except ClientError:
            say("The cluster is bootstrapped, but not all its tokens are granted yet. It is safe to run this again.")
            raise
    members = ", ".join(result.members)
    again = "already bootstrapped" if tokens else "already bootstrapped, nothing changed"
    message = f"bootstrapped with {members}" if result.is_new else f"{again}: {members}"
    if tokens:
        message += f"; granted the tokens of {', '.join(tokens)}"
    settings.mark_done(f"{message}.")
    emit(msgspec.to_builtins(result), is_json=settings.is_json, table=lambda: [message])
    return ExitCode.OK
