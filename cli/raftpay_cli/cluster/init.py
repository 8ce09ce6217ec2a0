"""The command `raftpay init`, which creates the configuration and certificates of a cluster on several machines."""

import os
import shlex
from pathlib import Path

import click
from rich.text import Text

from raftpay.admin.cluster_files import (
    CLIENT_PORT,
    IDENTITY_NAME,
    METRICS_PORT,
    PEER_PORT,
    make_cluster,
    read_primary_settings,
)
from raftpay.config import BackupConfig, load
from raftpay_cli.command import CliCommand, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit, say
from raftpay_cli.settings import CliSettings

_FILE = click.Path(path_type=Path, dir_okay=False, exists=True)


@click.command(cls=CliCommand)
@click.option("--cluster", "cluster_id", metavar="ID", help="The permanent name of the cluster.")
@click.option("--standby-of", type=_FILE, help="In place of --cluster: make a standby for the cluster of this file.")
@click.option("--identity", type=_FILE, help="With --standby-of: the key file that reads an encrypted backup.")
@click.option(
    "--node", "nodes", required=True, multiple=True, metavar="NAME=HOST", help="A node, and where it is reached."
)
@click.option("--spare", "spares", multiple=True, metavar="NAME=HOST", help="A further node that replaces a dead one.")
@click.option(
    "--folder", type=click.Path(path_type=Path, file_okay=False), help="A new folder.  [default: ./ID, or ./ID-standby]"
)
@click.option("--peer-port", type=click.IntRange(1, 65_000), default=PEER_PORT, show_default=True)
@click.option("--client-port", type=click.IntRange(1, 65_000), default=CLIENT_PORT, show_default=True)
@click.option(
    "--metrics-port",
    type=click.IntRange(0, 65_000),
    default=METRICS_PORT,
    show_default=True,
    help="For /metrics and health checks, without TLS; 0 for none.",
)
@pass_settings
def init(
    settings: CliSettings,
    *,
    cluster_id: str | None,
    standby_of: Path | None,
    identity: Path | None,
    nodes: tuple[str, ...],
    spares: tuple[str, ...],
    folder: Path | None,
    peer_port: int,
    client_port: int,
    metrics_port: int,
) -> int:
    """Create the files of a new cluster on three or five hosts: cluster.toml, certificates, a folder for each host.

    HOST is a name, an IPv4 or an IPv6 address. A node given by name listens on IPv4: for IPv6, change `peer_listen` and
    `client_listen` to [::]. Copy each folder to its host, start the nodes, then run `raftpay found`.

    A standby gets the first cluster's id, CAs, operator, backup and limits, so that every client can use it as it is.

    \b
    raftpay init --cluster pay --node n1=host1 --node n2=host2 --node n3=host3
    raftpay init --standby-of pay/cluster.toml --node s1=far1 --node s2=far2 --node s3=far3
    """
    first = None if standby_of is None else load(standby_of)
    if first is not None:
        if cluster_id not in (None, first.cluster_id):
            raise click.UsageError(f"a standby has the id of its cluster, {first.cluster_id}: leave out --cluster")
        cluster_id = first.cluster_id
    elif identity is not None:
        raise click.UsageError("--identity is for a standby: add --standby-of FILE")
    elif cluster_id is None:
        raise click.UsageError("give --cluster ID for a new cluster, or --standby-of FILE for a standby")
    hosts = named_hosts({"--node": nodes, "--spare": spares})
    directory = folder or Path(cluster_id if first is None else f"{cluster_id}-standby")
    made = make_cluster(
        directory,
        cluster_id,
        hosts,
        peer_port=peer_port,
        client_port=client_port,
        metrics_port=metrics_port,
        spares=list(hosts)[len(nodes) :],
        standby_of=None if first is None else read_primary_settings(first, identity),
    )
    settings.mark_done(f"made {directory}.")
    emit(
        {"folder": str(directory), "hosts": {name: str(path) for name, path in made.items()}},
        is_json=settings.is_json,
        table=lambda: [Text(f"made {directory}, with a folder for each host: {', '.join(made)}")],
    )
    if first is not None and first.backup is not None:
        say(f"Fill its data directories, from here: {_restore_command(directory, first.backup)}")
        say("Move each data-NAME into the folder NAME.")
    say("Copy each folder to its host, and start the node there:")
    for name in made:
        say(f"  on {hosts[name]}: raftpay node run --config {name}/cluster.toml --name {name}")
    config = shlex.quote(os.path.relpath(directory / "cluster.toml"))
    if first is None:
        say(f"Then bootstrap the cluster, from here: raftpay found --config {config}")
    else:
        say(f"Do not bootstrap a standby. See that it follows: raftpay standby status --config {config}")
        say("Give gateways, relays and other clients the addresses of both clusters.")
    return ExitCode.OK


def named_hosts(given: dict[str, tuple[str, ...]]) -> dict[str, str]:
    """Parse NAME=HOST arguments into a map from node name to host. `given` maps each option to its values."""
    hosts = {}
    for option, nodes in given.items():
        for node in nodes:
            name, is_given, host = node.partition("=")
            if not is_given or not host or name in hosts:
                raise click.UsageError(f"{option} {node}: expected NAME=HOST, such as n1=host1, each name once")
            hosts[name] = host
    return hosts


def _restore_command(directory: Path, backup: BackupConfig) -> str:
    words = ["raftpay", "restore", "--config", os.path.relpath(directory / "cluster.toml"), "--from", backup.target]
    return shlex.join([*words, "--identity", os.path.relpath(directory / IDENTITY_NAME)] if backup.key else words)
