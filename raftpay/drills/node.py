"""`raftpay drill node`: the machine of the leader is lost with its disk, and replaced, while clients pay."""

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

from raftpay.drills.judge import judge, ledger_size
from raftpay.drills.machines import Machines, wait_whole
from raftpay.drills.payers import BATCH, TASKS, Payers
from raftpay.drills.picture.timeline import Span, gap_around
from raftpay.drills.report import Course, payments
from raftpay.errors import LocalClusterError
from raftpay.ops.members import view_cluster
from raftpay.ops.probe import probe


def drill_node(machines: Machines, payers: Payers, course: Course, say: Callable[[str], None]) -> None:
    """Take the leader's machine away. The payers pay already."""
    payers.wait_for_more(course.step)
    leader = _leader(machines)
    course.disaster = f"{leader}, the leader, is lost"
    survive(machines, [leader], machines.lost(leader), payers, course, say=say)


def survive(
    machines: Machines,
    names: Sequence[str],
    loss: AbstractContextManager[float],
    payers: Payers,
    course: Course,
    *,
    say: Callable[[str], None],
) -> None:
    """Lose a minority of the nodes under load, replace them, and judge all. loss: as of `Machines.lost`."""
    addresses, certificate = machines.addresses, machines.certificate
    course.acks = payers.acks
    course.ledger = ledger_size(addresses[names[0]], certificate)
    with loss as lost_at:
        course.struck_at, course.at_risk = lost_at, payments(payers, payers.open())
        say(course.disaster)
        while probe(addresses[names[0]], certificate=certificate) is not None:
            pass
        course.moments["detected"] = time.monotonic()
        # More than the answers that were on their way.
        payers.wait_for_more(max(course.step, 2 * TASKS * BATCH))
        gap = gap_around(payers.acks, Span(lost_at, time.monotonic()))
        assert gap is not None
        course.moments["first_payment"] = gap.end_s
        say(f"payments resumed after {gap.end_s - lost_at:.2f} s; replacing {' and '.join(names)}")
        course.moments["decided"] = time.monotonic()
    for name in names:
        wait_whole(addresses[name], name, timeout_s=machines.patience_s, certificate=certificate)
        say(f"{name} has the whole ledger again")
    course.moments["redundant"] = time.monotonic()
    payers.wait_for_more(course.step)
    payers.finish()
    verdict = judge(addresses, payers, certificate=certificate)
    course.findings += verdict.findings
    course.lost = payments(payers, verdict.missing)


def _leader(machines: Machines) -> str:
    leader = view_cluster(machines.addresses, certificate=machines.certificate).leader
    if leader is None:
        raise LocalClusterError("the cluster has no leader")
    return leader.name
