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
from raftpay.drills.judge import DrillFinding, LedgerSize
from raftpay.drills.payers import Payers
from raftpay.drills.recovering import lose_nodes, recovered, restore_into, verify_and_resend, wait_backed_up
from raftpay.drills.report import DrillLog, PaymentSums
from raftpay.ledger import TransferQuery
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.local.cluster import LocalCluster
from raftpay.operations import DigestAt, Operations, ReadRequest, Request, TransfersRequest
from raftpay.ops.probe import ask_or_raise
from raftpay.recovery.backups import BackupRepository, RestoreRecipe, SavedState, open_backups
from raftpay.recovery.restoring import RestoreSummary, preview

# The backup is usually a second behind.
_BEHIND_S_MAX: Final = 30.0


@dataclass(frozen=True, slots=True)
class LiveNode:
    """A node of a cluster in use, which is only asked. leader: the client address of its leader."""

    status: NodeStatus
    address: str
    leader: str
    certificate: Path | None


def drill_restore(folder: Path, drill_log: DrillLog, say: Callable[[str], None]) -> None:
    """Destroy a cluster made for this drill, and bring its books back."""
    target = folder / "backup"
    target.mkdir()
    backups, drill_log.target = open_backups(target.as_uri(), None), target.as_uri()
    with (
        LocalCluster(folder / "lost", settings=f'[backup]\ntarget = "{target.as_uri()}"\n') as cluster,
        Payers(cluster.addresses) as payers,
    ):
        drill_log.cluster_id, drill_log.acks = cluster.config.cluster_id, payers.acks
        payers.wait_for_more(drill_log.step)
        # So that the payers' accounts are in the backup, however soon the disks are lost.
        safe = cluster.wait_answer(cluster.wait_leader())
        wait_backed_up(backups, drill_log.cluster_id, None, index=safe.applied_index)
        payers.wait_for_more(drill_log.step)
        drill_log.disaster = "all disks are lost"
        lose_nodes(cluster, cluster.names, payers, drill_log)
    say(f"{payers.sent:,} payments were sent when all disks were lost; restoring from the backup")
    history = backups.history(drill_log.cluster_id)
    recipe = history.recipe(history.end)
    with recovered(folder / "restored", drill_log, lambda config: restore_into(backups, recipe, config)) as found:
        verify_and_resend(payers, found.cluster, drill_log, say, until_ns=max(found.restored.time, safe.ledger_time))


def drill_restore_live(live: LiveNode, backups: BackupRepository, folder: Path, drill_log: DrillLog) -> None:
    """Restore the backup of a running cluster beside it, as it is now. What reaches the backup later does not count."""
    drill_log.struck_at, drill_log.disaster = time.monotonic(), "as if lost now"
    began_ns = time.time_ns()
    # The backup first: a payment between the two looks counts as lost, never as saved.
    history = backups.history(live.status.cluster_id, live.status.founding_id, is_whole=False)
    recipe = history.recipe(history.end)
    now = ask_or_raise(live.leader, Operations.status, Request(), certificate=live.certificate)
    totals = ask_or_raise(live.leader, Operations.trial_balance, ReadRequest(), certificate=live.certificate).totals
    # The ledger's time is that of its last entry, which may be seconds old.
    now_ns = max(now.ledger_time, began_ns)
    drill_log.ledger = LedgerSize(now.accounts, now.transfers)
    with recovered(
        folder / "restored", drill_log, lambda config: restore_into(backups, recipe, config, is_copy=True)
    ) as found:
        sums = {line.currency: line.debits_posted - found.sums.get(line.currency, 0) for line in totals}
    if (missing := now.transfers - found.restored.transfers) > 0:
        drill_log.lost = drill_log.at_risk = PaymentSums(
            missing, {currency: some for currency, some in sums.items() if some}
        )
        drill_log.lost_age_s = (now_ns - _first_missing_ns(live, found.restored)) / 1e9
    behind = f"{drill_log.lost.count:,} payments were in no backup, the oldest for {drill_log.lost_age_s:.1f} s"
    drill_log.findings.append(
        DrillFinding(
            f"the backup was at most {_BEHIND_S_MAX:g} s behind when the drill began",
            drill_log.lost_age_s <= _BEHIND_S_MAX,
            behind if drill_log.lost.count else "it had every payment",
        )
    )
    drill_log.findings.insert(0, _compare(live, backups, recipe))


def _first_missing_ns(live: LiveNode, restored: RestoreSummary) -> int:
    """The time of the oldest transfer that the restored ledger lacks."""
    asked = TransfersRequest(TransferQuery(time_from=restored.time + 1, limit=1))
    page = ask_or_raise(live.leader, Operations.query_transfers, asked, certificate=live.certificate)
    return page.items[0].timestamp if page.items else restored.time


def _compare(live: LiveNode, backups: BackupRepository, restored: RestoreRecipe) -> DrillFinding:
    """Rebuild the ledger through the restored point to one of which the node gives a digest: it has none of the past.

    Raises CorruptionError if they differ; NotCommitted if the backup does not get there.
    """
    cluster_id, bootstrap_id = live.status.cluster_id, live.status.founding_id
    memory = ask_or_raise(live.address, Operations.state_digest, DigestAt(restored.index), certificate=live.certificate)
    recipe = wait_backed_up(backups, cluster_id, bootstrap_id, index=memory.index).recipe(memory.index)
    while recipe.first > restored.first and recipe.older is not None:
        recipe = recipe.older()
    state = SavedState(
        cluster_id=cluster_id,
        founding_id=bootstrap_id,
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
    return DrillFinding("the restored ledger is that of the running cluster", True, said)
