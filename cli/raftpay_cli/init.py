"""`raftpay init`: the files of a new cluster on several machines."""

import os
from pathlib import Path

import click
from rich.text import Text

from raftpay.ops.new_cluster import CLIENT_PORT, METRICS_PORT, PEER_PORT, make_cluster
from raftpay_cli.command import Command, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit, say
from raftpay_cli.settings import Settings


@click.command(cls=Command)
@click.option("--cluster", "cluster_id", required=True, metavar="ID", help="The permanent name of the cluster.")
@click.option(
    "--node", "nodes", required=True, multiple=True, metavar="NAME=HOST", help="A node, and where it is reached."
)
@click.option("--folder", type=click.Path(path_type=Path, file_okay=False), help="A new folder.  [default: ./ID]")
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
    settings: Settings,
    *,
    cluster_id: str,
    nodes: tuple[str, ...],
    folder: Path | None,
    peer_port: int,
    client_port: int,
    metrics_port: int,
) -> int:
    """Create the files of a new cluster on three or five hosts: cluster.toml, certificates, a folder for each host.

    HOST is a name, an IPv4 or an IPv6 address. A node given by name listens on IPv4: for IPv6, change `peer_listen` and
    `client_listen` to [::]. Copy each folder to its host, start the nodes, then run `raftpay found`.

    \b
    raftpay init --cluster pay --node n1=host1 --node n2=host2 --node n3=host3
    """
    hosts = {}
    for node in nodes:
        name, is_given, host = node.partition("=")
        if not is_given or not host or name in hosts:
            raise click.UsageError(f"--node {node}: expected NAME=HOST, such as n1=host1, each name once")
        hosts[name] = host
    directory = Path(cluster_id) if folder is None else folder
    made = make_cluster(
        directory, cluster_id, hosts, peer_port=peer_port, client_port=client_port, metrics_port=metrics_port
    )
    settings.settle(f"made {directory}.")
    emit(
        {"folder": str(directory), "hosts": {name: str(path) for name, path in made.items()}},
        is_json=settings.is_json,
        table=lambda: [Text(f"made {directory}, with a folder for each host: {', '.join(made)}")],
    )
    say("Copy each folder to its host, and start the node there:")
    for name in made:
        say(f"  on {hosts[name]}: raftpay node run --config {name}/cluster.toml --name {name}")
    say(f"Then bootstrap the cluster, from here: raftpay found --config {os.path.relpath(directory / 'cluster.toml')}")
    return ExitCode.OK
