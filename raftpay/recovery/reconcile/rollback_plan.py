"""Plans `raftpay recover plan --rolled-back`, for disks that may be older copies, such as snapshots of volumes.

Even a majority of such disks may lack acknowledged payments. If their nodes have run since, they may also have
committed different entries at one index. The log has then *forked*, and each group of disks that agree is a *side*.

1. The new ledger starts from the backup if that has an entry which no side has. Otherwise it starts from the longest
   side that has all of the backup. `raftpay reconcile` then brings back what only the other sides have.
2. The sides have given the same cursors to different events. So readers of the change feed must rewind to the last
   event that all sides share.
3. Only a second side, or a backup that reaches further, shows where the disks were rolled back to. The nodes may have
   run since, so the end of their log does not. Without that evidence, anything may be missing.
4. Later payments may be on no disk and in no backup, so the loss stays open until an admin waives it.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.slices import run_slices
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.errors import Rejected, StorageError
from raftpay.model.change_feed import LedgerPosition, try_position
from raftpay.recovery.backup.rebuild import RebuiltLedger
from raftpay.recovery.failover.backup_reach import BackupReach, check_backup, obstacles
from raftpay.recovery.failover.quorum_loss import RecoveryPlan, backup_ledger, lineage_start, plan_from_disks
from raftpay.recovery.failover.surviving_disks import DiskSurvey, survey_sides, surviving_ledger
from raftpay.recovery.reconcile.comparison import last_shared_time
from raftpay.recovery.reconcile.events import events_since


def make_rollback_plan(
    paths: Sequence[Path], sizes: WindowSizes, *, identity: Path | None, backup_urls: Sequence[str]
) -> RecoveryPlan:
    """Read the data directories and the backups, and return a plan. Raises like `make_plan`."""
    # The side with the longest committed log comes first.
    sides = survey_sides([path.resolve() for path in paths])
    read = partial(surviving_ledger, sizes=sizes, identity=identity, backup_urls=backup_urls)
    chosen, url = _choose_source(sides, identity, backup_urls)
    if url:
        # If the backup cannot be restored, fall back to the disks. The plan then lists the backup as an obstacle.
        with suppress(StorageError, Rejected), backup_ledger(chosen, url, sizes, identity) as state:
            digest = state.ledger.state_digest()
            plan = RecoveryPlan(
                found=chosen, digest=digest, complete_until=state.complete_until, doubtful=[], backup_source=url
            )
            return _with_others(plan, state, sides, read)
    plan = plan_from_disks(chosen, sizes, identity=identity, backup_urls=backup_urls)
    with read(chosen) as state:
        return _with_others(plan, state, [side for side in sides if side != chosen], read)


def _choose_source(
    sides: Sequence[DiskSurvey], identity: Path | None, backup_urls: Sequence[str]
) -> tuple[DiskSurvey, str | None]:
    """Return the side to recover from, and the URL of a backup to start from instead, or None.

    The first side that has everything in the backups needs no URL. If there is no such side, the result is the first
    side, with the first backup that is known to reach further, if any.
    """
    further_urls: list[str] = []
    for side in sides:
        checks = obstacles([check_backup(side, url, identity) for url in backup_urls])
        if not checks:
            return side, None
        further_urls += [check.target for check in checks if check.reach is BackupReach.FURTHER]
    return sides[0], next(iter(further_urls), None)


def _with_others(
    plan: RecoveryPlan,
    state: RebuiltLedger,
    others: list[DiskSurvey],
    read: Callable[[DiskSurvey], AbstractContextManager[RebuiltLedger]],
) -> RecoveryPlan:
    """Complete the plan with the sides that it does not start from, and the point up to which all sides agree.

    `state` is the ledger that the plan starts from, and `read` rebuilds the ledger of a side.

    The plan's `shared_end` is the position to which readers rewind. Its `complete_until` is the time up to which the
    ledger is known to have every acknowledged write, which the other sides can only make earlier.
    """
    if not (others or plan.backup_source):
        return replace(plan, is_rolled_back=True, complete_until=0, shared_end=lineage_start(state))
    shared_ends = []
    times = [plan.complete_until]
    for side in others:
        with read(side) as other:
            if (end := try_shared_end(state.ledger, other.ledger)) is not None:
                # `lineage_start` is where readers rewound to after the ledger's previous loss, or else the start of its
                # events. They are not sent back further than that.
                shared_ends.append(max(end, lineage_start(state)))
            # A plan that starts from the backup has the backup's `complete_until`. A side that merely has fewer or more
            # events (`end` is None) does not contradict the backup, and leaves that time as it is.
            if not plan.backup_source or end is not None:
                # The rollback may have come at any time after the last payment that the sides share.
                times.append(last_shared_time(state.ledger, other.ledger))
    return replace(
        plan, is_rolled_back=True, others=others, complete_until=min(times), shared_end=min(shared_ends, default=None)
    )


def try_shared_end(ledger: Ledger, other: Ledger) -> LedgerPosition | None:
    """Return the position before the first event in which two ledgers differ, or None if one only has more events."""
    since = last_shared_time(ledger, other)
    end: LedgerPosition | None = run_slices(ledger.changes.before(since))
    for event, other_event in zip(events_since(ledger, since), events_since(other, since), strict=False):
        if event != other_event:
            return end
        end = try_position(event.cursor)
    return None
