"""The machines of a cluster, as a drill takes one away: those of a new cluster, of `raftpay up`, or real ones."""

import contextlib
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Protocol

from raftpay.config import ClusterConfig
from raftpay.errors import ConfigError, LocalClusterError
from raftpay.local.cluster import LocalCluster
from raftpay.local.control import SOCKET_NAME, ControlRequest, send
from raftpay.ops.members import ClusterSurvey
from raftpay.ops.probe import TIMEOUT_S, catch_up_problem, probe, wait_for
from raftpay.ops.rebuild import put_aside

_REBUILD_TIMEOUT_S = 150.0
# People need longer than programs.
_PATIENCE_S = 86_400.0


class Machines(Protocol):
    """addresses: of the clients' ports, by node. rebuild_timeout_s: how long a replaced machine may take."""

    addresses: Mapping[str, str]
    certificate: Path | None
    rebuild_timeout_s: float

    def lost(self, name: str) -> contextlib.AbstractContextManager[float]:
        """Without the machine and its disk within the context; at its end there is a new one, with an empty disk.

        The value is the moment of the loss, by the monotonic clock.
        """


class NewMachines:
    """Those of a cluster made for the drill."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.addresses: Mapping[str, str] = {name: cluster.address(name) for name in cluster.names}
        self.certificate, self.rebuild_timeout_s = cluster.config.certificate, _REBUILD_TIMEOUT_S
        self._cluster = cluster

    @contextlib.contextmanager
    def lost(self, name: str) -> Iterator[float]:
        lost_at = time.monotonic()
        self._cluster.kill(name)
        shutil.rmtree(self._cluster.config.node(name).data)
        yield lost_at
        self._cluster.start_node(name)


class SupervisedMachines:
    """Processes of `raftpay up`. The data of the lost one is moved aside."""

    def __init__(
        self,
        config: ClusterConfig,
        addresses: Mapping[str, str],
        certificate: Path | None,
        say: Callable[[str], None],
    ) -> None:
        self.addresses, self.certificate, self.rebuild_timeout_s = addresses, certificate, _REBUILD_TIMEOUT_S
        self._config, self._directory, self._say = config, config.path.parent, say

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
    """Machines that a person has to take away and replace."""

    def __init__(self, addresses: Mapping[str, str], certificate: Path | None, say: Callable[[str], None]) -> None:
        self.addresses, self.certificate, self.rebuild_timeout_s = addresses, certificate, _PATIENCE_S
        self._say = say

    @contextlib.contextmanager
    def lost(self, name: str) -> Iterator[float]:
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
    """Those of a cluster in use. Raises ConfigError unless all of its members are well."""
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
    """Wait until a node votes and has everything. Raises LocalClusterError."""
    if problem := wait_for(catch_up_problem, address, deadline_s=timeout_s, certificate=certificate):
        raise LocalClusterError(f"{name} is not back after {timeout_s:g} s: {problem}")
