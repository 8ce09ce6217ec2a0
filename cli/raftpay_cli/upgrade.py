"""`raftpay upgrade`: ends the hold that lets an upgrade be taken back."""

import click

from raftpay.errors import Rejected
from raftpay.ledger.types import COMMAND_VERSION
from raftpay_cli.command import CliGroup, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger import open_client
from raftpay_cli.output import emit, is_confirmed, say
from raftpay_cli.settings import CliSettings


@click.group(cls=CliGroup)
def upgrade() -> None:
    """Finish an upgrade that is held.

    A cluster switches to the new format when its last node is upgraded, and cannot go back. To keep the way back open,
    start the upgraded nodes with RAFTPAY_HOLD_UPGRADE=0.4.0 in their environment. `raftpay status` shows the hold.
    Release 0.4.0 itself does not start with that value: set it when you upgrade a node, and remove it if you go back.
    """


@upgrade.command()
@click.option("--yes", is_flag=True, help="Finish without asking.")
@pass_settings
def finish(settings: CliSettings, yes: bool) -> int:
    """Switch to the new format, for good. No node restarts, and payments go on.

    Every member must be up, with the new release. Finish standbys first. Requires the role admin. Exits with 6 if the
    cluster has the new format already.
    """
    with open_client(settings) as client:
        version = client.status().command_version
        is_done = version >= COMMAND_VERSION
        told = f"The cluster has command version {version} already; nothing was changed."
        if not is_done:
            say("After this no node can go back to the old release, and a standby that is old or held stops following.")
            if not yes and not is_confirmed("Finish the upgrade?"):
                say("Nothing was changed.")
                return ExitCode.NOT_COMMITTED
            before, version = version, client.finish_upgrade()
            # A leader of an older release confirms the newest version that it knows.
            if version == before:
                raise Rejected(
                    f"the cluster still has command version {version}, because its leader runs an older release: "
                    "upgrade all nodes first. Nothing was changed"
                )
            told = f"The cluster has command version {version}. Remove RAFTPAY_HOLD_UPGRADE; that needs no restart."
            settings.mark_done(told)
    emit({"command_version": version}, is_json=settings.is_json, table=lambda: [told])
    return ExitCode.DONE_BEFORE if is_done else ExitCode.OK
