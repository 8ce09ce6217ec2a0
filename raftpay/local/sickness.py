"""Describes the faults that `raftpay local` can inject into a node: a slow disk, CPU or network, and cut links.

A `Sickness` is the slowness that a tester has asked for on one node. `Symptoms` are the faults that one process must
inject as a result of all nodes' sicknesses and all cuts. For example, if n1 has `Sickness(link_ms=25)`, then n1 delays
its messages to every peer by 25 ms, and every peer delays its messages to n1.

`LocalCluster` keeps a `Sickness` for each node. After every change it sends each process its `Symptoms`, as one JSON
line on stdin, and fault_injection.py applies them inside the process.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from msgspec import Struct

from raftpay.errors import ConfigError

# For each field of `Sickness`, this table gives the lowest value, the highest value and a description for users.
_STRENGTHS: Final = {
    "disk_ms": (0, 10_000, "each fsync takes {:g} ms longer"),
    "cpu_percent": (1, 100, "it gets {:g} % of a processor"),
    "link_ms": (0, 10_000, "its links to {peers} take {:g} ms longer each way"),
    "loss_percent": (0, 100, "its links to {peers} lose {:g} % of the packets"),
}


class Sickness(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Describes how a node is slowed. The defaults mean healthy. Raises ConfigError for a value out of range."""

    # The delay added to each fsync.
    disk_ms: float = 0
    # The percentage of the time in which the process may run.
    cpu_percent: float = 100
    # The delay added to each message between the node and its peers, both ways. Client connections are not slowed.
    link_ms: float = 0
    # The chance that a message to or from a peer is lost. As in TCP, a loss stalls the connection. 100 cuts the link.
    loss_percent: float = 0
    # The nodes whose links to this node are slow or lossy. Empty means all nodes.
    peers: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        for name, (least, most, _) in _STRENGTHS.items():
            if not least <= (value := getattr(self, name)) <= most:
                raise ConfigError(f"{name} is {value:g}, expected {least} to {most}")

    def __str__(self) -> str:
        """Describe the slowness in words, or return "" for a healthy node."""
        peers = ", ".join(self.peers) or "the other nodes"
        return "; ".join(
            words.format(getattr(self, name), peers=peers)
            for name, (_, _, words) in _STRENGTHS.items()
            if getattr(self, name) != getattr(HEALTHY, name)
        )


HEALTHY: Final = Sickness()
# The slowness that `raftpay local slow` and `raftpay drill gray` inject unless the user gives other values.
USUAL: Final = Sickness(disk_ms=50, cpu_percent=10, link_ms=25, loss_percent=5)


class Link(Struct, frozen=True):
    """Gives the delay, and the chance of loss from 0 to 1, for the messages that a node sends to one peer."""

    delay_s: float = 0
    loss: float = 0


class Symptoms(Struct, frozen=True):
    """Tells one node process which faults to inject from now on."""

    # The delay added to each fsync.
    disk_s: float = 0
    # The fraction of the time, from 0 to 1, in which the process may run.
    cpu_share: float = 1
    # The slow or lossy links, keyed by the peer's name.
    links: dict[str, Link] = {}
    # `cut_to` has the peers that this node cannot send to, and `cut_from` those that it cannot receive from.
    cut_to: frozenset[str] = frozenset()
    cut_from: frozenset[str] = frozenset()


def cut_links(names: Sequence[str], others: Sequence[str], one_way: str | None) -> set[tuple[str, str]]:
    """Return the sender and receiver of each link that a cut between two groups blocks. Raises ConfigError.

    `one_way` is "in" to block only the messages to `names`, "out" for only those from `names`, or None for both.
    """
    if not names or not others:
        raise ConfigError("a cut needs at least one node on each side: name some of the nodes, but not all")
    if one_way not in (None, "in", "out"):
        raise ConfigError(f"one_way is {one_way!r}, expected 'in', 'out' or None")
    outgoing = {(name, other) for name in names for other in others}
    incoming = {(other, name) for name, other in outgoing}
    return {None: outgoing | incoming, "in": incoming, "out": outgoing}[one_way]


def describe_cut(names: Sequence[str], others: Sequence[str], one_way: str | None) -> str:
    group = ", ".join(names)
    rest = ", ".join(others)
    if one_way is None:
        return f"{group} cut off: no messages to or from {rest}"
    return f"{group} cut one way: no messages {'from' if one_way == 'in' else 'to'} {rest}"


def _affects_link_to(sickness: Sickness, peer: str) -> bool:
    return not sickness.peers or peer in sickness.peers


def symptoms_of(name: str, sicknesses: Mapping[str, Sickness], cuts: Collection[tuple[str, str]] = ()) -> Symptoms:
    """Return the faults that the node `name` must inject, given the sickness of every node and the cut links.

    A node can delay only the messages that it sends. So a link is slowed here even if only the peer is sick.
    """
    links = {}
    cut_to = {receiver for sender, receiver in cuts if sender == name}
    cut_from = {sender for sender, receiver in cuts if receiver == name}
    for peer in sicknesses.keys() - {name}:
        # Either end of the link may be sick. Keep each end's sickness if it applies to the opposite end, and add them
        # up.
        pairs = ((sicknesses[name], peer), (sicknesses[peer], name))
        end_sicknesses = [sickness for sickness, other in pairs if _affects_link_to(sickness, other)]
        delay_s = sum(end.link_ms for end in end_sicknesses) / 1000
        loss = min(1, sum(end.loss_percent for end in end_sicknesses) / 100)
        link = Link(delay_s, loss)
        if any(end.loss_percent == 100 for end in end_sicknesses):
            cut_to.add(peer)
            cut_from.add(peer)
        elif link != Link():  # The default `Link` is healthy.
            links[peer] = link
    own = sicknesses[name]
    return Symptoms(own.disk_ms / 1000, own.cpu_percent / 100, links, frozenset(cut_to), frozenset(cut_from))
