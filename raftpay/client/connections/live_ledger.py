"""Decides which cluster has the live ledger, when a client's addresses lead to several (a primary and a standby, say).

A ledger outlives its clusters, because each restore or takeover moves it into a new one. Its ids change like this:

                  first       restart     restore,    switchover  restore or failover,
                  start                   no loss                 with a loss
    cluster id    pay ------- pay ------- pay ------- pay ------- pay
    founding id   A --------- A           B           C           D
    ancestors     none ------ none        A           A B         A B C
    lineage       0 --------- 0 --------- 0 --------- 0           D

Each id answers one question, and each question has a module:

- Is this the deployment that the user meant? given_ledger.py compares the cluster id and the ancestors.
- Which of its clusters takes payments now? This module compares founding ids and ancestors.
- Are the client's earlier payments still there? known_ledger.py compares the lineage.

The clusters rank by their `LedgerState`, with one exception. B is *replaced* once C has opened the ledger, even if B
never finds out and still calls itself live. A test copy (`restore --copy`) replaces and outranks nobody.

The gateway, the relay and the commands all decide in this way, from the handshakes that ledger_choice.py collects.
"""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import asdict

from raftpay.client.connections.given_ledger import GivenLedger
from raftpay.model.protocol import NodeStatus, Welcome
from raftpay.model.protocol.ledger_state import MAYBE_STALE, LedgerState, state_of


class KnownClusters:
    """What the nodes' handshakes have revealed about the clusters. Clients with the same addresses may share one."""

    def __init__(self) -> None:
        self.given_ledger: Final = GivenLedger()
        # The client addresses of the current members of all clusters.
        self.members: list[str] = []
        # The addresses that used to belong to a member, but no longer do.
        self.former: set[str] = set()
        # For each founding id, the handshake reply that had the newest member list.
        self._newest_welcomes: dict[int, Welcome] = {}
        # The founding ids of the clusters that were replaced.
        self._replaced: set[int] = set()
        # The founding ids of the clusters that were in one of these two states at their last handshake.
        self._standby_or_closed: set[int] = set()

    def record_handshake(self, address: str, node: Welcome) -> None:
        """Learn from a node's reply which clusters were replaced, the state of its own, and its members."""
        if node.is_copy:
            return
        # A ledger that is open, or was open before another took over, has replaced all its ancestors.
        if node.is_open or node.is_ended:
            # An ancestor that an early release did not record has the id 0.
            self._replaced.update(ancestor for ancestor in node.ancestors if ancestor != 0)
        if state_of(node) in (LedgerState.STANDBY, LedgerState.CLOSED):
            self._standby_or_closed.add(node.founding_id)
        elif node.is_open:
            self._standby_or_closed.discard(node.founding_id)
        previous = self._newest_welcomes.get(node.founding_id)
        is_newer = previous is None or node.members_index > previous.members_index
        # A node that is reached at another address than it lists may be behind a tunnel. The addresses in its list may
        # then lead to another ledger.
        is_list_trusted = address in node.members or address in self.members
        if is_newer and is_list_trusted:
            self._newest_welcomes[node.founding_id] = node
            self._update_members()

    def _update_members(self) -> None:
        members = [member for welcome in self._newest_welcomes.values() for member in welcome.members]
        self.former = self.former.union(self.members).difference(members)
        self.members = list(dict.fromkeys(members))

    @property
    def serving(self) -> set[str]:
        """The client addresses of the clusters that have answered, unless they are standbys, closed or replaced."""
        inactive = self._standby_or_closed | self._replaced
        active = [welcome for welcome in self._newest_welcomes.values() if welcome.founding_id not in inactive]
        return {member for welcome in active for member in welcome.members}

    def is_replaced(self, node: Welcome) -> bool:
        return node.founding_id in self._replaced

    def is_live(self, node: Welcome) -> bool:
        return state_of(node) is LedgerState.LIVE and not node.is_copy and not self.is_replaced(node)

    def is_obsolete(self, node: Welcome) -> bool:
        """Return whether the node's cluster is closed, replaced, or the standby of a replaced cluster.

        A replaced cluster that still calls itself live is not obsolete, because it may still take payments. The
        commands then refuse to choose between the two ledgers (admin/discovery.py).
        """
        state = state_of(node)
        if state is LedgerState.CLOSED:
            return True
        if state is LedgerState.STANDBY and node.origin_id in self._replaced:
            return True
        return state is not LedgerState.LIVE and self.is_replaced(node)

    def rank(self, node: Welcome) -> tuple[int, ...]:
        """Return a sort key that puts nodes in the order of how likely they are to have the live ledger."""
        is_empty = not node.founding_id and state_of(node) is LedgerState.LEADERLESS
        epoch_number = node.number
        # False sorts first, and so does the newest epoch.
        return is_empty, node.is_copy, self.is_replaced(node), state_of(node).rank, -epoch_number

    def skip_reason(self, node: Welcome, others: Iterable[Welcome] = ()) -> str | None:
        """Return why a request should not go to this node, or None. `others` are the nodes that currently answer."""
        if self.is_replaced(node):
            return "another cluster has taken over its ledger"
        for other in others:
            is_same_cluster = node.founding_id != 0 and node.founding_id == other.founding_id
            if is_same_cluster or other.is_copy or self.is_replaced(other):
                continue
            has_better_state = state_of(other).rank < state_of(node).rank
            if has_better_state:
                return f"its ledger is {state_of(node)}, and that of another cluster {state_of(other)}"
        return None


def welcome_of(status: NodeStatus) -> Welcome:
    """Build the handshake reply that a node with this status would send, without the member list."""
    state = state_of(status)
    epoch = status.epoch
    epoch_fields = asdict(epoch)
    if state is LedgerState.LEADERLESS:
        epoch_fields["is_open"] = False
    return Welcome(
        **epoch_fields,
        standing=state.value,
        founding_id=status.founding_id,
        # A status without ancestors still names the cluster that its ledger was restored from, or else 0.
        ancestors=status.ancestors or (epoch.origin_id,),
        leader_address=status.leader_address or "",
        is_ready=status.is_ready,
    )


def staleness_warning(leader: NodeStatus) -> str | None:
    """Return a warning if this leader's ledger is not the live one and so may lack the latest payments, or None."""
    state = state_of(leader)
    if state in (LedgerState.STANDBY, LedgerState.CLOSED):
        return not_live_warning(state)
    # The state alone is not enough here: every new leader is UNCONFIRMED until it has checked the backup target.
    refuses_writes = bool(leader.refusal)
    if state in MAYBE_STALE and refuses_writes:
        return not_live_warning(state)
    return None


def not_live_warning(state: LedgerState) -> str:
    return f"This is not the live ledger ({state}): later transfers may be in another cluster, or in its backup."
