"""Removes from a store of backups what no point in time that is kept needs.

Safe beside a node that ships, and if it is killed half way: the next run finds the rest. Nodes write only what is newer
than the newest snapshot of the time before which everything goes. Sealed history stays: all books need all of it.
"""

from bisect import bisect_left
from collections.abc import Collection
from typing import Final

from raftpay.backup.catalog import STATES, active_history, contiguous_blocks
from raftpay.backup.repository import BackupHistory, BackupRepository, snapshot_index, snapshots_folder
from raftpay.backup.stores.store import abandoned_parts
from raftpay.backup.stores.threads import parallel_map
from raftpay.errors import StorageError

_DAY_NS: Final = 86_400 * 10**9


def expire(
    backups: BackupRepository, cluster_id: str, *, keep_days: int, now_ns: int, is_dry_run: bool = False
) -> dict[str, int]:
    """Remove obsolete objects, then unfinished ones, and return their sizes by name. Raises StorageError."""
    found = obsolete(backups, cluster_id, keep_days=keep_days, now_ns=now_ns)
    if not is_dry_run:
        remove(backups, found)
    # This listing comes last, because the delete markers of a standby's probes can make it time out.
    try:
        parts = abandoned_parts(backups.store, now_ns)
    except StorageError as error:
        raise StorageError(
            f"{len(found):,} obsolete objects {'would be' if is_dry_run else 'were'} removed, but unfinished ones "
            f"could not be listed: {error}. A versioned bucket needs a lifecycle rule that removes delete markers: see "
            "docs/guides/backup-targets.md"
        ) from error
    if not is_dry_run:
        remove(backups, parts)
    return found | dict.fromkeys(parts, 0)


def remove(backups: BackupRepository, names: Collection[str]) -> None:
    """States first: what no state needs may go in any order. Raises StorageError."""
    parallel_map(backups.store.remove, [name for name in names if name.startswith(STATES)])
    parallel_map(backups.store.remove, [name for name in names if not name.startswith(STATES)])


def obsolete(backups: BackupRepository, cluster_id: str, *, keep_days: int, now_ns: int) -> dict[str, int]:
    """The objects that no point in time since so many days before the newest backup needs, with their sizes in bytes.

    In the order in which to remove them: what is left at any moment can be restored.
    """
    histories = [history for history in backups.histories(cluster_id) if history.states]
    if not histories:
        return {}
    # If the backup stands still, or this clock is ahead, the last ones must not go.
    last = active_history(histories)
    oldest_ns = min(now_ns, last.last_ns) - keep_days * _DAY_NS
    found = dict[str, int]()
    for history in histories:
        is_over = history is not last and history.last_ns < oldest_ns
        found |= _before(backups, history, history.end + 1 if is_over else _base(history, oldest_ns))
    return found


def _base(history: BackupHistory, oldest_ns: int) -> int:
    """The snapshot with which the books of that time begin, and all later states too. 0: the beginning of the log."""
    begun = [(state.taken_ns, state.start) for state in history.states]
    earlier = max((index for taken_ns, index in begun if taken_ns <= oldest_ns), default=0)
    return min([earlier, *(index for taken_ns, index in begun if taken_ns > oldest_ns)])


def _before(backups: BackupRepository, history: BackupHistory, base: int) -> dict[str, int]:
    """What restoring to that entry or a later one does not need."""
    states = [state.name for state in history.states if state.start < base]
    needed = contiguous_blocks(history.blocks, base)
    end, names = needed[-1].last if needed else base, {block.name for block in needed}
    # A later block of the same entries may be the repair of a damaged one, so a block goes only for a younger one.
    times = {block.last: block.time_ns for block in needed}
    lasts = sorted(times)
    log = [
        block.name
        for block in history.blocks
        if block.last <= base
        or (
            block.last <= end
            and block.name not in names
            and block.time_ns <= times[lasts[bisect_left(lasts, block.last)]]
        )
    ]
    sizes = backups.sizes(history)
    folder = snapshots_folder(history.cluster_id, history.bootstrap_id)
    snapshots = [name for name in sizes if name.startswith(f"{folder}/") and snapshot_index(name) < base]
    return {name: sizes.get(name, 0) for name in (*states, *log, *snapshots)}
