"""`raftpay drill node`: the machine of the leader is lost with its disk, and replaced, while clients pay."""

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

from raftpay.drills.judge import ledger_size, verify_ledger
from raftpay.drills.machines import Machines, wait_rebuilt
from raftpay.drills.payers import BATCH, TASKS, Payers
from raftpay.drills.picture.timeline import TimeSpan, gap_around
from raftpay.drills.report import DrillLog, payments
from raftpay.errors import LocalClusterError
from raftpay.ops.members import survey_cluster
from raftpay.ops.probe import probe


def drill_node(machines: Machines, payers: Payers, drill_log: DrillLog, say: Callable[[str], None]) -> None:
    """Take the leader's machine away. The payers pay already."""
    payers.wait_for_more(drill_log.step)
    leader = _leader(machines)
    drill_log.disaster = f"{leader}, the leader, is lost"
    survive(machines, [leader], machines.lost(leader), payers, drill_log, say=say)


def survive(
    machines: Machines,
    names: Sequence[str],
    loss: AbstractContextManager[float],
    payers: Payers,
    drill_log: DrillLog,
    *,
    say: Callable[[str], None],
) -> None:
    """Lose a minority of the nodes under load, replace them, and judge all. loss: as of `Machines.lost`."""
    addresses, certificate = machines.addresses, machines.certificate
    drill_log.acks = payers.acks
    drill_log.ledger = ledger_size(addresses[names[0]], certificate)
    with loss as lost_at:
        drill_log.struck_at, drill_log.at_risk = lost_at, payments(payers, payers.open())
        say(drill_log.disaster)
        while probe(addresses[names[0]], certificate=certificate) is not None:
            pass
        drill_log.moments["detected"] = time.monotonic()
        # More than the answers that were on their way.
        payers.wait_for_more(max(drill_log.step, 2 * TASKS * BATCH))
        gap = gap_around(payers.acks, TimeSpan(lost_at, time.monotonic()))
        assert gap is not None
        drill_log.moments["first_payment"] = gap.end_s
        say(f"payments resumed after {gap.end_s - lost_at:.2f} s; replacing {' and '.join(names)}")
        drill_log.moments["decided"] = time.monotonic()
    for name in names:
        wait_rebuilt(addresses[name], name, timeout_s=machines.rebuild_timeout_s, certificate=certificate)
        say(f"{name} has the whole ledger again")
    drill_log.moments["redundant"] = time.monotonic()
    payers.wait_for_more(drill_log.step)
    payers.finish()
    verdict = verify_ledger(addresses, payers, certificate=certificate)
    drill_log.findings += verdict.findings
    drill_log.lost = payments(payers, verdict.missing)


def _leader(machines: Machines) -> str:
    leader = survey_cluster(machines.addresses, certificate=machines.certificate).leader
    if leader is None:
        raise LocalClusterError("the cluster has no leader")
    return leader.name
