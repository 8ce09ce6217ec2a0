"""Writes a Compose file that runs all processes of a new site on one machine, from the folders of their hosts.

Each container answers to its host's name from the cluster file. If all hosts are loopback addresses, the containers use
the machine's own network instead.
"""

import ipaddress
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import raftpay
from raftpay.addresses import is_loopback, split_address
from raftpay.admin.cluster_files import BACKUP_ENV_NAME, backup_folder
from raftpay.admin.site import SiteProcess
from raftpay.config import ClusterConfig
from raftpay.errors import ConfigError

COMPOSE_NAME: Final = "compose.yaml"
# The working directory inside the container image.
_HOME: Final = "/var/lib/raftpay"
_HEAD: Final = """\
# Made by `raftpay init --compose`. All containers share one machine, so this site does not survive the loss of it.
#   docker build --file deploy/Containerfile --tag {image} .    (in a clone)
#   docker compose up --detach
#   docker compose run --rm operator found --deadline 60    (once)
"""

Service = dict[str, object]


def write_compose(config: ClusterConfig, gateways: Sequence[SiteProcess], relays: Sequence[SiteProcess]) -> Path:
    """Write the Compose file beside the cluster file. Raises OSError, or ConfigError for hosts unfit for Compose."""
    hosts = {name: split_address(node.client)[0] for name, node in config.nodes.items()}
    is_local = _is_local(config, (*gateways, *relays))
    if not is_local and (len(set(hosts.values())) < len(hosts) or any(map(_is_address, hosts.values()))):
        raise ConfigError(
            f"--compose: found the hosts {', '.join(hosts.values())}, expected a different host name for each node, as "
            "in --node n1=n1, or 127.0.0.1 for all"
        )
    image, addresses = f"raftpay:{raftpay.__version__}", [f"--address={one}" for one in config.client_addresses]
    # The containers run as the current user, because nobody else can read the key files.
    common: Service = {"image": image, "pull_policy": "never", "user": f"{os.getuid()}:{os.getgid()}"}
    common |= {"network_mode": "host"} if is_local else {}
    daemon = common | {"restart": "unless-stopped", "stop_grace_period": "1m", "cap_drop": ["ALL"]}
    services: dict[str, Service] = {}
    for name, host in hosts.items():
        alias = {} if is_local else {"networks": {"default": {"aliases": [host]}}}
        services[f"node-{name}"] = daemon | _node(config, name) | alias
    for gateway in gateways:
        https = [f"--listen={gateway.listen}", "--tls-cert=tls.crt", "--tls-key=tls.key"]
        services[f"gateway-{gateway.name}"] = daemon | {
            "command": ["serve", "--certificate=nodes-ca.crt", *https, *addresses],
            "volumes": [f"./{gateway.name}/gateway:{_HOME}:ro"],
        }
    for port, gateway in () if is_local else _published(gateways):
        services[f"gateway-{gateway.name}"]["ports"] = [f"127.0.0.1:{port}:{gateway.port}"]
    for relay in relays:
        metrics = [f"--metrics={relay.listen}"] if relay.listen else []
        services[f"relay-{relay.name}"] = daemon | {
            "command": ["relay", "run", "relay.toml", "--certificate=relay.token", *metrics, *addresses],
            "volumes": [f"./{relay.name}/relay:{_HOME}"],
        }
    services["operator"] = common | {"profiles": ["tools"], "volumes": [f".:{_HOME}", *_backup_volumes(config)]}
    path = config.path.with_name(COMPOSE_NAME)
    path.write_text(
        _HEAD.format(image=image) + "".join(_lines(f"raftpay-{config.cluster_id}", services)), encoding="utf-8"
    )
    return path


def gateway_urls(config: ClusterConfig, gateways: Sequence[SiteProcess], relays: Sequence[SiteProcess]) -> list[str]:
    """Return the URLs at which programs on this machine reach the gateways' containers."""
    if _is_local(config, (*gateways, *relays)):
        return [gateway.url for gateway in gateways]
    return [f"https://localhost:{port}" for port, _ in _published(gateways)]


def _is_local(config: ClusterConfig, processes: Sequence[SiteProcess]) -> bool:
    nodes = [split_address(address)[0] for address in config.client_addresses]
    return all(map(is_loopback, (*nodes, *(one.host for one in processes))))


def _published(gateways: Sequence[SiteProcess]) -> list[tuple[int, SiteProcess]]:
    """Return each gateway with the port of this machine that leads to it."""
    return list(enumerate(gateways, gateways[0].port)) if gateways else []


def _node(config: ClusterConfig, name: str) -> Service:
    has_env = (config.path.parent / name / BACKUP_ENV_NAME).exists()
    return {
        "command": ["node", "run", "--name", name],
        "volumes": [f"./{name}:{_HOME}", *_backup_volumes(config)],
        "ulimits": {"nofile": 65_536},
        **({"env_file": [f"./{name}/{BACKUP_ENV_NAME}"]} if has_env else {}),
    }


def _backup_volumes(config: ClusterConfig) -> list[object]:
    folder = backup_folder(config)
    return [{"type": "bind", "source": folder, "target": folder}] if folder else []


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return is_loopback(host)
    return True


def _lines(project: str, services: Mapping[str, Service]) -> Iterator[str]:
    """Yield the lines of the file. The values are written as JSON, which is valid YAML, and Compose reads $$ as $."""
    yield f"name: {project}\nservices:\n"
    for name, service in services.items():
        yield f"  {name}:\n"
        for key, value in service.items():
            # YAML refuses the pairs of surrogates with which JSON escapes an emoji.
            yield f"    {key}: {json.dumps(value, ensure_ascii=False).replace('$', '$$')}\n"
