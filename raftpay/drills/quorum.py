"""`raftpay drill quorum`: the majority of the disks is lost, and a new cluster begins with what the last one has."""

import time
from collections.abc import Callable
from pathlib import Path

from raftpay.drills.payers import Payers
from raftpay.drills.recovering import lose_nodes, recovered, verify_and_resend
from raftpay.drills.report import DrillLog
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.local.cluster import LocalCluster
from raftpay.recovery.planning import execute_plan, make_plan


def drill_quorum(folder: Path, drill_log: DrillLog, say: Callable[[str], None]) -> None:
    """Lose the leader's disk and another one of a cluster made for this drill."""
    with LocalCluster(folder / "lost") as cluster, Payers(cluster.addresses) as payers:
        drill_log.cluster_id, drill_log.acks = cluster.config.cluster_id, payers.acks
        payers.wait_for_more(drill_log.step)
        leader = cluster.wait_leader()
        *others, left = sorted(cluster.names, key=lambda name: name != leader)
        drill_log.disaster = f"the disks of {' and '.join(others)} are lost"
        safe_ns = cluster.wait_answer(left).ledger_time
        lose_nodes(cluster, others, payers, drill_log)
        survivor = cluster.config.node(left).data
    plan = make_plan([survivor], WindowSizes())
    say(f"{left} is left, with {len(plan.doubtful):,} transfers in doubt; a new cluster begins with its ledger")
    with recovered(
        folder / "recovered", drill_log, lambda config: execute_plan(plan, config, time.time_ns(), sizes=WindowSizes())
    ) as found:
        verify_and_resend(payers, found.cluster, drill_log, say, until_ns=max(found.restored.time, safe_ns))
