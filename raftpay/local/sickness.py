"""What `raftpay local slow` can do to a node, and what each process is told to bring that about.

`LocalCluster` keeps a `Sickness` for each node. After every change it writes each process its `Symptoms`, one JSON
line on the process's stdin, and fault_injection.py acts on them there.
"""

from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from raftpay.errors import ConfigError

# Each strength: its lowest and highest value, and how it is said.
_STRENGTHS: Final = {
    "disk_ms": (0, 10_000, "each fsync takes {:g} ms longer"),
    "cpu_percent": (1, 100, "it gets {:g} % of a processor"),
    "link_ms": (0, 10_000, "its links to {peers} take {:g} ms longer each way"),
    "loss_percent": (0, 100, "its links to {peers} lose {:g} % of the packets"),
}


class Sickness(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What is wrong with a node's machine; the defaults are a healthy one. Raises ConfigError for a value out of range.

    disk_ms: added to each fsync. cpu_percent: the share of the time in which the process may run.
    link_ms: added to each message between the node and its peers, both ways. Clients' connections are not slowed.
    loss_percent: the chance that such a message is lost, which stalls its connection as it would stall TCP.
    peers: the nodes whose links to this one are slow or lossy; empty for all.
    """

    disk_ms: float = 0
    cpu_percent: float = 100
    link_ms: float = 0
    loss_percent: float = 0
    peers: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        for name, (least, most, _) in _STRENGTHS.items():
            if not least <= (value := getattr(self, name)) <= most:
                raise ConfigError(f"{name} is {value:g}, expected {least} to {most}")

    def __str__(self) -> str:
        """In words; empty for a healthy node."""
        return "; ".join(
            words.format(getattr(self, name), peers=", ".join(self.peers) or "the other nodes")
            for name, (_, _, words) in _STRENGTHS.items()
            if getattr(self, name) != getattr(HEALTHY, name)
        )


HEALTHY: Final = Sickness()
# What `raftpay local slow` and `raftpay drill gray` do unless they are told a strength.
USUAL: Final = Sickness(disk_ms=50, cpu_percent=10, link_ms=25, loss_percent=5)


class Link(Struct, frozen=True):
    """What happens to the messages that a node sends to one peer. loss: a chance, from 0 to 1."""

    delay_s: float = 0
    loss: float = 0


class Symptoms(Struct, frozen=True):
    """All that one process is to suffer from now on. cpu_share: from 0 to 1. links: the sick ones, by peer."""

    disk_s: float = 0
    cpu_share: float = 1
    links: dict[str, Link] = {}


def symptoms_of(name: str, sicknesses: Mapping[str, Sickness]) -> Symptoms:
    """A process delays only what it sends, so both ends of a sick link have symptoms. sicknesses: of all nodes."""
    links = {}
    for peer in sicknesses.keys() - {name}:
        pairs = ((sicknesses[name], peer), (sicknesses[peer], name))
        ends = [sickness for sickness, other in pairs if not sickness.peers or other in sickness.peers]
        link = Link(sum(end.link_ms for end in ends) / 1000, min(1, sum(end.loss_percent for end in ends) / 100))
        if link != Link():
            links[peer] = link
    own = sicknesses[name]
    return Symptoms(own.disk_ms / 1000, own.cpu_percent / 100, links)
