"""Implements `raftpay recover`, which starts a new cluster from the disks that survive the loss of a majority.

No disk says for sure which of its last log entries are committed, because a node learns that from its leader. But
snapshots contain only committed entries, and each node records how far it knew the log to be committed
(`Journal.committed_index`). Later entries may or may not have been acknowledged.

So a person decides, in two steps. `make_plan` reports which disks are left, which disk is best, and which transfers are
in doubt. `execute_plan` starts a new epoch from the best disk's ledger, in other directories. The old directories are
never changed, and nothing happens if they differ from what the plan saw. Both steps compare the disks with the backup,
which may have payments that the disks lack. reconcile/rollback_plan.py makes the plan for disks that are older copies.
"""

import dataclasses
import os
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from enum import StrEnum
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raftpay.backup.catalog import DAMAGED_SUCCESSOR, link_at, links_agree
from raftpay.backup.history_source import MissingHistory
from raftpay.backup.rebuild import RebuiltLedger, rebuild_ledger
from raftpay.backup.repository import BackupHistory, BackupRepository, open_backups
from raftpay.config import ClusterConfig
from raftpay.errors import ConfigError, CorruptionError, DataDirectoryError, HistoryMissingError, Rejected, StorageError
from raftpay.failover.restore import RestoreSummary, restore_into
from raftpay.history.missing import is_partial
from raftpay.ledger import QUERY_LIMIT_MAX, Ledger, TransferQuery, TransferRecord
from raftpay.ledger.change_feed import LedgerPosition, try_position
from raftpay.ledger.query.pagination import pages
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.money.units import units_in
from raftpay.raft.configurations import Member, voters
from raftpay.raft.log import RaftLog, align_journal, holds_entry, saved_watermarks
from raftpay.raft.outline import shared_indexes, try_find_fork
from raftpay.replica.epochs import Epoch
from raftpay.replica.failed_entries import LoggedEvent, events_in, try_read_failure
from raftpay.replica.replay import apply_entry, entries_between
from raftpay.replica.stored import ReplicaOptions, StoredReplica
from raftpay.storage.atomic_files import run_steps
from raftpay.storage.directory import lock_if_unused, read_identity
from raftpay.storage.hard_state import HardStateFile
from raftpay.storage.journal import Journal, JournalOptions
from raftpay.storage.journal_loss import check_has_journal
from raftpay.storage.marker_files import check_not_diverged
from raftpay.storage.overlay import OverlayDisk
from raftpay.storage.snapshots import SnapshotStore

# The new nodes report these options as their restore point, so that `raftpay reconcile` knows what the old disks lack.
ROLLED_BACK: Final = "--rolled-back"
BACKUP_IGNORED: Final = "--ignore-backup"
_UNREADABLE_ADVICE: Final = (
    "If this is a copy, check that it is whole, because it may have payments that the others lack. Keep this directory "
    "as it is, and try without it only if it stays unreadable"
)
_PARTIAL_ADVICE: Final = (
    "Name a backup that has it with --from. Or start the surviving nodes: without a leader they still fetch history "
    "from each other. Stop them once `raftpay status` shows that this one has it all, and plan again"
)


class Survivor(Struct, frozen=True, kw_only=True):
    """Describes one surviving data directory. The description stays the same as long as the directory does."""

    path: str
    node: str
    # From the directory's Raft hard state: a random number that identifies this disk, and the current term.
    incarnation: int
    term: int
    last_index: int
    last_term: int
    # The node had recorded that every entry up to this index is committed.
    committed_index: int
    # The members whose logs the node had found to have forked from its own.
    forked: tuple[str, ...] = ()


class DiskSurvey(Struct, frozen=True, kw_only=True):
    cluster_id: str
    # The cluster's bootstrap id.
    founding_id: int
    survivors: list[Survivor]
    # The survivor whose log has every committed entry that any survivor has.
    best: Survivor
    # The members of the old cluster, according to the best survivor.
    members: dict[str, Member]
    # The highest log index that any survivor knows to be committed.
    committed_index: int

    @property
    def has_majority(self) -> bool:
        """Return whether the surviving disks could elect a leader. Only disks named in the member list count."""
        known = {(survivor.node, survivor.incarnation) for survivor in self.survivors}
        all_voters = voters(self.members)
        surviving = [name for name in all_voters if (name, self.members[name].incarnation) in known]
        return 2 * len(surviving) > len(all_voters)


def survey_disks(paths: Sequence[Path]) -> DiskSurvey:
    """Read the surviving data directories of one cluster, without changing them.

    Raises Rejected if they belong to different clusters or have forked, DataDirectoryError if a node is using a
    directory, and StorageError if a directory cannot be read.
    """
    sides = survey_sides(paths)
    if len(sides) > 1:
        listed = "; ".join(", ".join(disk.path for disk in side.survivors) for side in sides)
        raise Rejected(
            f"the log has forked into these sides: {listed}. Give all of them to `raftpay recover plan {ROLLED_BACK}`, "
            'and one side only to each `raftpay reconcile`: see "The log has forked" in the runbook'
        )
    return sides[0]


def survey_sides(paths: Sequence[Path]) -> list[DiskSurvey]:
    """Do as `survey_disks`, but return a survey for each side of a fork, beginning with the longest committed log."""
    with ExitStack() as opened:
        logs = {path: _open_log(path, opened) for path in paths}
        clusters = {(read_identity(path)[0], log.bootstrap_id) for path, log in logs.items()}
        if len(clusters) != 1:
            listed = "; ".join(
                f"{path}: {read_identity(path)[0]}, bootstrap id {log.bootstrap_id:x}" for path, log in logs.items()
            )
            raise Rejected(
                f"these directories are not from one cluster: {listed}. Name the directories of one cluster only"
            )
        return [_survey(side) for side in _split_by_side(logs)]


def _split_by_side(logs: dict[Path, RaftLog]) -> list[dict[Path, RaftLog]]:
    """Group the logs that have not forked from each other. Within a group they keep their order."""
    sides: list[set[Path]] = []
    for path in sorted(logs, key=lambda path: -logs[path].journal.committed_index):
        for side in sides:
            if not any(_have_forked(logs[path], logs[other]) for other in side):
                side.add(path)
                break
        else:
            sides.append({path})
    return [{path: log for path, log in logs.items() if path in side} for side in sides]


def _have_forked(one: RaftLog, other: RaftLog) -> bool:
    if try_find_fork(one.timed_outline(), other.timed_outline()) is not None:
        return True
    if shared_indexes(one.outline(), other.outline()):
        return False
    return _has_recorded_fork(one, peer=other) or _has_recorded_fork(other, peer=one)


def _has_recorded_fork(log: RaftLog, *, peer: RaftLog) -> bool:
    watermarks = saved_watermarks(log.hard_state).values()
    return any(mark.fork_index and mark.incarnation == peer.hard_state.incarnation for mark in watermarks)


def _survey(logs: dict[Path, RaftLog]) -> DiskSurvey:
    complete_first = sorted(logs, key=_lacks_history)
    best, committed_index = best_log([logs[path] for path in complete_first])
    survivors = {log: _describe(path, log) for path, log in logs.items()}
    return DiskSurvey(
        cluster_id=read_identity(Path(survivors[best].path))[0],
        founding_id=best.bootstrap_id,
        survivors=list(survivors.values()),
        best=survivors[best],
        members=dict(best.configurations.members),
        committed_index=committed_index,
    )


def _lacks_history(path: Path) -> bool:
    return is_partial(OverlayDisk(path))


def best_log(logs: Sequence[RaftLog]) -> tuple[RaftLog, int]:
    """Return the log to recover from, the first among equals, and the highest index known to be committed."""
    # Only logs that have the highest entry known to be committed qualify; they have all earlier entries too. Among
    # them, the highest last term and then the highest index wins, as in an election (Raft paper 5.4.1).
    most_committed = max(logs, key=lambda log: log.journal.committed_index).journal
    committed_index = most_committed.committed_index
    committed_term = most_committed.term_at(committed_index)
    qualified = [log for log in logs if holds_entry(log.journal, committed_index, committed_term)]
    best = max(qualified, key=lambda log: (log.journal.last_term, log.journal.last_index))
    return best, committed_index


def has_entry(survivor: Survivor, index: int, term: int) -> bool:
    """Return whether the survivor's log has an entry with this index and term. Raises like `survey_disks`."""
    with ExitStack() as opened:
        return holds_entry(_open_log(Path(survivor.path), opened).journal, index, term)


def _open_log(path: Path, opened: ExitStack) -> RaftLog:
    cluster_id, node = read_identity(path)
    if not opened.enter_context(lock_if_unused(path)):
        raise DataDirectoryError(f"{path} is in use. Stop {node} first: its ledger may still change")
    disk = OverlayDisk(path)
    try:
        check_not_diverged(disk)
        check_has_journal(disk, cluster_id)
        journal = Journal.open(disk, JournalOptions(cluster_id=cluster_id, reserve_bytes=0))
        opened.callback(journal.close)
        snapshot = align_journal(journal, SnapshotStore.open(disk, cluster_id))
        return RaftLog(journal, HardStateFile.open(disk, cluster_id), snapshot)
    except CorruptionError as error:
        # The usual advice to rebuild the node is removed, because there may be no peers left to rebuild it from.
        raise CorruptionError(f"{path}: {error.found}. {_UNREADABLE_ADVICE}") from error


def _describe(path: Path, log: RaftLog) -> Survivor:
    journal = log.journal
    forked = {peer for peer, mark in saved_watermarks(log.hard_state).items() if mark.fork_index}
    _, node = read_identity(path)
    return Survivor(
        path=str(path),
        node=node,
        incarnation=log.hard_state.incarnation,
        term=log.hard_state.term,
        last_index=journal.last_index,
        last_term=journal.last_term,
        committed_index=journal.committed_index,
        forked=tuple(peer for peer in sorted(log.configurations.members) if peer in forked),
    )


@contextmanager
def surviving_ledger(
    survey: DiskSurvey,
    sizes: WindowSizes,
    *,
    to_index: int | None = None,
    identity: Path | None = None,
    backup_urls: Sequence[str] = (),
) -> Iterator[RebuiltLedger]:
    """Rebuild the ledger of the best surviving disk in memory, up to its last log entry or to `to_index`.

    Transfers after the last one known to be committed are included, but are in doubt. Raises Rejected if the disk
    cannot be replayed to exactly `to_index`. Also raises CorruptionError and FormatVersionError.

    History that the disk lacks is read as needed from the backup that it names, or from `backup_urls`, with the key
    `identity`.
    """
    best = survey.best
    replica = StoredReplica.open(OverlayDisk(Path(best.path)), _replica_options(survey, sizes))
    try:
        missing = MissingHistory(replica.disk, backup_urls, identity)
        if missing.urls:
            replica.archive.read_missing = missing.read
        start = 0 if replica.snapshots.newest is None else replica.snapshots.newest.index
        last = best.last_index if to_index is None else to_index
        if not start <= last <= best.last_index:
            raise Rejected(
                f"--to-index: found {last}, expected {start} to {best.last_index}, as {best.path} can replay"
            )
        for entry in entries_between(replica.journal, start + 1, min(last, survey.committed_index)):
            apply_entry(entry, replica.machine)
        complete_until = _last_transfer_time(replica.ledger)
        # Note where the committed events end. The lost majority may have committed different entries after this point,
        # and readers of the change feed may have seen those.
        end = replica.ledger.changes.end or replica.ledger.changes.start
        for entry in entries_between(replica.journal, max(start, survey.committed_index) + 1, last):
            apply_entry(entry, replica.machine)
        if last < best.last_index and replica.archive.segments > replica.ledger.boundaries[-1].number:
            raise Rejected(f"{best.path} has applied and sealed entries after {last}: choose a later --to-index")
        yield RebuiltLedger(
            survey.cluster_id,
            survey.founding_id,
            last,
            replica.journal.term_at(last),
            complete_until,
            replica,
            committed_end=end,
            is_of_majority=survey.has_majority,
            is_forked=any(disk.forked for disk in survey.survivors),
            unapplied=tuple(events_in(entries_between(replica.journal, last + 1, best.last_index))),
        )
    finally:
        replica.close()


def _last_transfer_time(ledger: Ledger) -> int:
    """Return the timestamp of the newest transfer, or 0 if there is none. Every later transfer has a later timestamp.

    `ledger.time` gives no such guarantee, because an imported transfer can be dated before it.
    """
    newest = pages(ledger.query_transfers, TransferQuery(limit=1, newest_first=True))
    return next((records[0].timestamp for records in newest if records), 0)


def transfers_after(ledger: Ledger, time: int) -> list[TransferRecord]:
    query = TransferQuery(time_from=time + 1, limit=QUERY_LIMIT_MAX)
    return [record for records in pages(ledger.query_transfers, query) for record in records]


class BackupReach(StrEnum):
    """Says how much a backup contains, compared with the surviving disks."""

    COVERED = "covered"
    """The disks have everything that the backup has."""
    ABSENT = "absent"
    """The target has no backup of this cluster."""
    FURTHER = "further"
    """The backup has log entries that the disks lack."""
    SOURCE = "source"
    """The backup has log entries that the disks lack, and the recovery starts from it."""
    REPLACED = "replaced"
    """The backup says that another cluster has taken over."""
    UNKNOWN = "unknown"
    """The backup could not be compared with the disks."""


class BackupCheck(Struct, frozen=True):
    # The URL of the backup.
    target: str
    reach: BackupReach
    # A clause for the operator that describes what the backup contains.
    found: str


class RecoveryPlan(Struct, frozen=True, kw_only=True):
    """Describes what a recovery from the surviving disks would do. An operator reviews it before it is executed."""

    found: DiskSurvey
    # The digest of the ledger that the recovery would start from.
    digest: str
    # The recovered ledger has every write that was acknowledged up to this ledger time.
    complete_until: int
    # The recovered transfers after `complete_until`, which may or may not have been committed.
    doubtful: list[TransferRecord]
    backups: list[BackupCheck] = []
    # A warning for the operator, for example that another cluster may have the live ledger, or "".
    caution: str = ""
    units: dict[str, int] = {}
    # If this is set, the recovered ledger stops after this log entry.
    to_index: int | None = None
    # The requests in the log entries after `to_index`, which the recovery leaves out.
    unapplied: tuple[LoggedEvent, ...] = ()
    # If the best disk lacks history, the URL of the backup from which the new nodes will fetch it.
    history_source: str = ""
    # True if the disks may be older copies. Only then are the following fields set.
    is_rolled_back: bool = False
    # The URL of the backup, if the recovery starts from that instead of the best disk.
    backup_source: str = ""
    # The groups of disks that may have further payments, for `raftpay reconcile`.
    others: list[DiskSurvey] = []
    # The last position that all those groups share with the recovered ledger, or None if no group's events differ.
    shared_end: LedgerPosition | None = None

    @property
    def disks(self) -> list[Survivor]:
        survivors = [disk for side in (self.found, *self.others) for disk in side.survivors]
        return list(dict.fromkeys(survivors))

    @property
    def unseen_side(self) -> list[str]:
        """Return the nodes on the other side of a fork, if the plan has seen none of their disks."""
        seen = {disk.node for disk in self.disks}
        unseen = set[str]()
        for disk in self.disks:
            if seen.isdisjoint(disk.forked):
                unseen.update(disk.forked)
        return sorted(unseen)


def make_plan(
    paths: Sequence[Path],
    sizes: WindowSizes,
    *,
    to_index: int | None = None,
    identity: Path | None = None,
    backup_urls: Sequence[str] = (),
) -> RecoveryPlan:
    """Read the surviving data directories and return a recovery plan. The options are those of `surviving_ledger`.

    Raises Rejected if the disks are a majority, so that no recovery is needed, and StorageError if they cannot be read.
    """
    survey = survey_disks([path.resolve() for path in paths])
    if survey.has_majority and (to_index is None or to_index == survey.best.last_index):
        for path in paths:
            failed = try_read_failure(OverlayDisk(path))
            if failed is None:
                continue
            if failed.is_out_of_memory:
                raise Rejected(
                    f"these disks are a majority, and nothing is lost: entry {failed.index} failed only for lack of "
                    "memory. Give the nodes more, and start them with these disks"
                )
            raise Rejected(
                f"these disks are a majority, but {failed}. If no node can apply it, plan again with "
                f"--to-index {failed.index - 1}"
            )
        names = ", ".join(survivor.node for survivor in survey.survivors)
        raise Rejected(
            f"these are the disks of {names}, a majority of the voters. If any is an older copy, such as a snapshot of "
            f"its volume, plan again with {ROLLED_BACK}. Otherwise nothing is lost: unless another cluster has "
            "replaced this one, start these nodes with their disks and the others with empty ones"
        )
    return plan_from_disks(survey, sizes, to_index=to_index, identity=identity, backup_urls=backup_urls)


def plan_from_disks(
    survey: DiskSurvey,
    sizes: WindowSizes,
    *,
    to_index: int | None = None,
    identity: Path | None,
    backup_urls: Sequence[str],
) -> RecoveryPlan:
    source = _find_history(survey, sizes, backup_urls, identity)
    with surviving_ledger(survey, sizes, to_index=to_index, identity=identity, backup_urls=[source]) as state:
        plan = RecoveryPlan(
            found=survey,
            digest=state.ledger.state_digest(),
            complete_until=state.complete_until,
            doubtful=transfers_after(state.ledger, state.complete_until),
            units=units_in(state.ledger.settings),
            caution=_caution(state.epoch),
            to_index=to_index,
            unapplied=state.unapplied,
            history_source=source,
        )
        if state.index < survey.best.last_index and _applies_next(state):
            warning = (
                f"Entry {state.index + 1} can be applied here, so what is left out may have been acknowledged. "
                "Check the number, or start the nodes with this release instead."
            )
            return replace(plan, caution=f"{plan.caution} {warning}".strip())
        return plan


def _find_history(survey: DiskSurvey, sizes: WindowSizes, backup_urls: Sequence[str], identity: Path | None) -> str:
    """Return the URL of a backup with all the history that the best disk lacks, or "" if it lacks none.

    Raises HistoryMissingError if there is no such backup, because the new cluster could then never become complete.
    """
    disk = OverlayDisk(Path(survey.best.path))
    if not is_partial(disk):
        return ""
    with closing(StoredReplica.open(disk, _replica_options(survey, sizes))) as replica:
        sealed = replica.archive.sealed
        numbers = sealed.missing.newest_first(range(len(sealed)))
        files = [file for number in numbers for file in sealed.headers[number].files]
    if not files:
        return ""
    missing = MissingHistory(disk, backup_urls, identity)
    if (url := missing.try_find_all(files)) is None:
        asked = f", and it cannot all be read from {' or '.join(missing.urls)}" if missing.urls else ""
        raise HistoryMissingError(
            0, f"{survey.best.path}: its node has not fetched all history yet{asked}. {_PARTIAL_ADVICE}"
        )
    return url


def _replica_options(survey: DiskSurvey, sizes: WindowSizes) -> ReplicaOptions:
    return ReplicaOptions(JournalOptions(cluster_id=survey.cluster_id, reserve_bytes=0), sizes=sizes)


def _applies_next(state: RebuiltLedger) -> bool:
    """Try to apply the next log entry, and return whether that worked. Do not use `state` afterwards."""
    try:
        entry = next(entries_between(state.replica.journal, state.index + 1, state.index + 1))
        apply_entry(entry, state.replica.machine)
    except StorageError:
        return False
    return True


def check_backup(survey: DiskSurvey, target: str, identity: Path | None, *, to_index: int | None = None) -> BackupCheck:
    """Compare the surviving disks with the backup at the URL `target`.

    The decryption key `identity` is needed only if the backup has entries that the disks do not know to be committed.
    """
    try:
        backups = open_backups(target, identity)
        try:
            history = backups.history(survey.cluster_id, survey.founding_id, is_whole=False)
        except Rejected:
            return BackupCheck(target, BackupReach.ABSENT, "it has no backup of this cluster")
        if to_index is not None and history.last_index > to_index and not history.successor:
            return BackupCheck(
                target, BackupReach.FURTHER, f"it reaches log entry {history.last_index:,}, this plan only {to_index:,}"
            )
        return BackupCheck(target, *_reach(survey, backups, history))
    except (ConfigError, StorageError, Rejected) as error:
        return BackupCheck(target, BackupReach.UNKNOWN, str(error).rstrip("."))


def check_backups(plan: RecoveryPlan, targets: Sequence[str | None], identity: Path | None) -> list[BackupCheck]:
    checks = []
    for target in dict.fromkeys(filter(None, targets)):
        check = check_backup(plan.found, target, identity, to_index=plan.to_index)
        is_source = target == plan.backup_source and check.reach is BackupReach.FURTHER
        checks.append(replace(check, reach=BackupReach.SOURCE) if is_source else check)
    return checks


def obstacles(checks: Sequence[BackupCheck]) -> list[BackupCheck]:
    """Return the checks of those backup targets that may have payments which the surviving disks lack.

    A target without a backup is included, because it may be an unmounted volume, unless another target has the backup.
    """
    is_found = any(check.reach not in (BackupReach.ABSENT, BackupReach.UNKNOWN) for check in checks)
    harmless = (BackupReach.COVERED, BackupReach.SOURCE, BackupReach.ABSENT) if is_found else ()
    return [check for check in checks if check.reach not in harmless]


def _reach(survey: DiskSurvey, backups: BackupRepository, history: BackupHistory) -> tuple[BackupReach, str]:
    end = history.end
    best = survey.best
    if history.successor:
        return BackupReach.REPLACED, _replaced(history.successor)
    if end > best.last_index:
        return BackupReach.FURTHER, f"it reaches log entry {end:,}, the disks only {best.last_index:,}"
    with ExitStack() as opened:
        is_lacking = lacks_end_of(history, _open_log(Path(best.path), opened).journal)
    # A gap in the backup hides nothing if the disks have committed what follows it.
    has_all = not is_lacking and all(block.last <= survey.committed_index for block in history.blocks)
    if (history.cut_off and not has_all) or history.damage:
        return BackupReach.UNKNOWN, history.cut_off or history.damage[0]
    # Compare the terms too: a deposed leader's log can be longer than the backup and still lack committed entries.
    if end > survey.committed_index and not has_entry(best, end, _last_term(backups, history)):
        return BackupReach.FURTHER, f"it has a committed log entry {end:,}, where the disks have one that never was"
    if is_lacking:
        return BackupReach.FURTHER, f"it has another log entry {end:,} than the disks"
    return BackupReach.COVERED, f"it ends with log entry {end:,}, which the disks have"


def lacks_end_of(history: BackupHistory, journal: Journal) -> bool:
    """Return whether the backup's log is longer than the journal, or ends with another entry. It needs no key."""
    if history.last_index > journal.last_index:
        return True
    last = max((block.last for block in history.blocks), default=0)
    heads = [block for block in history.blocks if block.last == last]
    return any(not links_agree(head.after, link_at(journal, last)) for head in heads)


def _replaced(successor: int) -> str:
    if successor == DAMAGED_SUCCESSOR:
        return "another cluster has taken over"
    return f"another cluster has taken over (bootstrap id {successor:x})"


def _caution(epoch: Epoch) -> str:
    if epoch.is_open or epoch.is_copy:
        return ""
    if epoch.successor:
        reason = _replaced(epoch.successor)
    else:
        reason = "they are a standby's, or of a restored cluster that never opened"
    return (
        f"These disks do not have the live ledger: {reason}. Use the live cluster, or restore its backup. Recover them "
        "only if both are permanently gone, or there will be two ledgers."
    )


def _last_term(backups: BackupRepository, history: BackupHistory) -> int:
    recipe = history.recipe(history.end)
    terms = (entry.term for entry in backups.entries(recipe))
    return max(terms, default=0 if recipe.snapshot is None else recipe.snapshot.term)


def read_plan(path: Path) -> RecoveryPlan:
    """Read a recovery plan from a file. Raises ConfigError if the file is not a plan that this release can read."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=RecoveryPlan)
    except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ConfigError(
            f"{path} is not a plan that this release can read ({error}): make one with `raftpay recover plan`"
        ) from error


def execute_plan(
    plan: RecoveryPlan,
    config: ClusterConfig,
    now_ns: int,
    *,
    sizes: WindowSizes,
    identity: Path | None = None,
    is_backup_ahead: bool = False,
) -> RestoreSummary:
    """Start a new cluster from the plan's ledger, in the empty data directories that the cluster file names.

    If the plan has a `history_source`, the nodes get its URL and the key `identity`, as after a lazy restore. Raises
    Rejected if the disks have changed since the plan was made, and the errors of `restore_into`.
    """
    point = "" if plan.to_index is None else f"--to-index {plan.to_index}"
    if plan.is_rolled_back:
        point = ROLLED_BACK
    elif is_backup_ahead and not point:
        point = BACKUP_IGNORED
    return restore_into(
        plan.found.cluster_id, _planned_ledger(plan, sizes, identity), config, now_ns, point=point, is_recovered=True
    )


@contextmanager
def _planned_ledger(plan: RecoveryPlan, sizes: WindowSizes, identity: Path | None) -> Iterator[RebuiltLedger]:
    for side in (plan.found, *plan.others):
        if survey_disks([Path(survivor.path) for survivor in side.survivors]) != side:
            raise _changed()
    if url := plan.backup_source:
        rebuilding = backup_ledger(plan.found, url, sizes, identity)
    else:
        url = _find_history(plan.found, sizes, [plan.history_source], identity)
        rebuilding = surviving_ledger(plan.found, sizes, to_index=plan.to_index, identity=identity, backup_urls=[url])
    with rebuilding as state:
        if state.ledger.state_digest() != plan.digest:
            raise _changed()
        # Readers may have got the events of another side of a fork. Without its disks, any event can be one of those.
        shared_end = lineage_start(state) if plan.unseen_side else plan.shared_end
        ends = [end for end in (state.committed_end, shared_end) if end is not None]
        run_steps(state.replica.archive.finish())
        source = None
        if state.replica.archive.is_partial:
            keys = MissingHistory(state.replica.disk, [], identity).keys()
            source = url, keys.reading_file()
        yield dataclasses.replace(
            state,
            complete_until=min(state.complete_until, plan.complete_until),
            committed_end=min(ends, default=None),
            history_source=source,
        )


def backup_ledger(
    survey: DiskSurvey, url: str, sizes: WindowSizes, identity: Path | None
) -> AbstractContextManager[RebuiltLedger]:
    """Rebuild the whole backup of the disks' cluster, in a folder beside them. Raises Rejected if it has a gap."""
    backups = open_backups(url, identity)
    history = backups.history(survey.cluster_id, survey.founding_id, is_whole=False)
    if history.cut_off:
        raise Rejected(history.cut_off)
    beside = Path(survey.best.path).parent
    scratch = beside if os.access(beside, os.W_OK) else None
    return rebuild_ledger(backups, history.recipe(history.end), scratch, sizes)


def lineage_start(state: RebuiltLedger) -> LedgerPosition:
    """Return the position to which readers rewound after the ledger's last loss, or else the start of its events."""
    losses = state.epoch.lineages(state.bootstrap_id).losses
    position = try_position(losses[-1].rewind_to) if losses else None
    return position or state.ledger.changes.start


def _changed() -> Rejected:
    return Rejected(
        "the disks are not as the plan has seen them, and nothing was written. Find out who uses them, and plan again"
    )
