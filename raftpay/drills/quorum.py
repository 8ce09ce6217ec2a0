"""`raftpay drill quorum`: the majority of the disks is lost, and a new cluster begins with what the last one has."""

import time
from collections.abc import Callable
from pathlib import Path

from raftpay.drills.payers import Payers
from raftpay.drills.recovering import account_for, lose, recovered
from raftpay.drills.report import Course
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.local.cluster import LocalCluster
from raftpay.recovery.planning import carry_out, make_plan


def drill_quorum(folder: Path, course: Course, say: Callable[[str], None]) -> None:
    """Lose the leader's disk and another one of a cluster made for this drill."""
    with LocalCluster(folder / "lost") as cluster, Payers(cluster.addresses) as payers:
        course.cluster_id, course.acks = cluster.config.cluster_id, payers.acks
        payers.wait_for_more(course.step)
        leader = cluster.wait_leader()
        *others, left = sorted(cluster.names, key=lambda name: name != leader)
        course.disaster = f"the disks of {' and '.join(others)} are lost"
        safe_ns = cluster.wait_answer(left).ledger_time
        lose(cluster, others, payers, course)
        survivor = cluster.config.node(left).data
    plan = make_plan([survivor], WindowSizes())
    say(f"{left} is left, with {len(plan.doubtful):,} transfers in doubt; a new cluster begins with its ledger")
    with recovered(
        folder / "recovered", course, lambda config: carry_out(plan, config, time.time_ns(), sizes=WindowSizes())
    ) as found:
        account_for(payers, found.cluster, course, say, until_ns=max(found.books.time, safe_ns))
