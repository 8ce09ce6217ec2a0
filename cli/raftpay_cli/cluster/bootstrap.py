"""The command `raftpay found`, which bootstraps a new cluster with an empty ledger.

The name is the verb "to found". After the bootstrap, the command grants the tokens that `raftpay init` has prepared. It
warns if the backup target already has a ledger of this cluster, because the operator may then need a restore instead.
"""

import os
import threading
from typing import Final

import click
import msgspec

from raftpay.admin.bootstrap import bootstrap_cluster
from raftpay.admin.first_tokens import grant_first_tokens, read_first_tokens
from raftpay.admin.probe import TIMEOUT_S
from raftpay.client import Client
from raftpay.client.connections.given_ledger import BoundAddresses
from raftpay.config import BackupConfig
from raftpay.errors import ClientError, ConfigError, RaftpayError
from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit, say
from raftpay_cli.settings import CliSettings

# How long to wait for the backup target before skipping the check for earlier ledgers.
_TARGET_WAIT_S: Final = 10.0
# Prefixes of the environment variables from which the S3 client can get credentials.
_S3_CREDENTIALS: Final = ("AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_CREDENTIALS_")


@click.command(cls=CliCommand)
@pass_settings
def found(settings: CliSettings) -> int:
    """Bootstrap a new cluster with an empty ledger. Run this once, when all its nodes are up for the first time.

    Repeating the command changes nothing, and exits with 0. The exit code is 4 if not all nodes are up within
    --deadline, and 1 if the bootstrap is refused, for example because a reachable node already has this cluster's data.
    The command also grants the tokens that `raftpay init` has prepared. `raftpay up` and `raftpay demo` bootstrap their
    own clusters. With --address, such as forwarded ports, the names of the nodes still come from the cluster file.

    The command warns if the backup target has an earlier ledger of this cluster. If disks were lost, use
    `raftpay restore`.
    """
    config = settings.cluster()
    tokens = read_first_tokens(config)
    given_addresses = settings.use_given_addresses()
    # --certificate or RAFTPAY_CERTIFICATE counts only together with given addresses. Without those, the nodes are
    # reached as the cluster file says, at its addresses and with its certificate.
    certificate = (settings.given_certificate if given_addresses else None) or config.certificate
    result = bootstrap_cluster(config, deadline_s=settings.deadline_s, through=given_addresses, certificate=certificate)
    if result.is_new and config.backup is not None:
        _warn_of_earlier_ledgers(settings, config.backup)
    if tokens:
        try:
            # With these addresses, the client accepts only nodes of this cluster file's cluster.
            addresses = BoundAddresses(
                [*given_addresses, *config.client_addresses], cluster_id=config.cluster_id, path=config.path
            )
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


def _warn_of_earlier_ledgers(settings: CliSettings, backup: BackupConfig) -> None:
    """Warn if the backup target has an earlier ledger of this cluster.

    This machine may have no access to the target, and that must not make the command fail or hang. So the check runs in
    a daemon thread, which is abandoned after _TARGET_WAIT_S.
    """
    problem = "it does not answer"
    warnings: list[str] | None = None  # This stays None if the check fails or times out.

    def check_target() -> None:
        nonlocal problem, warnings
        try:
            warnings = _earlier_ledgers(settings, backup)
        except (RaftpayError, ImportError) as error:
            problem = str(error)

    thread = threading.Thread(target=check_target, daemon=True)
    thread.start()
    thread.join(_TARGET_WAIT_S)
    if warnings is None:
        say(
            f"The backup target was not checked for an earlier ledger ({problem}). If this cluster has run before, see "
            "`raftpay backup list` before you let payments in."
        )
    elif warnings:
        say("\n".join(warnings))
        # "That option" is `--founding ID`, which each warning gives with its ledger's bootstrap id.
        say(
            "The new ledger is empty. If you want the earlier one back, let no payment in: stop the nodes, move their "
            "data directories away, and run `raftpay restore` with that option."
        )


def _earlier_ledgers(settings: CliSettings, backup: BackupConfig) -> list[str]:
    """Return a warning for each ledger in the backup target that has this cluster's id, but another bootstrap id."""
    from raftpay.backup.repository import open_backups  # noqa: PLC0415 - needs the server's packages
    from raftpay_cli.recovery.backup import other_ledger_warnings  # noqa: PLC0415

    # Without credentials, the S3 client would search for a cloud's metadata service.
    if backup.target.startswith("s3:") and not any(name.startswith(_S3_CREDENTIALS) for name in os.environ):
        raise ConfigError("no variable here has credentials for S3")
    # `is_whole=False` loads only each ledger's latest state, so the cost does not grow with the backup's age.
    histories = open_backups(backup.target, backup.key).histories(settings.cluster().cluster_id, is_whole=False)
    new_ids = {node.status.founding_id for node in settings.view(timeout_s=TIMEOUT_S).nodes if node.status is not None}
    return list(other_ledger_warnings(histories, new_ids))
