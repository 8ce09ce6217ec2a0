"""Removes the backup objects that are not needed to restore any point in time within the retention period.

This is safe while a node is shipping, because nodes write only objects that are newer than the oldest snapshot kept. If
a run is killed, the next run removes the rest. Sealed history and permanent table files are never removed, because
every restore needs all of them.

A cluster expires as a whole only if a successor has its ledger in the same target, or if the operator names it. Any
other may be the last copy of a ledger, for example after `raftpay found` was run in place of a restore.

A cluster without saved states is left alone, because it may be uploading its first backup. So a replaced cluster that
expires as a whole keeps its last state until everything else is gone.

The saved states and the end of the log decide what is obsolete, so nothing is removed without them. Any other listing
that fails only leaves the rest of its folder for the next run, and is reported at the end.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from raftpay.backup.catalog import PAGE_NAMES, contiguous_blocks, reach_of, unreplaced_histories
from raftpay.backup.repository import BackupHistory, BackupRepository, state_bytes
from raftpay.backup.stores.store import abandoned_parts
from raftpay.backup.stores.threads import parallel_map
from raftpay.backup.table_objects import snapshot_index
from raftpay.errors import FormatVersionError, Rejected, StorageError, detached
from raftpay.protocol import LossInfo

_DAY_NS: Final = 86_400 * 10**9
# Expiry keeps the small blocks of a synchronous backup for this long, because a running restore may still need them.
_TAIL_KEPT_NS: Final = 6 * 3600 * 10**9
# A cluster that has backed up within this time may still be running.
_RUNNING_NS: Final = 3600 * 10**9

# Yields the name and the size in bytes of each object.
_Objects = Iterator[tuple[str, int]]


def expire(
    backups: BackupRepository,
    cluster_id: str,
    *,
    keep_days: int,
    now_ns: int,
    is_dry_run: bool = False,
    unreconciled: Collection[int] = (),
    unwanted: int | None = None,
) -> tuple[int, int]:
    """Remove expired backup objects and abandoned uploads. Returns their count and total size. Raises StorageError.

    `unreconciled` has the bootstrap ids of replaced clusters that stay, because their successors may lack payments.
    `unwanted` is that of a cluster to remove as a whole. Raises Rejected, with nothing removed, if it may be in use.
    """
    count = 0
    size_bytes = 0
    unlisted: list[StorageError] = []
    for step in _steps(
        backups, cluster_id, unlisted, keep_days=keep_days, now_ns=now_ns, unreconciled=unreconciled, unwanted=unwanted
    ):
        while page := dict(islice(step, PAGE_NAMES)):
            count += len(page)
            size_bytes += sum(page.values())
            if not is_dry_run:
                remove(backups, page)
    if unlisted:
        raise StorageError(
            f"{count:,} obsolete objects {'would be' if is_dry_run else 'were'} removed, but others could not be "
            f"listed: {'; '.join(map(str, unlisted))}. A versioned bucket needs a lifecycle rule that removes delete "
            "markers in all folders: see docs/operate/backups.md"
        ) from unlisted[0]
    return count, size_bytes


def unreconciled_ids(losses: Iterable[LossInfo]) -> set[int]:
    """Return the bootstrap ids of the clusters whose backups `raftpay reconcile` may still need."""
    ids = set[int]()
    for loss in losses:
        if loss.is_open:
            ids |= {loss.bootstrap_id, loss.bypassed_id}
    return ids - {0}  # `bypassed_id` is 0 if no cluster was bypassed.


def remove(backups: BackupRepository, names: Collection[str]) -> None:
    """Remove the objects in parallel, and so in any order. Raises StorageError."""
    parallel_map(backups.store.remove, list(names))


def _steps(
    backups: BackupRepository,
    cluster_id: str,
    unlisted: list[StorageError],
    *,
    keep_days: int,
    now_ns: int,
    unreconciled: Collection[int] = (),
    unwanted: int | None = None,
) -> Iterator[_Objects]:
    """Yield the obsolete objects in groups. Each group must be gone before the removal of the next one begins.

    A group ends early if its listing fails. That error is added to `unlisted`.
    """
    histories = [history for history in backups.histories(cluster_id, is_whole=False) if history.states]
    if unwanted is not None:
        _check_removable(histories, unwanted, now_ns)
    kept = [history for history in histories if history.bootstrap_id != unwanted]
    for history in histories:
        # The retention period counts back from the ledger's newest backup, not from now. Otherwise the last backups
        # would expire whenever backing up stalls or a clock runs ahead.
        latest = history if history.bootstrap_id in unreconciled else _last_successor(history, kept)
        newest_ns = min(now_ns, latest.last_ns)
        oldest_ns = now_ns if history.bootstrap_id == unwanted else newest_ns - keep_days * _DAY_NS
        yield from _cluster_steps(backups, history, unlisted, oldest_ns=oldest_ns, newest_ns=newest_ns)
    yield _as_far_as_listed(_abandoned(backups, now_ns), unlisted)


def _check_removable(histories: Sequence[BackupHistory], bootstrap_id: int, now_ns: int) -> None:
    named = next((history for history in histories if history.bootstrap_id == bootstrap_id), None)
    if named is None:
        known_ids = ", ".join(f"{history.bootstrap_id:x}" for history in histories) or "none"
        problem = f"is not in this target, whose bootstrap ids for this cluster are: {known_ids}"
    elif [history.bootstrap_id for history in unreplaced_histories(histories)] == [bootstrap_id]:
        problem = "is the only current one in this target. Compare the ids with `raftpay backup list`"
    elif named.last_ns > now_ns - _RUNNING_NS:
        problem = "was backed up within the last hour. Stop its nodes, and run this an hour later"
    else:
        return
    raise Rejected(f"nothing was removed: the ledger {bootstrap_id:x} {problem}")


def _last_successor(history: BackupHistory, histories: Sequence[BackupHistory]) -> BackupHistory:
    """Return the last of `histories` that has taken over this cluster's ledger, or else `history` itself."""
    unvisited = {other.bootstrap_id: other for other in histories if other.is_opened}
    while history.successor and history.successor in unvisited:
        history = unvisited.pop(history.successor)
    return history


def _cluster_steps(
    backups: BackupRepository, newest: BackupHistory, unlisted: list[StorageError], *, oldest_ns: int, newest_ns: int
) -> Iterator[_Objects]:
    try:
        history = backups.with_all_states(newest)
    except FormatVersionError:
        raise
    except StorageError as error:
        unlisted.append(detached(error))
        return
    # Only a replaced or unwanted cluster expires as a whole. For any other, `oldest_ns` counts back from `last_ns`.
    is_over = history.last_ns < oldest_ns
    # An interrupted run may have left gaps in the log, so the blocks beyond a gap count too.
    base = history.last_index + 1 if is_over else _oldest_needed_index(history, oldest_ns)
    states = [(state.name, state_bytes(state)) for state in history.states if state.start < base]
    earlier_failures = len(unlisted)
    yield _as_far_as_listed(_old_tail(backups, newest, newest_ns, is_over=is_over), unlisted)
    yield iter(states[:-1] if is_over else states)
    yield _as_far_as_listed(_snapshots_before(backups, history, base), unlisted)
    yield _as_far_as_listed(_tables_before(backups, history, base), unlisted)
    # The next run finds what is left of a replaced cluster by its last state, and by the end of its log.
    if not is_over or len(unlisted) == earlier_failures:
        yield _as_far_as_listed(_log_before(backups, history, base), unlisted)
    if is_over and len(unlisted) == earlier_failures:
        yield iter(states[-1:])


def _as_far_as_listed(objects: _Objects, unlisted: list[StorageError]) -> _Objects:
    try:
        yield from objects
    except StorageError as error:
        unlisted.append(detached(error))


def _abandoned(backups: BackupRepository, now_ns: int) -> _Objects:
    for name in abandoned_parts(backups.store, now_ns):
        yield name, 0  # Their sizes are not counted.


def _old_tail(backups: BackupRepository, history: BackupHistory, newest_ns: int, *, is_over: bool) -> _Objects:
    """Yield the small blocks of a synchronous backup whose entries ordinary blocks have. There may be millions."""
    start = max(state.start for state in history.states)
    end = reach_of((block for block in history.blocks if not block.is_in_tail), start)
    log = backups.log(history.cluster_id, history.bootstrap_id)
    for block in log.whole_tail(backups.oldest_start(history), end):
        is_needed = block.last > end or block.time_ns >= newest_ns - _TAIL_KEPT_NS
        if is_needed and not is_over:
            return
        yield block.name, block.size_bytes


def _oldest_needed_index(history: BackupHistory, oldest_ns: int) -> int:
    """Return the index of the oldest snapshot needed to restore `oldest_ns` or later. 0 means the start of the log."""
    starts_before = [state.start for state in history.states if state.taken_ns <= oldest_ns]
    starts_since = [state.start for state in history.states if state.taken_ns > oldest_ns]
    last_before = max(starts_before, default=0)
    return min([last_before, *starts_since])


def _snapshots_before(backups: BackupRepository, history: BackupHistory, base: int) -> _Objects:
    """Yield the snapshots that are not needed to restore entry `base` or any later entry."""
    sizes = backups.snapshot_sizes(history.cluster_id, history.bootstrap_id)
    yield from ((name, size) for name, size in sizes.items() if snapshot_index(name) < base)


def _tables_before(backups: BackupRepository, history: BackupHistory, base: int) -> _Objects:
    yield from backups.tables(history.cluster_id, history.bootstrap_id).obsolete(base).items()


def _log_before(backups: BackupRepository, history: BackupHistory, base: int) -> _Objects:
    """Yield the log blocks that are not needed to restore entry `base` or any later entry."""
    end = base
    oldest = min(state.start for state in history.states)
    for blocks in backups.log(history.cluster_id, history.bootstrap_id).pages(oldest):
        needed = contiguous_blocks(blocks, end)
        lasts = [block.last for block in needed]
        names = {block.name for block in needed}
        start = end
        end = max([end, *lasts])
        for block in blocks:
            # A duplicate block is removed only if the block that stays is at least as new. A newer duplicate may have
            # been written to replace a damaged block. The duplicate of a block on an earlier page stays too.
            is_duplicate = start < block.last <= end and block.name not in names
            if block.last <= base:
                yield block.name, block.size_bytes
            elif is_duplicate:
                kept = needed[bisect_left(lasts, block.last)]
                if block.time_ns <= kept.time_ns:
                    yield block.name, block.size_bytes
