"""What drills have in common in which a cluster is lost: the loss, and a new cluster that goes on with its books."""

import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final

from raftpay.client import Client
from raftpay.config import ClusterConfig, load, render_local
from raftpay.drills.judge import DrillFinding, ledger_size, verify_ledger
from raftpay.drills.payers import Payers
from raftpay.drills.report import DrillLog, payments
from raftpay.errors import NotCommitted
from raftpay.ledger import CreateTransferResult
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.local.cluster import CONFIG_NAME, LocalCluster
from raftpay.local.ports import free_pairs
from raftpay.operations import Operations, ReadRequest
from raftpay.ops.members import survey_cluster
from raftpay.ops.probe import ask_or_raise
from raftpay.recovery.backups import BackupHistory, BackupRepository, RestoreRecipe
from raftpay.recovery.restoring import RestoreSummary, restore

RECOVERY_TIMEOUT_S: Final = 60.0
_SENT_AT_A_TIME: Final = 5_000
_PAUSE_S: Final = 0.02


@dataclass(frozen=True, slots=True)
class Recovered:
    """A cluster with the old books that takes payments again. sums: posted debits in them, by currency."""

    cluster: LocalCluster
    restored: RestoreSummary
    sums: dict[str, int]


def lose_nodes(cluster: LocalCluster, names: Sequence[str], payers: Payers, drill_log: DrillLog) -> None:
    """Lose these nodes with their disks, so that nobody can pay any more, and stop the others."""
    drill_log.ledger = ledger_size(cluster.address(names[0]))
    drill_log.struck_at = time.monotonic()
    for name in names:
        cluster.kill(name)
    for name in names:
        shutil.rmtree(cluster.config.node(name).data)
    while survey_cluster(nodes_of(cluster)).leader is not None:
        time.sleep(_PAUSE_S)
    drill_log.moments["detected"] = time.monotonic()
    payers.abandon()
    cluster.kill_all()


@contextmanager
def recovered(
    folder: Path, drill_log: DrillLog, begin: Callable[[ClusterConfig], RestoreSummary]
) -> Iterator[Recovered]:
    """Begin a new cluster in this folder, open its books, and pay there.

    begin: writes the data directories of all nodes of the cluster file.
    """
    drill_log.moments["decided"] = time.monotonic()
    restored = begin(write_config(folder, drill_log))
    with LocalCluster(folder) as cluster:
        address = cluster.address(cluster.wait_leader())
        drill_log.moments["restored"] = time.monotonic()
        totals = ask_or_raise(address, Operations.trial_balance, ReadRequest()).totals
        with Client(cluster.addresses, deadline_s=RECOVERY_TIMEOUT_S) as client:
            client.open_books()
        finding = pay_after_recovery(cluster, drill_log)
        yield Recovered(cluster, restored, {line.currency: line.debits_posted for line in totals})
        drill_log.findings.append(finding)
        cluster.kill_all()


def write_config(folder: Path, drill_log: DrillLog, settings: str = "") -> ClusterConfig:
    """The cluster file of another cluster for the books of the one that is drilled."""
    folder.mkdir()
    text = render_local(cluster_id=drill_log.cluster_id, ports=free_pairs(drill_log.nodes))
    (folder / CONFIG_NAME).write_text(text + settings)
    return load(folder / CONFIG_NAME)


def pay_after_recovery(cluster: LocalCluster, drill_log: DrillLog) -> DrillFinding:
    """Pay in the cluster that has replaced the lost one. Returns whether its books have these payments."""
    with Payers(cluster.addresses) as payers:
        payers.wait_for_more(1)
        drill_log.moments["first_payment"] = payers.acks[0].at_s
        cluster.wait_ready()
        drill_log.moments["redundant"] = time.monotonic()
        payers.wait_for_more(drill_log.step)
        payers.finish()
    drill_log.acks = [*drill_log.acks, *payers.acks]
    said = f"{payers.sent:,} on each of {drill_log.nodes} nodes"
    return verify_ledger(nodes_of(cluster), payers).summary("payments made after the recovery are in the ledger", said)


def verify_and_resend(
    payers: Payers, cluster: LocalCluster, drill_log: DrillLog, say: Callable[[str], None], *, until_ns: int
) -> None:
    """Find what the cluster lacks of what these payers were told before the disaster, and send it again.

    until_ns: the time of the books with which it began, and at least one that was seen to be safe before the disaster.
        Otherwise a recovery that leaves out too much would set its own mark.
    """
    verdict = verify_ledger(nodes_of(cluster), payers, until_ns=until_ns)
    drill_log.findings += verdict.findings
    drill_log.lost = payments(payers, verdict.missing)
    drill_log.at_risk = payments(payers, [*verdict.missing, *payers.open()])
    if verdict.missing:
        told_ns = [payers.acknowledged_at(number) or 0 for number in payers.acknowledged()]
        oldest_ns = min(payers.acknowledged_at(number) or 0 for number in verdict.missing)
        drill_log.lost_age_s = (max(told_ns) - oldest_ns) / 1e9
    say(f"{len(verdict.missing):,} acknowledged payments are missing; sending all of them again")
    made = _send_again(cluster, payers)
    claim = "sent again, what was lost is made, and nothing is paid twice"
    drill_log.findings.append(
        verify_ledger(nodes_of(cluster), payers).summary(claim, f"{made:,} made, all others were there")
    )


def restore_into(
    backups: BackupRepository, recipe: RestoreRecipe, config: ClusterConfig, *, is_copy: bool = False
) -> RestoreSummary:
    """Restore the books into the data directories of this cluster file."""
    return restore(backups, recipe, config, time.time_ns(), sizes=WindowSizes(), is_copy=is_copy)


def wait_backed_up(
    backups: BackupRepository, cluster_id: str, bootstrap_id: int | None, *, index: int
) -> BackupHistory:
    """Wait until the backup has everything up to that log entry. Raises NotCommitted."""
    give_up_at = time.monotonic() + RECOVERY_TIMEOUT_S
    while time.monotonic() < give_up_at:
        if backups.histories(cluster_id, is_whole=False):
            history = backups.history(cluster_id, bootstrap_id, is_whole=False)
            if history.end >= index:
                return history
        time.sleep(_PAUSE_S)
    raise NotCommitted(
        f"the backup does not reach log entry {index:,} after {RECOVERY_TIMEOUT_S:g} s: it has stalled, or belongs to "
        "another cluster. See `raftpay status`"
    )


def nodes_of(cluster: LocalCluster) -> dict[str, str]:
    """The client addresses, by name."""
    return dict(zip(cluster.names, cluster.addresses, strict=True))


def _send_again(cluster: LocalCluster, payers: Payers) -> int:
    """Send everything again that was acknowledged. Returns how many payments were made by that."""
    made, numbers = 0, payers.acknowledged()
    with Client(cluster.addresses, deadline_s=RECOVERY_TIMEOUT_S) as client:
        while some := list(islice(numbers, _SENT_AT_A_TIME)):
            outcomes = client.create_transfers([payers.transfer(number) for number in some], sent_before=True)
            made += sum(outcome.result is CreateTransferResult.CREATED for outcome in outcomes)
    return made
