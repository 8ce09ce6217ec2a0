"""`raftpay init --update`, which writes the generated files of a deployment on Kubernetes again.

`raftpay init --kubernetes` has saved its options in the file site.json. An update reads them from there, and only the
size of the volumes and the handling of the Secrets can be changed.
"""

from pathlib import Path

import click
from click.core import ParameterSource
from msgspec.structs import replace

from raftpay.admin.kubernetes.kustomization import SCRIPT_NAME, update_site
from raftpay.admin.kubernetes.settings import FOLDER_NAME, try_load_site
from raftpay.config import load
from raftpay.errors import ConfigError
from raftpay_cli.output import emit, say
from raftpay_cli.settings import CliSettings


def check_not_given(names: set[str]) -> None:
    """Raise UsageError if the command line has one of these parameters, which --update would ignore."""
    context = click.get_current_context()
    for option in context.command.params:
        if option.name in names and context.get_parameter_source(option.name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"found {option.opts[0]}, but --update takes only --storage and --separate-secrets")


def update_folder(settings: CliSettings, folder: Path, storage: str | None, *, separates_secrets: bool) -> None:
    """Rewrite the manifests and the script in the deployment's folder, and print how to apply them.

    `storage` is the new size of each node's volume, or None to keep the size. `separates_secrets` leaves the Secrets to
    `raftpay.sh secrets` from now on; a later update does not undo that.
    """
    settings.lock(folder)
    before = try_load_site(folder)
    if before is None:
        raise ConfigError(f"{folder} has no {FOLDER_NAME}/site.json: give the folder that `init --kubernetes` made")
    site = replace(
        before,
        storage=before.storage if storage is None else storage,
        has_separate_secrets=before.has_separate_secrets or separates_secrets,
    )
    try:
        update_site(load(folder / "cluster.toml"), site)
    except OSError as error:
        raise ConfigError(f"{error.filename}: {error.strerror}. Fix that, and run this again") from error
    message = f"wrote {folder / FOLDER_NAME} and {folder / SCRIPT_NAME}"
    settings.mark_done(f"{message}.")
    emit({"folder": str(folder)}, is_json=settings.is_json, table=lambda: [message])
    if separates_secrets:
        say(f"Now, and after each change to a key, a certificate or backup.env: ./{SCRIPT_NAME} secrets")
    # The saved size says nothing about the running volumes: an earlier run may have been interrupted after saving it.
    if storage is None:
        say("Apply them: kubectl apply -k .")
    else:
        say("An apply alone cannot change the size: follow docs/operate/containers.md#grow-the-volumes")
