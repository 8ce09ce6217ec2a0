"""The command `raftpay init`, which creates the files of a site on several machines."""

import os
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from rich.text import Text

from raftpay.admin.cluster_files import (
    CLIENT_PORT,
    IDENTITY_NAME,
    METRICS_PORT,
    PEER_PORT,
    backup_folder,
    is_hidden_from_unit,
    make_cluster,
    read_primary_settings,
    removed_on_failure,
)
from raftpay.admin.compose import COMPOSE_NAME, gateway_urls, write_compose
from raftpay.admin.site import GATEWAY_PORT, SECRET_NAME, SiteOptions, SiteProcess, address_options, make_site
from raftpay.config import BackupConfig, ClusterConfig, load
from raftpay.errors import ConfigError
from raftpay.protocol import Role
from raftpay_cli.cluster.zone_options import warn_of_zones, zone_options
from raftpay_cli.command import CliCommand, Duration, pass_settings, warn
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit, say
from raftpay_cli.settings import CliSettings

_FILE = click.Path(path_type=Path, dir_okay=False, exists=True)


@dataclass(frozen=True, slots=True)
class InitOptions:
    cluster_id: str | None
    standby_of: Path | None
    identity: Path | None
    nodes: tuple[str, ...]
    spares: tuple[str, ...]
    zones: dict[str, str]
    leader_zone: str
    folder: Path | None
    peer_port: int
    client_port: int
    metrics_port: int
    backup: str
    backup_env: Path | None
    lease_s: float | None
    synchronous: bool
    gateways: tuple[str, ...]
    gateway_port: int
    relays: tuple[str, ...]
    webhook: str
    tokens: tuple[str, ...]
    compose: bool


@click.command(cls=CliCommand)
@click.option("--cluster", "cluster_id", metavar="ID", help="The permanent name of the cluster.")
@click.option("--standby-of", type=_FILE, help="In place of --cluster: make a standby for the cluster of this file.")
@click.option("--identity", type=_FILE, help="With --standby-of: the key file that reads an encrypted backup.")
@click.option(
    "--node", "nodes", required=True, multiple=True, metavar="NAME=HOST", help="A node, and where it is reached."
)
@click.option("--spare", "spares", multiple=True, metavar="NAME=HOST", help="A further node that replaces a dead one.")
@zone_options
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
@click.option(
    "--backup", default="", metavar="URL", help="Back up, encrypted, to file:///FOLDER or s3://BUCKET/PREFIX."
)
@click.option("--backup-env", type=_FILE, help="A file with the bucket's AWS_ variables, as NAME=VALUE on each line.")
@click.option(
    "--lease",
    "lease_s",
    type=Duration(min=2, max=3600),
    metavar="SECONDS",
    help="Stop payments when the backup's target has been away so long. Automatic failover needs that.",
)
@click.option("--synchronous", is_flag=True, help="Acknowledge a payment only once it is backed up. Needs --lease.")
@click.option(
    "--gateway", "gateways", multiple=True, metavar="NAME[=HOST]", help="A gateway on a node's host, or on another."
)
@click.option("--gateway-port", type=click.IntRange(1, 65_000), default=GATEWAY_PORT, show_default=True)
@click.option("--relay", "relays", multiple=True, metavar="NAME[=HOST]", help="A relay, likewise. Needs --webhook.")
@click.option("--webhook", default="", metavar="URL", help="Where the relays send the ledger's events.")
@click.option("--token", "tokens", multiple=True, metavar="NAME=ROLE", help="A token that `raftpay found` will grant.")
@click.option("--compose", is_flag=True, help="Also write compose.yaml, which runs all of this on one machine.")
@pass_settings
def init(settings: CliSettings, /, **options: Any) -> int:  # Any: InitOptions has the type of each option.
    """Create the files of a new site: cluster.toml, certificates, keys, tokens, and a folder for each host.

    HOST is a name, an IPv4 or an IPv6 address. A node given by name listens on IPv4: for IPv6, change `peer_listen` and
    `client_listen` to [::]. Copy each folder to its host, run its install.sh there, then run `raftpay found`.

    A standby gets its primary's id, CAs, operator, backup and limits, so that clients can use it without changes. Its
    gateways and relays get the addresses of both clusters, and the primary's CA, token and webhook secret.

    \b
    raftpay init --cluster pay --node n1=host1 --node n2=host2 --node n3=host3 --backup s3://pay-backup/pay \\
        --gateway n1 --gateway n2 --relay n3 --webhook https://shop.example/raftpay --token shop=payer
    raftpay init --cluster pay --node n1=host1 --node n2=host2 --node n3=host3 \\
        --zone paris=n1 --zone lille=n2 --zone madrid=n3 --leader-zone paris
    raftpay init --standby-of pay/cluster.toml --node s1=far1 --node s2=far2 --node s3=far3
    """
    given = InitOptions(**options)
    _check_backup_options(given)
    first = None if given.standby_of is None else load(given.standby_of)
    cluster_id = _cluster_id(given, first)
    hosts = named_hosts({"--node": given.nodes, "--spare": given.spares})
    site = _site_options(given, hosts, first)
    directory = given.folder or Path(cluster_id if first is None else f"{cluster_id}-standby")
    made = make_cluster(
        directory,
        cluster_id,
        hosts,
        peer_port=given.peer_port,
        client_port=given.client_port,
        metrics_port=given.metrics_port,
        spares=list(hosts)[len(given.nodes) :],
        zones=given.zones,
        leader_zone=given.leader_zone,
        standby_of=None if first is None else read_primary_settings(first, given.identity),
        backup=given.backup,
        lease_s=given.lease_s,
        is_synchronous=given.synchronous,
    )
    with removed_on_failure(directory):
        config = load(directory / "cluster.toml")
        gateways, relays = make_site(config, site)
        for relay in relays:
            _check_relay(directory / relay.name / "relay/relay.toml")
        if given.compose:
            write_compose(config, gateways, relays)
    made |= {one.name: directory / one.name for one in (*gateways, *relays)}
    settings.mark_done(f"made {directory}.")
    emit(
        {"folder": str(directory), "hosts": {name: str(path) for name, path in made.items()}},
        is_json=settings.is_json,
        table=lambda: [Text(f"made {directory}, with a folder for each host: {', '.join(made)}")],
    )
    _say_next_steps(directory, config, first, hosts)
    if given.compose:
        say(f"The first lines of {directory / COMPOSE_NAME} say how to run it all in containers instead.")
    if given.compose and gateways:
        say(f"In containers, the gateways answer at {', '.join(gateway_urls(config, gateways, relays))}.")
    _say_what_to_hand_out(directory, given, gateways)
    warn_of_zones(config)
    if is_hidden_from_unit(folder := backup_folder(config)):
        warn(f"the systemd unit hides {folder} from a node. With install.sh, use a folder below /mnt.")
    return ExitCode.OK


def _check_backup_options(given: InitOptions) -> None:
    if given.backup_env is not None and not given.backup and given.standby_of is None:
        raise click.UsageError("--backup-env is for a backup: add --backup s3://BUCKET/PREFIX")
    if given.lease_s is None and not given.synchronous:
        return
    if given.standby_of is not None:
        raise click.UsageError("a standby has the backup settings of its cluster: leave out --lease and --synchronous")
    if not given.backup:
        raise click.UsageError("--lease and --synchronous are for a backup: add --backup URL")
    if given.lease_s is None:
        raise click.UsageError("--synchronous needs a lease: add --lease 3, for example")


def _cluster_id(given: InitOptions, first: ClusterConfig | None) -> str:
    if first is not None:
        if given.cluster_id not in (None, first.cluster_id):
            raise click.UsageError(f"a standby has the id of its cluster, {first.cluster_id}: leave out --cluster")
        if given.backup or given.tokens or given.compose:
            raise click.UsageError(
                "a standby shares the backup and tokens of its cluster: leave out --backup, --token and --compose"
            )
        return first.cluster_id
    if given.identity is not None:
        raise click.UsageError("--identity is for a standby: add --standby-of FILE")
    if given.cluster_id is None:
        raise click.UsageError("give --cluster ID for a new cluster, or --standby-of FILE for a standby")
    return given.cluster_id


def _site_options(given: InitOptions, nodes: dict[str, str], primary: ClusterConfig | None) -> SiteOptions:
    if bool(given.relays) != bool(given.webhook):
        raise click.UsageError("--relay and --webhook go together: give both")
    known, roles, tokens = dict(nodes), {role.value: role for role in Role}, {}

    def hosts_of(option: str, values: tuple[str, ...]) -> dict[str, str]:
        hosts = {}
        for value in values:
            name, _, host = value.partition("=")
            host = host or known.get(name, "")
            if not host or known.setdefault(name, host) != host or name in hosts:
                raise click.UsageError(
                    f"{option} {value}: expected one of {', '.join(nodes)}, or NAME=HOST with a new name, each once"
                )
            hosts[name] = host
        return hosts

    for token in given.tokens:
        name, _, role = token.partition("=")
        if role not in roles or name in tokens:
            raise click.UsageError(f"--token {token}: expected NAME=ROLE, each name once. Roles: {', '.join(roles)}")
        tokens[name] = roles[role]
    return SiteOptions(
        gateways=hosts_of("--gateway", given.gateways),
        relays=hosts_of("--relay", given.relays),
        webhook=given.webhook,
        tokens=tokens,
        backup_env=given.backup_env,
        gateway_port=given.gateway_port,
        relay_metrics_port=given.metrics_port and given.metrics_port + 1,
        primary=primary,
        is_for_compose=given.compose,
    )


def _check_relay(file: Path) -> None:
    """Raise ConfigError if a relay would refuse to start with this file."""
    from raftpay.relay import endpoints, webhook  # noqa: PLC0415 - slow to load

    try:
        webhook.WebhookSender(endpoints.load(file).webhook["main"], file.parent)
    except ConfigError as error:
        raise ConfigError(f"--webhook: {error}") from error


def _say_next_steps(directory: Path, config: ClusterConfig, first: ClusterConfig | None, hosts: dict[str, str]) -> None:
    if first is not None and first.backup is not None:
        say(f"Fill its data directories, from here: {_restore_command(directory, first.backup)}")
        say("Move each data-NAME into the folder NAME.")
    say("Copy each folder to its host, and run there: sudo sh FOLDER/install.sh WHEEL_OR_CLONE")
    say("Or start the nodes without systemd:")
    for name, host in hosts.items():
        say(f"  on {host}: raftpay node run --config {name}/cluster.toml --name {name}")
    file = shlex.quote(os.path.relpath(directory / "cluster.toml"))
    if first is None:
        say(f"Then bootstrap the cluster, from here: raftpay found --config {file}")
    else:
        say(f"Do not bootstrap a standby. See that it follows: raftpay standby status --config {file}")
        say("Give all clients the addresses of both clusters. For the primary's gateways and relays, add this to the")
        say("line in /etc/raftpay-gateway/options and /etc/raftpay-relay/options, and restart them:")
        say(f"  {address_options(config.client_addresses)}")


def _say_what_to_hand_out(directory: Path, given: InitOptions, gateways: list[SiteProcess]) -> None:
    if given.backup:
        say(f"Keep {directory / IDENTITY_NAME} in two safe places: without it nobody can restore the backup.")
    if gateways:
        say(f"Callers of {', '.join(one.url for one in gateways)} must trust {directory}/tls/gateways-ca.crt.")
    if given.relays:
        say(f"Give the webhook's receiver the secret in {directory / SECRET_NAME}.")
    if given.tokens:
        say(f"The tokens are in {directory}/tls/NAME.token. They do not expire.")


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
