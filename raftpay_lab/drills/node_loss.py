"""The drills that lose a minority of a cluster's machines, and the ways in which a drill takes a machine away.

`raftpay drill node` loses the leader's machine with its disk, and replaces it while clients pay. `raftpay drill site`
runs five nodes in three zones, and loses the leader's zone. No zone has a majority of the nodes, so every acknowledged
payment is also on a disk in another zone, and none is lost. An asynchronous backup or standby cannot promise that,
because it always lags a little.

Both drills run `lose_and_replace_nodes`, while `Payers` (load.py) pay in the background. The results go into a
`DrillLog` (report.py), and the callback `say` reports the progress.
"""

import contextlib
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final, Protocol

from raftpay.admin.discovery import ClusterSurvey, survey_cluster
from raftpay.admin.node_rebuild import put_aside
from raftpay.admin.probe import TIMEOUT_S, catch_up_problem, probe, wait_for
from raftpay.config import ClusterConfig, render_local
from raftpay.errors import ConfigError, LocalClusterError
from raftpay.local.cluster import CONFIG_NAME, LocalCluster
from raftpay.local.control import SOCKET_NAME, ControlRequest, send
from raftpay.local.ports import free_pairs
from raftpay_lab.charts.timeline import TimeSpan, gap_around
from raftpay_lab.drills.cluster_loss import RECOVERY_TIMEOUT_S
from raftpay_lab.drills.load import BATCH, TASKS, Payers, live_payers
from raftpay_lab.drills.report import DrillLog, payments
from raftpay_lab.drills.verification import ledger_size, verify_ledger

_REBUILD_TIMEOUT_S = 150.0
# A person gets a whole day to replace a real machine.
_MANUAL_REBUILD_TIMEOUT_S = 86_400.0


class Machines(Protocol):
    """The machines of a cluster, which a drill can take away and replace one at a time."""

    # The client address of each node, by node name.
    addresses: Mapping[str, str]
    certificate: Path | None
    # How long a replacement machine may take to get the whole ledger.
    rebuild_timeout_s: float

    def lost(self, name: str) -> contextlib.AbstractContextManager[float]:
        """Remove a node's machine and disk for the duration of the context, then provide a new one with an empty disk.

        The context's value is the moment of the loss, by the monotonic clock.
        """


class NewMachines:
    """The machines of a local test cluster that was started for the drill."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.addresses: Mapping[str, str] = {name: cluster.address(name) for name in cluster.names}
        self.certificate = cluster.config.certificate
        self.rebuild_timeout_s = _REBUILD_TIMEOUT_S
        self._cluster = cluster

    @contextlib.contextmanager
    def lost(self, name: str) -> Iterator[float]:
        lost_at = time.monotonic()
        self._cluster.kill(name)
        shutil.rmtree(self._cluster.config.node(name).data)
        yield lost_at
        self._cluster.start_node(name)


class SupervisedMachines:
    """The machines of a local cluster run by `raftpay up`. A lost node's data is moved aside rather than deleted."""

    def __init__(
        self,
        config: ClusterConfig,
        addresses: Mapping[str, str],
        certificate: Path | None,
        say: Callable[[str], None],
    ) -> None:
        self.addresses = addresses
        self.certificate = certificate
        self.rebuild_timeout_s = _REBUILD_TIMEOUT_S
        self._config = config
        self._directory = config.path.parent
        self._say = say

    @contextlib.contextmanager
    def lost(self, name: str) -> Iterator[float]:
        lost_at = time.monotonic()
        try:
            send(self._directory, ControlRequest("kill", name))
            yield lost_at
            aside = put_aside(self._config, name, leader_within_s=_REBUILD_TIMEOUT_S)
            self._say(f"the old data of {name} is now {aside}: delete it when you like")
        finally:
            send(self._directory, ControlRequest("start", name))


class RealMachines:
    """Real machines, which the drill asks a person to switch off and replace."""

    def __init__(self, addresses: Mapping[str, str], certificate: Path | None, say: Callable[[str], None]) -> None:
        self.addresses = addresses
        self.certificate = certificate
        self.rebuild_timeout_s = _MANUAL_REBUILD_TIMEOUT_S
        self._say = say

    @contextlib.contextmanager
    def lost(self, name: str) -> Iterator[float]:
        """Ask a person to take the machine away. The loss counts from the last moment at which its node answered."""
        self._say(f"Now take the machine of {name} away: switch it off, or pull its cables. The drill waits for that.")
        lost_at = time.monotonic()
        while probe(self.addresses[name], certificate=self.certificate) is not None:
            lost_at = time.monotonic()
            time.sleep(0.02)
        yield lost_at
        self._say(
            f"Payments go on. Now start {name} again, with an empty disk or on a new machine. The drill waits until it "
            "has the whole ledger."
        )


def live_machines(
    config: ClusterConfig, view: ClusterSurvey, certificate: Path | None, say: Callable[[str], None]
) -> Machines:
    """Return the machines of a cluster that is in use. Raises ConfigError unless all its members are healthy."""
    if view.leader is None:
        raise ConfigError("the cluster has no leader, so the drill did not begin: see `raftpay status`")
    addresses = view.member_addresses
    for name, address in addresses.items():
        if problem := catch_up_problem(address, timeout_s=TIMEOUT_S, certificate=certificate):
            raise ConfigError(f"{name} is not well: {problem}. Losing another node could stop payments: fix this first")
    if (config.path.parent / SOCKET_NAME).exists():
        return SupervisedMachines(config, addresses, certificate, say)
    return RealMachines(addresses, certificate, say)


def wait_rebuilt(address: str, name: str, *, timeout_s: float, certificate: Path | None = None) -> None:
    """Wait until a node is a voter again and has the whole ledger. Raises LocalClusterError on timeout."""
    if problem := wait_for(catch_up_problem, address, deadline_s=timeout_s, certificate=certificate):
        raise LocalClusterError(f"{name} is not back after {timeout_s:g} s: {problem}")


def drill_new_node(folder: Path, drill_log: DrillLog, say: Callable[[str], None]) -> None:
    """Run the node drill on a cluster that is started for the drill."""
    with LocalCluster(folder) as cluster, Payers(cluster.addresses) as payers:
        drill_log.cluster_id = cluster.config.cluster_id
        drill_node(NewMachines(cluster), payers, drill_log, say)
        cluster.kill_all()


def drill_live_node(machines: Machines, drill_log: DrillLog, say: Callable[[str], None]) -> None:
    """Run the node drill on a cluster that is in use."""
    with live_payers(machines.addresses.values(), machines.certificate) as payers:
        drill_node(machines, payers, drill_log, say)


def drill_node(machines: Machines, payers: Payers, drill_log: DrillLog, say: Callable[[str], None]) -> None:
    """Lose and replace the leader's machine. `payers` must already be running."""
    payers.wait_for_more(drill_log.step)
    leader = _leader(machines)
    drill_log.disaster = f"{leader}, the leader, is lost"
    lose_and_replace_nodes(machines, [leader], machines.lost(leader), payers, drill_log, say=say)


def lose_and_replace_nodes(
    machines: Machines,
    names: Sequence[str],
    loss: AbstractContextManager[float],
    payers: Payers,
    drill_log: DrillLog,
    *,
    say: Callable[[str], None],
) -> None:
    """Lose the named nodes under load, replace them, and verify the ledger.

    Entering the context `loss` must remove the nodes and give the time of the loss. Leaving it must replace them.
    """
    addresses = machines.addresses
    certificate = machines.certificate
    drill_log.acks = payers.acks
    drill_log.ledger = ledger_size(addresses[names[0]], certificate)
    with loss as lost_at:
        drill_log.struck_at = lost_at
        # `open` returns the transfers that are sent but not answered yet.
        drill_log.at_risk = payments(payers, payers.open())
        say(drill_log.disaster)
        # The loss counts as detected once the first of the lost nodes fails to answer a probe.
        while probe(addresses[names[0]], certificate=certificate) is not None:
            pass
        drill_log.moments["detected"] = time.monotonic()
        # Calls sent before the loss may still be answered, so wait for more answers than those could explain.
        payers.wait_for_more(max(drill_log.step, 2 * TASKS * BATCH))
        gap = gap_around(payers.acks, TimeSpan(lost_at, time.monotonic()))
        assert gap is not None
        drill_log.moments["first_payment"] = gap.end_s
        say(f"payments resumed after {gap.end_s - lost_at:.2f} s; replacing {' and '.join(names)}")
        drill_log.moments["decided"] = time.monotonic()
    for name in names:
        wait_rebuilt(addresses[name], name, timeout_s=machines.rebuild_timeout_s, certificate=certificate)
        say(f"{name} has the whole ledger again")
    drill_log.moments["redundant"] = time.monotonic()
    payers.wait_for_more(drill_log.step)
    payers.finish()
    verdict = verify_ledger(addresses, payers, certificate=certificate)
    drill_log.findings += verdict.findings
    drill_log.lost = payments(payers, verdict.missing)


def _leader(machines: Machines) -> str:
    leader = survey_cluster(machines.addresses, certificate=machines.certificate).leader
    if leader is None:
        raise LocalClusterError("the cluster has no leader")
    return leader.name


# The zone of each node in `raftpay drill site`. The cluster file asks for a leader in _LOST_ZONE.
ZONES: Final = {"n1": "east", "n2": "east", "n3": "west", "n4": "west", "n5": "north"}
_LOST_ZONE: Final = "east"


def drill_site(folder: Path, drill_log: DrillLog, say: Callable[[str], None]) -> None:
    """Start a five-node cluster in this folder, and lose and replace the leader's zone under load."""
    _write_config(folder)
    names = [name for name, zone in ZONES.items() if zone == _LOST_ZONE]
    with LocalCluster(folder, is_new=True) as cluster, Payers(cluster.addresses) as payers:
        drill_log.cluster_id = cluster.config.cluster_id
        drill_log.nodes = len(ZONES)
        cluster.wait_ready()
        payers.wait_for_more(drill_log.step)
        cluster.wait(lambda: cluster.leader() in names or None, RECOVERY_TIMEOUT_S, f"no node of {_LOST_ZONE} leads")
        drill_log.disaster = f"zone {_LOST_ZONE} ({', '.join(names)}), the leader's, is lost"
        lose_and_replace_nodes(NewMachines(cluster), names, _lost_zone(cluster, names), payers, drill_log, say=say)
        cluster.kill_all()


def _write_config(folder: Path) -> None:
    text = render_local(cluster_id=f"drill-{secrets.token_hex(4)}", ports=free_pairs(len(ZONES)))
    text = text.replace("[cluster]\n", f'[cluster]\nleader_zone = "{_LOST_ZONE}"\n')
    for name, zone in ZONES.items():
        text = text.replace(f"[nodes.{name}]\n", f'[nodes.{name}]\nzone = "{zone}"\n')
    (folder / CONFIG_NAME).write_text(text)


@contextlib.contextmanager
def _lost_zone(cluster: LocalCluster, names: list[str]) -> Iterator[float]:
    """Freeze the named nodes during the context, then restart them with empty disks.

    They are frozen rather than killed because a lost zone closes no connections. The other nodes and the clients then
    have to wait for timeouts.
    """
    lost_at = time.monotonic()
    for name in names:
        cluster.pause(name)
    yield lost_at
    for name in names:
        cluster.kill(name)
        shutil.rmtree(cluster.config.node(name).data)
    for name in names:
        cluster.start_node(name)
