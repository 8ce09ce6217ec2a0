"""`raftpay drill restore`: every disk of a cluster is lost, and the books come back from the backup.

On clusters made for the drill the disks are lost indeed. Of a cluster in use the backup is restored into a temporary
copy beside it, as if it had been lost at that moment; it is only read.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from raftpay.client import NodeStatus
from raftpay.drills.judge import Finding, LedgerSize
from raftpay.drills.payers import Payers
from raftpay.drills.recovering import account_for, fill, lose, recovered, wait_backed_up
from raftpay.drills.report import Course, Payments
from raftpay.ledger import TransferQuery
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.local.cluster import LocalCluster
from raftpay.operations import DigestAt, OfTransfers, Operations, Question, Request
from raftpay.ops.probe import ask_patiently
from raftpay.recovery.backups import Backups, Recipe, SavedState, open_backups
from raftpay.recovery.restoring import Restored, preview

# The backup is usually a second behind.
_BEHIND_S_MAX: Final = 30.0


@dataclass(frozen=True, slots=True)
class LiveNode:
    """A node of a cluster in use, which is only asked. leader: the client address of its leader."""

    status: NodeStatus
    address: str
    leader: str
    certificate: Path | None


def drill_restore(folder: Path, course: Course, say: Callable[[str], None]) -> None:
    """Destroy a cluster made for this drill, and bring its books back."""
    target = folder / "backup"
    target.mkdir()
    backups, course.target = open_backups(target.as_uri(), None), target.as_uri()
    with (
        LocalCluster(folder / "lost", settings=f'[backup]\ntarget = "{target.as_uri()}"\n') as cluster,
        Payers(cluster.addresses) as payers,
    ):
        course.cluster_id, course.acks = cluster.config.cluster_id, payers.acks
        payers.wait_for_more(course.step)
        # So that the payers' accounts are in the backup, however soon the disks are lost.
        safe = cluster.wait_answer(cluster.wait_leader())
        wait_backed_up(backups, course.cluster_id, None, index=safe.applied_index)
        payers.wait_for_more(course.step)
        course.disaster = "all disks are lost"
        lose(cluster, cluster.names, payers, course)
    say(f"{payers.sent:,} payments were sent when all disks were lost; restoring from the backup")
    history = backups.history(course.cluster_id)
    recipe = history.recipe(history.end)
    with recovered(folder / "restored", course, lambda config: fill(backups, recipe, config)) as found:
        account_for(payers, found.cluster, course, say, until_ns=max(found.books.time, safe.ledger_time))


def drill_restore_live(live: LiveNode, backups: Backups, folder: Path, course: Course) -> None:
    """Restore the backup of a running cluster beside it, as it is now. What reaches the backup later does not count."""
    course.struck_at, course.disaster = time.monotonic(), "as if lost now"
    began_ns = time.time_ns()
    # The backup first: a payment between the two looks counts as lost, never as saved.
    history = backups.history(live.status.cluster_id, live.status.founding_id, is_whole=False)
    recipe = history.recipe(history.end)
    now = ask_patiently(live.leader, Operations.status, Request(), certificate=live.certificate)
    totals = ask_patiently(live.leader, Operations.trial_balance, Question(), certificate=live.certificate).totals
    # The ledger's time is that of its last entry, which may be seconds old.
    now_ns = max(now.ledger_time, began_ns)
    course.ledger = LedgerSize(now.accounts, now.transfers)
    with recovered(folder / "restored", course, lambda config: fill(backups, recipe, config, is_copy=True)) as found:
        sums = {line.currency: line.debits_posted - found.sums.get(line.currency, 0) for line in totals}
    if (missing := now.transfers - found.books.transfers) > 0:
        course.lost = course.at_risk = Payments(missing, {currency: some for currency, some in sums.items() if some})
        course.lost_age_s = (now_ns - _first_missing_ns(live, found.books)) / 1e9
    behind = f"{course.lost.count:,} payments were in no backup, the oldest for {course.lost_age_s:.1f} s"
    course.findings.append(
        Finding(
            f"the backup was at most {_BEHIND_S_MAX:g} s behind when the drill began",
            course.lost_age_s <= _BEHIND_S_MAX,
            behind if course.lost.count else "it had every payment",
        )
    )
    course.findings.insert(0, _compare(live, backups, recipe))


def _first_missing_ns(live: LiveNode, restored: Restored) -> int:
    """The time of the oldest transfer that the restored ledger lacks."""
    asked = OfTransfers(TransferQuery(time_from=restored.time + 1, limit=1))
    page = ask_patiently(live.leader, Operations.query_transfers, asked, certificate=live.certificate)
    return page.items[0].timestamp if page.items else restored.time


def _compare(live: LiveNode, backups: Backups, restored: Recipe) -> Finding:
    """Rebuild the ledger through the restored point to one of which the node gives a digest: it has none of the past.

    Raises CorruptionError if they differ; NotCommitted if the backup does not get there.
    """
    cluster_id, founding_id = live.status.cluster_id, live.status.founding_id
    memory = ask_patiently(
        live.address, Operations.state_digest, DigestAt(restored.index), certificate=live.certificate
    )
    recipe = wait_backed_up(backups, cluster_id, founding_id, index=memory.index).recipe(memory.index)
    while recipe.first > restored.first and recipe.older is not None:
        recipe = recipe.older()
    state = SavedState(
        cluster_id=cluster_id,
        founding_id=founding_id,
        node=live.status.name,
        taken_ns=time.time_ns(),
        index=memory.index,
        digest=memory.digest,
        snapshot=None,
    )
    preview(
        backups, replace(recipe, states={**recipe.states, memory.index: state}), time.time_ns(), sizes=WindowSizes()
    )
    said = f"digest {memory.digest[:16]} at log entry {memory.index:,}, as in the memory of {live.status.name}"
    return Finding("the restored ledger is that of the running cluster", True, said)
