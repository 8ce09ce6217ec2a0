"""Runs the recommended placement on one machine, and takes one of its zones or its backup store away.

The nodes have default settings, and an asynchronous backup without a lease. The main and the near zone each have a
gateway and a relay too. All clients are as far from each node as the main zone is.

The *placement* is five nodes in three zones: two in the main zone, which leads, one in a near zone and two in a far
one. `raftpay drill zones` runs on it. A proxy (links.py) adds the delays between the zones. The *store* is the backup
target, and a *program* is a gateway or a relay.
"""

import secrets
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftpay.client import Client
from raftpay.config import render_local
from raftpay.errors import ClientError, LocalClusterError
from raftpay.local.cluster import CONFIG_NAME, LocalCluster
from raftpay.local.ports import LOOPBACK, free_ports
from raftpay_lab.drills.node_loss import wait_rebuilt
from raftpay_lab.drills.system.bucket_route import BucketRoute
from raftpay_lab.drills.system.shop import fetch
from raftpay_lab.drills.system.sites import SITE_TIMEOUT_S, is_relay_sending, spawn, wait_until
from raftpay_lab.drills.zones import FAR, MAIN, NEAR
from raftpay_lab.drills.zones.links import CLIENTS, DelayedLinks, ProxiedPort

NODE_ZONES: Final = {"n1": MAIN, "n2": MAIN, "n3": NEAR, "n4": FAR, "n5": FAR}
_ZONES_WITH_PROGRAMS: Final = (MAIN, NEAR)
_POLL_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class RoundTrips:
    """The round trips from the main zone. The far zone is equally far from the other two."""

    near_ms: float
    far_ms: float

    def between_s(self, zone: str, other: str) -> float:
        if zone == other:
            return 0.0
        return (self.far_ms if FAR in (zone, other) else self.near_ms) / 1000


class _Program:
    """A process of a gateway or a relay, which serves /healthz on `port`. `words` are its arguments for `raftpay`."""

    def __init__(self, zone: str, port: int, words: list[object], folder: Path) -> None:
        self.zone = zone
        self.port = port
        self.name = f"{zone}-{words[0]}"
        self._words = words
        self._folder = folder
        self.start()

    def start(self) -> None:
        with open(self._folder / f"{self.name}.log", "ab") as log:
            self.process: subprocess.Popen[str] = spawn(self._words, self._folder, log.fileno(), {})

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def wait_ready(self) -> None:
        # `fetch` returns the HTTP status first, which is 0 as long as nothing answers.
        wait_until(lambda: self.process.poll() is not None or fetch(self.port, "/healthz")[0], pause_s=_POLL_S)
        if not fetch(self.port, "/healthz")[0]:
            raise LocalClusterError(f"{self.name} does not run: see its log in {self._folder}")


class _FolderStore:
    """A backup folder behind a symlink. While it is away, every call fails at once, as after an unmount."""

    def __init__(self, folder: Path) -> None:
        (folder / "store" / "ledger").mkdir(parents=True)
        self._mount = folder / "mount"
        self._mount.symlink_to("store")
        self.url = (self._mount / "ledger").as_uri()
        self.environment: dict[str, str] = {}

    @contextmanager
    def away(self) -> Iterator[None]:
        self._mount.unlink()
        yield
        self._mount.symlink_to("store")


class _BucketStore:
    """A bucket behind a proxy. While it is away, every call hangs, as after the loss of its zone."""

    def __init__(self, url: str, route: BucketRoute) -> None:
        self.url = url
        self.environment = route.environment
        self._route = route

    @contextmanager
    def away(self) -> Iterator[None]:
        self._route.is_cut = True
        yield
        self._route.is_cut = False


class Placement:
    """The running zones. Use `running_placement` to get one."""

    def __init__(self, cluster: LocalCluster, links: DelayedLinks, store: _FolderStore | _BucketStore) -> None:
        self.cluster = cluster
        self.links = links
        self.store = store
        self._programs: list[_Program] = []
        # The gateways' ports, that of the main zone first.
        self.gateways: list[int] = []

    def start_programs(self, webhook_url: str, secret: str) -> None:
        """Start the gateways and the relays. The main zone's relay sends the events from now on."""
        folder = self.cluster.directory
        for zone in _ZONES_WITH_PROGRAMS:
            gateway_port, relay_port = free_ports(2)
            host = folder / f"{zone}-relay"
            host.mkdir()
            (host / "shop.secret").write_text(secret)
            (host / "relay.toml").write_text(
                f'[webhook.shop]\nurl = "{webhook_url}"\nsecret_file = "shop.secret"\nafter = "end"\n'
            )
            serve: list[object] = ["serve", f"--listen={LOOPBACK}:{gateway_port}"]
            relay: list[object] = ["relay", host / "relay.toml", f"--metrics={LOOPBACK}:{relay_port}"]
            self._programs.append(_Program(zone, gateway_port, serve, folder))
            self._programs.append(_Program(zone, relay_port, relay, folder))
            self.gateways.append(gateway_port)
            self._wait_programs()
            if zone == MAIN and not wait_until(lambda: is_relay_sending(relay_port), pause_s=_POLL_S):  # noqa: B023  used at once
                raise LocalClusterError(f"no relay sends after {SITE_TIMEOUT_S:g} s: see the logs in {folder}")

    def close(self) -> None:
        for program in self._programs:
            program.kill()

    def _wait_programs(self) -> None:
        for program in self._programs:
            program.wait_ready()

    def settle(self) -> None:
        """Wait until every process works and has caught up, and have a node of the main zone lead.

        The cluster would move the leadership there by itself, but only after a longer wait.
        """
        cluster = self.cluster
        self._wait_programs()
        for name in cluster.names:
            wait_rebuilt(cluster.address(name), name, timeout_s=SITE_TIMEOUT_S)
        cluster.wait(self._try_lead_from_main, SITE_TIMEOUT_S, f"no node of {MAIN} leads", pause_s=_POLL_S)

    def _try_lead_from_main(self) -> str | None:
        """Return the leader if it is in the main zone. Otherwise hand over to a node there. None means failure."""
        preferred = self.cluster.nodes_in(MAIN)
        if (leader := self.cluster.wait_leader()) in preferred:
            return leader
        try:
            with Client(self.cluster.addresses) as client:
                client.hand_over(preferred[0])
        except ClientError:
            return None
        return preferred[0]

    @contextmanager
    def struck(self, zone: str, fault: str) -> Iterator[None]:
        """Inject one of ZONE_FAULTS into a zone, and repair it when the context ends."""
        cluster = self.cluster
        names = cluster.nodes_in(zone)
        programs = [program for program in self._programs if program.zone == zone]
        with ExitStack() as repairs:
            if fault == "kill":
                for program in programs:
                    program.process.kill()
                for name in names:
                    cluster.kill(name)
                    repairs.callback(cluster.start_node, name)
                for program in programs:
                    program.process.wait()
                    repairs.callback(program.start)
            elif fault == "silence":
                for program in programs:
                    program.process.send_signal(signal.SIGSTOP)
                    repairs.callback(program.process.send_signal, signal.SIGCONT)
                for name in names:
                    cluster.pause(name)
                    repairs.callback(cluster.resume, name)
            else:
                cluster.cut(*names, one_way="in" if fault == "cut-in" else "out")
                repairs.callback(cluster.heal)
            yield


@contextmanager
def running_placement(folder: Path, round_trips: RoundTrips, bucket: str) -> Iterator[Placement]:
    """Run the five nodes in this folder during the context. The links have no delays until they are switched on.

    The backup goes to the URL `bucket`, or into the folder if that is "".
    """
    with ExitStack() as stack:
        store = _BucketStore(bucket, stack.enter_context(closing(BucketRoute()))) if bucket else _FolderStore(folder)
        links = stack.enter_context(closing(DelayedLinks(_write_config(folder, store.url, round_trips))))
        # The cluster file exists already, so the cluster is bootstrapped only with `is_new`.
        cluster = stack.enter_context(LocalCluster(folder, is_new=True, environment=store.environment))
        placement = stack.enter_context(closing(Placement(cluster, links, store)))
        placement.settle()
        yield placement
        cluster.kill_all()


def _write_config(folder: Path, target: str, round_trips: RoundTrips) -> list[ProxiedPort]:
    """Write a cluster file in which every node is reached through the proxy, and return the proxy's ports."""
    # Each node needs four ports: a peer port and a client port at the proxy, and the two behind them at which it
    # listens.
    unused_ports = iter(free_ports(4 * len(NODE_ZONES)))
    proxy_ports = [(next(unused_ports), next(unused_ports)) for _ in NODE_ZONES]
    text = render_local(
        cluster_id=f"drill-{secrets.token_hex(4)}", ports=proxy_ports, zones=NODE_ZONES, leader_zone=MAIN
    )
    ports = []
    for (name, zone), (peer_port, client_port) in zip(NODE_ZONES.items(), proxy_ports, strict=True):
        from_peers = {peer: round_trips.between_s(zone, other) for peer, other in NODE_ZONES.items()}
        from_clients = {CLIENTS: round_trips.between_s(zone, MAIN)}
        for key, port, round_trips_s in (("peer", peer_port, from_peers), ("client", client_port, from_clients)):
            ports.append(ProxiedPort(f"{LOOPBACK}:{port}", f"{LOOPBACK}:{next(unused_ports)}", round_trips_s))
            text = text.replace(f"[nodes.{name}]\n", f'[nodes.{name}]\n{key}_listen = "{ports[-1].behind}"\n')
    (folder / CONFIG_NAME).write_text(f'{text}\n[backup]\ntarget = "{target}"\n')
    return ports
