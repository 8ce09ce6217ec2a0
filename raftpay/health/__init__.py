"""Turns what the nodes report into findings: which node is sick, why, and what to do.

`raftpay doctor`, `raftpay status` and the dashboard all show them. conditions.py is the table of what can be wrong,
and diagnosis.py applies the rules and the model. Only doctor.py asks the nodes; the rest is pure, and nothing needs the
server extra. The rule about the backup is here, because the simulator uses it alone.
"""

from collections.abc import Sequence
from typing import Final

from raftpay.protocol import NodeStatus, ShippingInfo

# The backup is usually a second old.
BACKUP_BEHIND_S_MAX: Final = 30.0


def best_shipper(leader: NodeStatus, nodes: Sequence[NodeStatus]) -> tuple[str, ShippingInfo, bool] | None:
    """The node whose word on the backup's age counts, its report, and whether it can know. None without a backup."""
    # While the task passes from one node to another, the leader knows how far behind the backup is.
    shippers = [node for node in nodes if node.shipping and node.shipping.is_shipping] or [leader]
    # A node that has just started, or whose ledger lags, does not know for how long the backup has been stalled.
    recent = leader.ledger_time - int(BACKUP_BEHIND_S_MAX * 10**9)
    reports = [
        (node.name, node.shipping, node.shipping.has_caught_up and node.ledger_time >= recent)
        for node in shippers
        if node.shipping
    ]
    return min(reports, key=lambda report: (not report[2], report[1].behind_s), default=None)


def backup_problem(leader: NodeStatus, nodes: Sequence[NodeStatus]) -> str:
    """Why a restore would fail, or lack more than the last half minute; "" if it would not, or there is no backup.

    nodes: all that answer, the leader included.
    """
    backups = {node.name: node.shipping for node in nodes if node.shipping is not None}
    if not backups or not leader.epoch.is_open:
        return ""
    if leader.shipping is None:
        return f"{leader.name} has no [backup] in its cluster file. Every node needs that section"
    # A node that stands in has yet to read that object.
    if damaged := next((name for name, info in backups.items() if info.damage), None):
        return f"a restore would fail. {damaged} reports: {backups[damaged].damage}"
    name, best, is_knowing = best_shipper(leader, nodes) or (leader.name, leader.shipping, False)
    failing = next((name for name, info in backups.items() if info.problem), None)
    if not is_knowing and failing is not None:
        return f"no node knows the backup to be up to date. {failing} reports: {backups[failing].problem}"
    if best.behind_s <= BACKUP_BEHIND_S_MAX:
        return ""
    why = best.problem or "the target is too slow, or does not answer"
    return f"the backup has been stalled for {best.behind_s:,.0f} s. {name} reports: {why}"
