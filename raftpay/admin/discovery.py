"""Discovers the current members of a cluster by asking its nodes, and chooses the addresses that may get payments.

A cluster file may be outdated, and may not even list the current leader. So `survey_cluster` asks every reachable node
for the members, and then asks those members. The leader's answer wins, because the leader learns of changes first.
Every command that queries nodes one by one (status, check, rebuild, member list) starts with this survey.

The commands that move money call `ledger_addresses`, which may be given addresses of both a primary and its standby.
Each cluster knows only its own members, and both may name their nodes n1, n2 and n3, so the addresses are first grouped
by cluster. client/connections/live_ledger.py decides which cluster has the live ledger. This module also refuses to
continue if it finds a second ledger.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from raftpay.admin.probe import TIMEOUT_S, ask, ask_all, probe
from raftpay.client.connections.live_ledger import KnownClusters, welcome_of
from raftpay.errors import ConfigError, ProtocolError
from raftpay.model.protocol import MemberList, NodeStatus, Operations, Request

# This timeout is short, because a command that moves money should not wait long for a node that hangs.
_QUICK_TIMEOUT_S: Final = 0.5
_NO_ANSWER: Final = "no answer"
# A node that knows no members yet returns this empty list.
_NO_MEMBERS: Final = MemberList(0, None, [])


@dataclass(frozen=True, slots=True)
class SurveyedNode:
    name: str
    address: str
    # True if the node belongs to the cluster according to the best known member list.
    is_member: bool
    # None if the node did not answer, or answered for another cluster. `problem` then gives the reason.
    status: NodeStatus | None
    problem: str = ""
    # True if the node at this address belongs to another cluster.
    is_foreign: bool = False

    @property
    def is_down(self) -> bool:
        """Whether the node did not answer at all. A node that answered but refused this caller is not down."""
        return self.status is None and self.problem == _NO_ANSWER


@dataclass(frozen=True, slots=True)
class ClusterSurvey:
    """Holds the status of all nodes of a cluster at one moment."""

    # All members, followed by the other nodes that answered.
    nodes: Sequence[SurveyedNode]
    # The status of the leader, or None if no node leads with the support of a majority.
    leader: NodeStatus | None
    # The leader's member list. Without a leader it is the newest list that any node has, or None.
    members: MemberList | None

    @property
    def member_addresses(self) -> dict[str, str]:
        """Return the client address of each member, keyed by node name."""
        return {node.name: node.address for node in self.nodes if node.is_member}

    @property
    def ledgers(self) -> list[list[str]]:
        """Return the names of the nodes that have data, grouped by founding id. Each group has a separate ledger."""
        names: dict[int, list[str]] = {}
        for node in self.nodes:
            if node.status is not None and node.status.founding_id:
                names.setdefault(node.status.founding_id, []).append(node.name)
        return list(names.values())

    def data_directories(self, in_file: Mapping[str, Path]) -> dict[str, Path]:
        """Return each member's data directory as the node reports it, or from the cluster file if the node is down."""
        directories = {}
        for node in self.nodes:
            if node.is_member and node.status is not None:
                directories[node.name] = Path(node.status.data_directory)
            elif node.is_member and node.name in in_file:
                directories[node.name] = in_file[node.name]
        return directories


@dataclass(frozen=True, slots=True)
class _Answer:
    """The reply from one address during a survey. The fields have the same meaning as in `SurveyedNode`."""

    status: NodeStatus | None
    members: MemberList = _NO_MEMBERS
    problem: str = ""
    is_foreign: bool = False

    @property
    def term(self) -> int:
        return 0 if self.status is None else self.status.term


def survey_cluster(
    addresses: Mapping[str, str],
    *,
    cluster_id: str | None = None,
    timeout_s: float = TIMEOUT_S,
    certificate: Path | None = None,
    is_strict: bool = False,
) -> ClusterSurvey:
    """Query the given nodes and every member that they name, and return the status of all of them.

    `addresses` maps node names to client addresses. A node is treated as not answering if its cluster is not
    `cluster_id`.

    An address that was learned from a member list may lead to a node with another ledger. Normally that node is shown,
    because a member with the wrong data is a finding. But it is treated as not answering if `is_strict`, or if the
    given addresses are forwarded ports, since the listed addresses may then mean something else on this machine.
    """
    names = {address: name for name, address in addresses.items()}
    answers: dict[str, _Answer] = {}
    ask_one = partial(_ask, cluster_id=cluster_id, timeout_s=timeout_s, certificate=certificate)
    while unasked := [address for address in names if address not in answers]:
        new_answers = ask_all({address: address for address in unasked}, ask_one)
        # `answers` is empty in the first round, which asks the given addresses. Those are always trusted.
        if answers and (is_strict or _is_forwarded(answers)):
            given = [answers[address] for address in addresses.values()]
            new_answers = {address: _unless_foreign(answer, given) for address, answer in new_answers.items()}
        answers |= new_answers
        for answer in new_answers.values():
            for member in answer.members.members:
                if member.client:
                    names.setdefault(member.client, member.name)
    return _survey_of(names, answers)


def _survey_of(names: Mapping[str, str], answers: Mapping[str, _Answer]) -> ClusterSurvey:
    """Combine the answers from all addresses. The leader's member list counts, or else the newest."""
    leading = [answer for answer in answers.values() if answer.status is not None and answer.status.leads]
    leader = max(leading, key=lambda answer: answer.term, default=None)
    best_informed = leader or max(answers.values(), key=lambda answer: answer.members.index)
    member_list = best_informed.members
    return ClusterSurvey(
        nodes=_nodes(names, answers, member_list),
        leader=None if leader is None else leader.status,
        members=member_list if member_list.members else None,
    )


def reachable_addresses(
    addresses: Mapping[str, str], *, cluster_id: str | None = None, certificate: Path | None = None
) -> list[str]:
    """Return the client addresses of the members to which payments can be sent. Other clusters' nodes are left out.

    The node that has applied the most entries comes first, and nodes that do not answer come last. Raises ConfigError
    if only nodes of other clusters answer, or if two separately bootstrapped ledgers use the same cluster id.
    """
    view = survey_cluster(
        addresses, cluster_id=cluster_id, timeout_s=_QUICK_TIMEOUT_S, certificate=certificate, is_strict=True
    )
    _check_one_ledger(view)
    led_ids = _led_founding_ids(view)
    # Leave out the learned addresses that did not answer. A client trusts every address that it is given, and nobody
    # has checked which ledger is behind these. The client can still learn them from the cluster later.
    unchecked = {node.address for node in view.nodes if node.status is None}.difference(addresses.values())
    usable = []
    for node in sorted(view.nodes, key=_progress, reverse=True):
        if not node.is_member or node.is_foreign or node.address in unchecked:
            continue
        # A node whose founding id differs from the leader's has some other, old ledger. An empty node has the id 0.
        if node.status is not None and led_ids and node.status.founding_id not in {0, *led_ids}:
            continue
        usable.append(node.address)
    return usable or [node.address for node in view.nodes if node.status is not None]


def _led_founding_ids(view: ClusterSurvey) -> set[int]:
    """Return the founding ids of the ledgers that have a leader."""
    statuses = [node.status for node in view.nodes if node.status is not None]
    return {status.founding_id for status in statuses if status.leads}


def _check_one_ledger(view: ClusterSurvey) -> None:
    """Raise ConfigError if only other clusters answer, or if several ledgers have a leader."""
    foreign = [node for node in view.nodes if node.is_foreign]
    if foreign and all(node.status is None for node in view.nodes):
        raise ConfigError(
            f"{foreign[0].address}: {foreign[0].problem}. Nothing was sent: use the cluster.toml of the cluster that "
            "you mean, or stop the one that has taken its ports"
        )
    if len(_led_founding_ids(view)) > 1:
        groups = "; ".join(map(", ".join, view.ledgers))
        raise ConfigError(
            f"there are {len(view.ledgers)} ledgers under this name, bootstrapped separately: {groups}. Nothing was "
            "sent: stop the nodes whose ledger is the wrong one, and keep their data"
        )


def _ask(address: str, cluster_id: str | None, timeout_s: float, certificate: Path | None) -> _Answer:
    """Ask one address for its status and its member list."""
    try:
        status = probe(address, timeout_s=timeout_s, certificate=certificate)
        if status is None:
            return _Answer(None, problem=_NO_ANSWER)
        if cluster_id is not None and status.cluster_id != cluster_id:
            problem = f"the node there belongs to the cluster {status.cluster_id}, not to {cluster_id}"
            return _Answer(None, problem=problem, is_foreign=True)
        members = ask(address, Operations.members, Request(), timeout_s=timeout_s, certificate=certificate)
        return _Answer(status, members or _NO_MEMBERS)
    except ProtocolError as error:
        return _Answer(None, problem=str(error))


def _is_forwarded(answers: Mapping[str, _Answer]) -> bool:
    """Return whether the nodes seem to be reached through forwarded ports or tunnels.

    That is assumed if no node has answered at an address that is on its own member list.
    """
    return not any(member.client == address for address, answer in answers.items() for member in answer.members.members)


def _unless_foreign(answer: _Answer, given: Sequence[_Answer]) -> _Answer:
    """Return the answer from a learned address, or a "foreign" answer if its node has another ledger.

    The ledger is the right one if the node is empty, or if one of the `given` answers comes from its cluster or from an
    ancestor of that cluster. The cluster ids must match too.
    """
    if answer.status is None:
        return answer
    node = welcome_of(answer.status)
    for own in filter(None, (known.status for known in given)):
        is_same_ledger = not node.founding_id or own.founding_id in {node.founding_id, *filter(None, node.ancestors)}
        if is_same_ledger and own.cluster_id == answer.status.cluster_id:
            return answer
    problem = f"the node there has another ledger, of a cluster named {answer.status.cluster_id}"
    return _Answer(None, problem=problem, is_foreign=True)


def _progress(node: SurveyedNode) -> int:
    """Return a sort key: the node's applied index, or -1 if it did not answer."""
    return -1 if node.status is None else node.status.applied_index


def _nodes(names: Mapping[str, str], answers: Mapping[str, _Answer], members: MemberList) -> list[SurveyedNode]:
    """List the members, then the other nodes that answered. Without a member list, all nodes count as members."""
    by_name: dict[str, SurveyedNode] = {}
    member_addresses = {member.name: member.client for member in members.members}
    for address, answer in answers.items():
        name = names[address] if answer.status is None else answer.status.name
        is_member = name in member_addresses or not member_addresses
        # A node may be listed under both an old and a new address. Keep the address at which it answers.
        if name not in by_name or by_name[name].status is None:
            by_name[name] = SurveyedNode(name, address, is_member, answer.status, answer.problem, answer.is_foreign)
    for name, address in member_addresses.items():
        by_name.setdefault(
            name, SurveyedNode(name, address, is_member=True, status=None, problem="its client address is not known")
        )
    shown = [node for node in by_name.values() if node.is_member or node.status is not None]
    return sorted(shown, key=lambda node: not node.is_member)


def ledger_addresses(given: Sequence[str], *, certificate: Path | None = None) -> list[str]:
    """Return the client addresses of this ledger's primary, followed by those of its standbys.

    Addresses that do not answer, or that belong to a closed cluster, are kept at the end, because a standby may run
    there later. Raises ConfigError if payments could end up in two different ledgers.
    """
    statuses = ask_all({address: address for address in given}, lambda address: try_status(address, certificate))
    reachable = []
    for cluster in choose_clusters({address: status for address, status in statuses.items() if status}):
        reachable += reachable_addresses({address: address for address in cluster}, certificate=certificate)
    later = [address for address in given if _may_become_standby(statuses[address])]
    return list(dict.fromkeys([*reachable, *later]))


def _may_become_standby(status: NodeStatus | None) -> bool:
    """Return whether the node is down, or belongs to a cluster that has been replaced."""
    return status is None or status.epoch.is_ended


def live_addresses(given: Sequence[str], *, certificate: Path | None = None) -> list[str]:
    """If `given` leads to several clusters, such as a primary and its standby, return only the primary's addresses.

    Otherwise return an empty list.
    """
    statuses = ask_all({address: address for address in given}, lambda address: try_status(address, certificate))
    answering = {address: status for address, status in statuses.items() if status and status.founding_id}
    with suppress(ConfigError):
        if len({status.epoch.number for status in answering.values()}) > 1:
            return choose_clusters(answering)[0]
    return []


def choose_clusters(statuses: Mapping[str, NodeStatus]) -> list[list[str]]:
    """Group the addresses by cluster, with the primary first and then its standbys. Raises ConfigError."""
    known = KnownClusters()
    nodes = {address: welcome_of(status) for address, status in statuses.items()}
    for address, node in nodes.items():
        known.record_handshake(address, node)
    clusters: dict[int, list[str]] = {}
    # The addresses are sorted with the likeliest live ledger first. So `main`, the first status, is the primary's.
    main = None
    for address in sorted(nodes, key=lambda address: (known.rank(nodes[address]), not statuses[address].leads)):
        status = statuses[address]
        main = main or status
        if status.epoch.is_copy and not main.epoch.is_copy:
            continue
        if status.founding_id == main.founding_id or _may_take_over(status, main):
            clusters.setdefault(status.founding_id, []).append(address)
        # A cluster that `is_obsolete` is no rival: it is closed or replaced, or is the standby of a replaced cluster.
        elif status.leads and not known.is_obsolete(nodes[address]):
            raise ConfigError(
                f"there are two ledgers: one at {clusters[main.founding_id][0]}, another at {address}. "
                "Nothing was sent: give only the addresses of the cluster that you mean, and of its standby"
            )
    return list(clusters.values())


def try_status(address: str, certificate: Path | None) -> NodeStatus | None:
    """Return the status of the node at this address, or None if the node does not answer or refuses."""
    try:
        return probe(address, timeout_s=_QUICK_TIMEOUT_S, certificate=certificate)
    except ProtocolError:
        return None


def _may_take_over(other: NodeStatus, main: NodeStatus) -> bool:
    """Return whether two nodes' clusters serve one ledger: one is the other's standby, or both follow one primary."""
    # Only a standby has `following`. Its `origin_id` is the founding id of the cluster that it was restored from.
    if other.following is not None:
        return other.epoch.origin_id in (main.founding_id, main.epoch.origin_id)
    return main.following is not None and main.epoch.origin_id == other.founding_id
