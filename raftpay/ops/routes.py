"""Where payments may go, given the addresses of a cluster and of its standby. Used by the commands that move money.

Each cluster knows only its own members, and both may call their nodes n1, n2 and n3. So the addresses are first sorted
by cluster. client/live.py says which has the live ledger; this adds a refusal if there is a second one.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftpay.client.live import KnownClusters, greeting_of
from raftpay.errors import ConfigError, ProtocolError
from raftpay.operations import NodeStatus
from raftpay.ops.members import reachable_addresses
from raftpay.ops.probe import ask_all, probe

# A command that moves money should not wait long for a node that hangs.
_TIMEOUT_S: Final = 0.5


def ledger_addresses(given: Sequence[str], *, certificate: Path | None = None) -> list[str]:
    """The client addresses of all clusters that keep this ledger, the active one first.

    Addresses that do not answer now, or of a closed cluster, come last: they may be, or become, those of the standby.
    Raises ConfigError if payments could end up in two ledgers.
    """
    statuses = ask_all({address: address for address in given}, lambda address: try_status(address, certificate))
    found = []
    for cluster in choose_clusters({address: status for address, status in statuses.items() if status}):
        found += reachable_addresses({address: address for address in cluster}, certificate=certificate)
    later = (address for address in given if (status := statuses[address]) is None or status.epoch.is_ended)
    return list(dict.fromkeys([*found, *later]))


def live_addresses(given: Sequence[str], *, certificate: Path | None = None) -> list[str]:
    """Those of the cluster with the live ledger, if a standby or a replaced cluster answers too; otherwise none."""
    statuses = ask_all({address: address for address in given}, lambda address: try_status(address, certificate))
    answering = {address: status for address, status in statuses.items() if status and status.founding_id}
    with suppress(ConfigError):
        if len({status.epoch.number for status in answering.values()}) > 1:
            return choose_clusters(answering)[0]
    return []


def choose_clusters(statuses: Mapping[str, NodeStatus]) -> list[list[str]]:
    """The addresses, by cluster: the active one, then its standbys. Raises ConfigError."""
    known, nodes = KnownClusters(), {address: greeting_of(status) for address, status in statuses.items()}
    for address, node in nodes.items():
        known.meet(address, node)
    clusters: dict[int, list[str]] = {}
    main = None
    for address in sorted(nodes, key=lambda address: (known.rank(nodes[address]), not statuses[address].leads)):
        status = statuses[address]
        main = main or status
        if status.epoch.is_copy and not main.epoch.is_copy:
            continue
        if status.founding_id == main.founding_id or _may_take_over(status, main):
            clusters.setdefault(status.founding_id, []).append(address)
        elif status.leads and not known.is_past(nodes[address]):
            raise ConfigError(
                f"there are two ledgers: one at {clusters[main.founding_id][0]}, another at {address}. "
                "Nothing was sent: give only the addresses of the cluster that you mean, and of its standby"
            )
    return list(clusters.values())


def try_status(address: str, certificate: Path | None) -> NodeStatus | None:
    """The status of the node at this address; None if it does not tell."""
    try:
        return probe(address, timeout_s=_TIMEOUT_S, certificate=certificate)
    except ProtocolError:
        return None


def _may_take_over(other: NodeStatus, main: NodeStatus) -> bool:
    """Whether payments may go on in the other cluster: it is a standby of the same ledger, or main is its standby."""
    if other.following is not None:
        return other.epoch.origin_id in (main.founding_id, main.epoch.origin_id)
    return main.following is not None and main.epoch.origin_id == other.founding_id
