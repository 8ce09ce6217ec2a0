"""Turns what the nodes report into findings: which node is unhealthy, why, and what to do.

`raftpay doctor`, `raftpay status` and the dashboard all show these findings. conditions.py is the table of what can be
wrong, and diagnosis.py applies the rules and the model. Only doctor.py talks to the nodes. The rest is pure, and
nothing needs the server's libraries. The backup rule is in this file because the simulator uses it by itself.
"""

from collections.abc import Sequence
from typing import Final

from raftpay.protocol import NodeStatus, ShippingInfo

# A backup that is further behind than this counts as stalled. Normally it is about a second behind.
BACKUP_BEHIND_S_MAX: Final = 30.0


def best_shipper(leader: NodeStatus, nodes: Sequence[NodeStatus]) -> tuple[str, ShippingInfo, bool] | None:
    """Pick the node whose report on the backup's age is most reliable. Return None if there is no backup.

    The result is the node's name, its report, and whether the node is current enough to know the true age.
    """
    # While the backup task moves between nodes, none claims it, but the leader still knows the backup's age.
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
    """Return why a restore would fail or would lose over half a minute of writes, or "" if there is no such problem.

    `nodes` are the statuses of all nodes that answer, including the leader.
    """
    backups = {node.name: node.shipping for node in nodes if node.shipping is not None}
    if not backups or not leader.epoch.is_open:
        return ""
    if leader.shipping is None:
        return f"{leader.name} has no [backup] in its cluster file. Every node needs that section"
    # Any node's report of damage counts: a node that has taken over the backup may not have read that object yet.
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
