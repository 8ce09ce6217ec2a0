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
from raftpay.drills.judge import Finding, judge, ledger_size
from raftpay.drills.payers import Payers
from raftpay.drills.report import Course, payments
from raftpay.errors import NotCommitted
from raftpay.ledger import CreateTransferResult
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.local.cluster import CONFIG_NAME, LocalCluster
from raftpay.local.ports import free_pairs
from raftpay.operations import Operations, Question
from raftpay.ops.members import view_cluster
from raftpay.ops.probe import ask_patiently
from raftpay.recovery.backups import Backups, History, Recipe
from raftpay.recovery.restoring import Restored, restore

PATIENCE_S: Final = 60.0
_SENT_AT_A_TIME: Final = 5_000
_PAUSE_S: Final = 0.02


@dataclass(frozen=True, slots=True)
class Recovered:
    """A cluster with the old books that takes payments again. sums: posted debits in them, by currency."""

    cluster: LocalCluster
    books: Restored
    sums: dict[str, int]


def lose(cluster: LocalCluster, names: Sequence[str], payers: Payers, course: Course) -> None:
    """Lose these nodes with their disks, so that nobody can pay any more, and stop the others."""
    course.ledger = ledger_size(cluster.address(names[0]))
    course.struck_at = time.monotonic()
    for name in names:
        cluster.kill(name)
    for name in names:
        shutil.rmtree(cluster.config.node(name).data)
    while view_cluster(nodes_of(cluster)).leader is not None:
        time.sleep(_PAUSE_S)
    course.moments["detected"] = time.monotonic()
    payers.abandon()
    cluster.kill_all()


@contextmanager
def recovered(folder: Path, course: Course, begin: Callable[[ClusterConfig], Restored]) -> Iterator[Recovered]:
    """Begin a new cluster in this folder, open its books, and pay there.

    begin: writes the data directories of all nodes of the cluster file.
    """
    course.moments["decided"] = time.monotonic()
    books = begin(write_config(folder, course))
    with LocalCluster(folder) as cluster:
        address = cluster.address(cluster.wait_leader())
        course.moments["restored"] = time.monotonic()
        totals = ask_patiently(address, Operations.trial_balance, Question()).totals
        with Client(cluster.addresses, deadline_s=PATIENCE_S) as client:
            client.open_books()
        finding = pay_on(cluster, course)
        yield Recovered(cluster, books, {line.currency: line.debits_posted for line in totals})
        course.findings.append(finding)
        cluster.kill_all()


def write_config(folder: Path, course: Course, settings: str = "") -> ClusterConfig:
    """The cluster file of another cluster for the books of the one that is drilled."""
    folder.mkdir()
    text = render_local(cluster_id=course.cluster_id, ports=free_pairs(course.nodes))
    (folder / CONFIG_NAME).write_text(text + settings)
    return load(folder / CONFIG_NAME)


def pay_on(cluster: LocalCluster, course: Course) -> Finding:
    """Pay in the cluster that has replaced the lost one. Returns whether its books have these payments."""
    with Payers(cluster.addresses) as payers:
        payers.wait_for_more(1)
        course.moments["first_payment"] = payers.acks[0].at_s
        cluster.wait_ready()
        course.moments["redundant"] = time.monotonic()
        payers.wait_for_more(course.step)
        payers.finish()
    course.acks = [*course.acks, *payers.acks]
    said = f"{payers.sent:,} on each of {course.nodes} nodes"
    return judge(nodes_of(cluster), payers).summary("payments made after the recovery are in the ledger", said)


def account_for(
    payers: Payers, cluster: LocalCluster, course: Course, say: Callable[[str], None], *, until_ns: int
) -> None:
    """Find what the cluster lacks of what these payers were told before the disaster, and send it again.

    until_ns: the time of the books with which it began, and at least one that was seen to be safe before the disaster.
        Otherwise a recovery that leaves out too much would set its own mark.
    """
    verdict = judge(nodes_of(cluster), payers, until_ns=until_ns)
    course.findings += verdict.findings
    course.lost = payments(payers, verdict.missing)
    course.at_risk = payments(payers, [*verdict.missing, *payers.open()])
    if verdict.missing:
        told_ns = [payers.acknowledged_at(number) or 0 for number in payers.acknowledged()]
        oldest_ns = min(payers.acknowledged_at(number) or 0 for number in verdict.missing)
        course.lost_age_s = (max(told_ns) - oldest_ns) / 1e9
    say(f"{len(verdict.missing):,} acknowledged payments are missing; sending all of them again")
    made = _send_again(cluster, payers)
    claim = "sent again, what was lost is made, and nothing is paid twice"
    course.findings.append(judge(nodes_of(cluster), payers).summary(claim, f"{made:,} made, all others were there"))


def fill(backups: Backups, recipe: Recipe, config: ClusterConfig, *, is_copy: bool = False) -> Restored:
    """Restore the books into the data directories of this cluster file."""
    return restore(backups, recipe, config, time.time_ns(), sizes=WindowSizes(), is_copy=is_copy)


def wait_backed_up(backups: Backups, cluster_id: str, founding_id: int | None, *, index: int) -> History:
    """Wait until the backup has everything up to that log entry. Raises NotCommitted."""
    give_up_at = time.monotonic() + PATIENCE_S
    while time.monotonic() < give_up_at:
        if backups.histories(cluster_id, is_whole=False):
            history = backups.history(cluster_id, founding_id, is_whole=False)
            if history.end >= index:
                return history
        time.sleep(_PAUSE_S)
    raise NotCommitted(
        f"the backup does not reach log entry {index:,} after {PATIENCE_S:g} s: it has stalled, or belongs to "
        "another cluster. See `raftpay status`"
    )


def nodes_of(cluster: LocalCluster) -> dict[str, str]:
    """The client addresses, by name."""
    return dict(zip(cluster.names, cluster.addresses, strict=True))


def _send_again(cluster: LocalCluster, payers: Payers) -> int:
    """Send everything again that was acknowledged. Returns how many payments were made by that."""
    made, numbers = 0, payers.acknowledged()
    with Client(cluster.addresses, deadline_s=PATIENCE_S) as client:
        while some := list(islice(numbers, _SENT_AT_A_TIME)):
            outcomes = client.create_transfers([payers.transfer(number) for number in some], sent_before=True)
            made += sum(outcome.result is CreateTransferResult.CREATED for outcome in outcomes)
    return made
