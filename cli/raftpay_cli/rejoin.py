"""`raftpay standby rejoin`: a replaced cluster becomes the standby of the live ledger."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import click
import msgspec

from raftpay.errors import ConfigError
from raftpay.operations.recovery import RejoinState
from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit, key_value_table, say
from raftpay_cli.settings import CliSettings

# The live cluster may be taking its first backup, and each node restarts.
_REJOIN_DEADLINE_S_MIN: Final = 60.0


@click.command(cls=CliCommand)
@click.option(
    "--identity",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="backup.identity, if the backup is encrypted. Nodes without [standby] in their file keep a copy.",
)
@pass_settings
def rejoin(settings: CliSettings, identity: Path | None) -> int:
    """Make a cluster that was replaced, or an orphaned standby, the standby of the live ledger.

    Run it once, with that site's file, while all its nodes run. Each node restores the backup, moves its old data into
    a folder aside-TIME, and goes on as a standby. Nothing is deleted. Safe to repeat; refused for the live ledger.
    """
    # The other commands of `standby` run without the server's packages.
    from raftpay.ops.rejoin import SiteRejoin, has_rejoined  # noqa: PLC0415
    from raftpay.recovery.keys import BackupKeys  # noqa: PLC0415

    if settings.given_addresses:
        raise click.UsageError("this needs all nodes of the site: give its file with --config, and no --address")
    if identity is not None and BackupKeys.load(identity).identity is None:
        raise ConfigError(f"{identity} only writes backups: expected backup.identity, which reads them")
    site = SiteRejoin(settings.cluster(), settings.certificate(), max(settings.deadline_s, _REJOIN_DEADLINE_S_MIN))
    states = site.look(say)
    if has_rejoined(states):
        code, told = ExitCode.DONE_BEFORE, "This is the standby of the live ledger already; nothing was changed."
    else:
        states = site.rejoin(states, b"" if identity is None else identity.read_bytes(), say)
        code = settings.mark_done("This cluster is the standby of the live ledger.")
        site.wait_following()
        told = (
            "This cluster is now the standby of the live ledger. It promotes itself only after `raftpay standby arm`. "
            "After a loss, keep the old data until `raftpay reconcile --old DIR` finds nothing missing."
        )
    emit(
        {"nodes": msgspec.to_builtins(states)},
        is_json=settings.is_json,
        table=lambda: [key_value_table(_rejoin_facts(states))],
    )
    say(told)
    return code


def _rejoin_facts(states: Mapping[str, RejoinState]) -> Iterator[tuple[str, str]]:
    first = next(iter(states.values()))
    yield "follows", f"{first.source}, bootstrap id {first.live:x}"
    for name, state in states.items():
        yield f"old data of {name}", state.aside or "none"
