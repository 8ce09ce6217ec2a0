"""Turns what the nodes report into findings: which node is unhealthy, why, and what to do.

`raftpay doctor`, `raftpay status` and the dashboard all show these findings. conditions.py lists every possible
problem, and diagnosis.py runs the rules that detect them. Only doctor.py does network I/O, and no module needs the
server's libraries. The backup check is defined here, because the simulator uses it without the other rules.
"""

from collections.abc import Sequence
from typing import Final

from raftpay.protocol import NodeStatus, ShippingInfo

# A backup counts as stalled if it lags the ledger by more than this many seconds. The normal lag is about one second.
BACKUP_BEHIND_S_MAX: Final = 30.0


def best_shipper(leader: NodeStatus, nodes: Sequence[NodeStatus]) -> tuple[str, ShippingInfo, bool] | None:
    """Pick the node with the most reliable report on how far the backup lags. Return None if there is no backup.

    The result is the node's name, its report, and whether the node is up to date enough to know the true lag.
    """
    # Prefer the nodes that are uploading the backup. During a handover no node is, so fall back on the leader.
    shippers = [node for node in nodes if node.shipping and node.shipping.is_shipping] or [leader]
    # A node knows the true lag only if its own ledger is recent, and the backup has caught up since the node started.
    recent = leader.ledger_time - int(BACKUP_BEHIND_S_MAX * 10**9)
    reports = [
        (node.name, node.shipping, node.shipping.has_caught_up and node.ledger_time >= recent)
        for node in shippers
        if node.shipping
    ]
    return min(reports, key=lambda report: (not report[2], report[1].behind_s), default=None)


def backup_problem(leader: NodeStatus, nodes: Sequence[NodeStatus]) -> str:
    """Return why a restore would fail or would lose over half a minute of writes, or "" if there is no such problem.

    `nodes` are the statuses of all nodes that answer, including the leader.
    """
    backups = {node.name: node.shipping for node in nodes if node.shipping is not None}
    if not backups or not leader.epoch.is_open:
        return ""
    if leader.shipping is None:
        return f"{leader.name} has no [backup] in its cluster file. Every node needs that section"
    # Check every node for reports of backup damage, because the current uploader may not have read the damaged object.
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
