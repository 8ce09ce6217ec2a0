"""Makes the files of a cluster on several machines: the cluster file, certificates, and a folder for each host.

Called by `raftpay init`. Nothing is started and nobody is asked; founding the cluster is found.py's business.
"""

import ipaddress
import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from raftpay.addresses import is_loopback
from raftpay.config import ClusterConfig, parse
from raftpay.errors import ConfigError
from raftpay.ops.certificates import make_authorities, make_client_certificate, make_node_certificate
from raftpay.wire.tls import CLIENTS_CA, NODES_CA

PEER_PORT: Final = 7101
CLIENT_PORT: Final = 7201
METRICS_PORT: Final = 9701


def make_cluster(
    folder: Path,
    cluster_id: str,
    hosts: Mapping[str, str],
    *,
    peer_port: int = PEER_PORT,
    client_port: int = CLIENT_PORT,
    metrics_port: int = 0,
) -> dict[str, Path]:
    """Make a new cluster's files in a new folder; returns what is to be copied to the host of each node.

    hosts: by node, the name or address under which clients and the other nodes reach it. Several nodes on one host get
    the next ports. metrics_port: 0 for none. Raises ConfigError where they make no cluster, or the folder exists.
    """
    text = _render(cluster_id, hosts, peer_port, client_port, metrics_port)
    config = parse(text, folder / "cluster.toml")
    try:
        folder.mkdir(parents=True)
    except OSError as error:
        raise ConfigError(f"{folder} cannot be made: {error.strerror}. Name another folder with --folder") from error
    try:
        return _fill(config, text)
    except BaseException as error:
        shutil.rmtree(folder, ignore_errors=True)
        if isinstance(error, OSError):
            raise ConfigError(f"{folder} cannot be filled, and was removed again: {error.strerror}") from error
        raise


def _fill(config: ClusterConfig, text: str) -> dict[str, Path]:
    config.path.write_text(text, encoding="utf-8")
    assert config.tls is not None
    make_authorities(config.cluster_id, config.tls.folder)
    make_client_certificate(config.cluster_id, config.tls.folder, config.tls.client)
    return {name: _make_host(config, config.tls.folder, name) for name in config.nodes}


def _make_host(config: ClusterConfig, certificates: Path, name: str) -> Path:
    """What one host needs, and no more: no key but its own."""
    host = config.path.parent / name
    (host / "tls").mkdir(mode=0o700, parents=True)
    shutil.copy(config.path, host)
    own = make_node_certificate(config.cluster_id, certificates, name)
    for path in [*own, *(certificates / f"{authority}.crt" for authority in (NODES_CA, CLIENTS_CA))]:
        shutil.copy(path, host / "tls")
    return host


def _render(cluster_id: str, hosts: Mapping[str, str], peer_port: int, client_port: int, metrics_port: int) -> str:
    lines = [
        "# Made by `raftpay init`, the same on every host. cluster.example.toml explains all other keys.",
        "[cluster]",
        f"id = {json.dumps(cluster_id)}",
        "",
        "[tls]",
    ]
    on_host: dict[str, int] = {}
    for name, given in hosts.items():
        host = _bare(name, given)
        offset = on_host[host] = on_host.get(host, -1) + 1
        peer, client = peer_port + offset, client_port + offset
        shown = f"[{host}]" if _is_ipv6(host) else host
        lines += ["", f"[nodes.{name}]", f"peer = {json.dumps(f'{shown}:{peer}')}"]
        lines += [f"client = {json.dumps(f'{shown}:{client}')}"]
        # To itself a host may know its name as a loopback address.
        every = "[::]" if _is_ipv6(host) else "0.0.0.0"  # noqa: S104  the ledger is only for those with a certificate
        if not is_loopback(host):
            lines += [f'peer_listen = "{every}:{peer}"', f'client_listen = "{every}:{client}"']
        if metrics_port:
            lines += [f'metrics = "{shown if is_loopback(host) else every}:{metrics_port + offset}"']
        lines += [f'data = "data-{name}"']
    return "\n".join(lines) + "\n"


def _bare(name: str, host: str) -> str:
    """The host without the brackets of an IPv6 address. Raises ConfigError if it is more than a host."""
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    if not _is_ipv6(bare) and set(host) & set("[]:/"):
        raise ConfigError(
            f"--node {name}={host}: expected a host name, an IPv4 or an IPv6 address, without a port. "
            "--peer-port and --client-port set the ports"
        )
    return bare


def _is_ipv6(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).version == 6
    except ValueError:
        return False
