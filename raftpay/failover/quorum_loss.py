"""What the data directories that are left of a cluster prove, and the books in the best of them.

Nothing on disk is changed. No disk says for sure which of its last log entries are committed: a node learns that from
its leader. But snapshots have committed entries only, and each node notes how far it knew the log to be committed
(`Journal.committed_index`). Later entries may or may not have been acknowledged.

A new cluster from what is left of one that has lost the majority of its disks.

Raft can no longer tell which of the last payments were committed, so a person decides, in two steps. A plan says what
is left, which disk is best, and which transfers are in doubt. Carrying it out makes the books of that disk the
beginning of a new epoch, in other directories: the old ones are never changed. If they are not as the plan has seen
them, nothing happens. Both steps compare the disks with the backup, which may have payments that they lack.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from enum import StrEnum
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raftpay.backup.catalog import DAMAGED_SUCCESSOR
from raftpay.backup.rebuild import RebuiltLedger
from raftpay.backup.repository import BackupHistory, BackupRepository, open_backups
from raftpay.config import ClusterConfig
from raftpay.errors import ConfigError, CorruptionError, DataDirectoryError, Rejected, StorageError
from raftpay.failover.restore import RestoreSummary, restore_into
from raftpay.ledger import QUERY_LIMIT_MAX, Ledger, TransferQuery, TransferRecord
from raftpay.ledger.query.pagination import pages
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.money.units import units_in
from raftpay.raft.configurations import Member, voters
from raftpay.raft.log import RaftLog, align_journal, holds_entry
from raftpay.replica.epochs import Epoch
from raftpay.replica.failed_entries import LoggedEvent, events_in, try_read_failure
from raftpay.replica.replay import apply_entry, entries_between
from raftpay.replica.replica import Replica, ReplicaOptions
from raftpay.storage.directory import lock_if_unused, read_identity
from raftpay.storage.hard_state import HardStateFile
from raftpay.storage.journal import Journal, JournalOptions
from raftpay.storage.journal_format import without_advice
from raftpay.storage.marker_files import check_not_diverged
from raftpay.storage.overlay import OverlayDisk
from raftpay.storage.snapshots import SnapshotStore


class Survivor(Struct, frozen=True, kw_only=True):
    """A data directory that is left. Two looks at an unchanged one are equal.

    incarnation, term: of its hard state. last_index, last_term: of its last log entry.
    committed_index: every entry up to it is known there to be committed.
    """

    path: str
    node: str
    incarnation: int
    term: int
    last_index: int
    last_term: int
    committed_index: int


class DiskSurvey(Struct, frozen=True, kw_only=True):
    """All that is left. best: the survivor whose log has every committed entry that any of them has.

    members: of the old cluster, as the best one knows them. committed_index: as far as any survivor knows.
    """

    cluster_id: str
    founding_id: int
    survivors: list[Survivor]
    best: Survivor
    members: dict[str, Member]
    committed_index: int

    @property
    def has_majority(self) -> bool:
        """Whether these disks can elect a leader. A disk counts only if it is the one that the members know."""
        known = {(survivor.node, survivor.incarnation) for survivor in self.survivors}
        all_voters = voters(self.members)
        return 2 * sum((name, self.members[name].incarnation) in known for name in all_voters) > len(all_voters)


def survey_disks(paths: Sequence[Path]) -> DiskSurvey:
    """Look at the data directories of one cluster.

    Raises Rejected if they do not belong together; DataDirectoryError if a node uses one; StorageError if one cannot be
    read.
    """
    with ExitStack() as opened:
        logs = {path: _open_log(path, opened) for path in paths}
        found = {(read_identity(path)[0], log.bootstrap_id) for path, log in logs.items()}
        if len(found) != 1:
            of = "; ".join(
                f"{path}: {read_identity(path)[0]}, bootstrap id {log.bootstrap_id:x}" for path, log in logs.items()
            )
            raise Rejected(
                f"these directories are not from one cluster: {of}. Name the directories of one cluster only"
            )
        best, committed_index = best_log(list(logs.values()))
        survivors = {log: _describe(path, log) for path, log in logs.items()}
        ((cluster_id, bootstrap_id),) = found
        return DiskSurvey(
            cluster_id=cluster_id,
            founding_id=bootstrap_id,
            survivors=list(survivors.values()),
            best=survivors[best],
            members=dict(best.configurations.members),
            committed_index=committed_index,
        )


def best_log(logs: Sequence[RaftLog]) -> tuple[RaftLog, int]:
    """The log to go on with, and up to which entry any of them knows that it is committed."""
    # A log that has the last of these entries has everything before it, too. Of those that have it, the highest last
    # term and then index decides, as in an election (Raft paper 5.4.1).
    proof = max(logs, key=lambda log: log.journal.committed_index).journal
    committed = proof.committed_index, proof.term_at(proof.committed_index)
    able = [log for log in logs if holds_entry(log.journal, *committed)]
    return max(able, key=lambda log: (log.journal.last_term, log.journal.last_index)), committed[0]


def has_entry(survivor: Survivor, index: int, term: int) -> bool:
    """Whether its log has that entry. Raises like `survey_disks`."""
    with ExitStack() as opened:
        return holds_entry(_open_log(Path(survivor.path), opened).journal, index, term)


def _open_log(path: Path, opened: ExitStack) -> RaftLog:
    cluster_id, node = read_identity(path)
    if not opened.enter_context(lock_if_unused(path)):
        raise DataDirectoryError(f"{path} is in use. Stop {node} first: its ledger may still change")
    disk = OverlayDisk(path)
    try:
        check_not_diverged(disk)
        journal = Journal.open(disk, JournalOptions(cluster_id=cluster_id, reserve_bytes=0))
        opened.callback(journal.close)
        snapshot = align_journal(journal, SnapshotStore.open(disk, cluster_id))
        if snapshot is not None:
            journal.committed_index = max(journal.committed_index, snapshot.index)
        return RaftLog(journal, HardStateFile.open(disk, cluster_id), snapshot)
    except CorruptionError as error:
        # There may be no peers left to rebuild it from.
        found = without_advice(error)
        raise CorruptionError(f"{path}: {found}. Keep this directory as it is, and try without it") from error


def _describe(path: Path, log: RaftLog) -> Survivor:
    journal = log.journal
    return Survivor(
        path=str(path),
        node=read_identity(path)[1],
        incarnation=log.hard_state.incarnation,
        term=log.hard_state.term,
        last_index=journal.last_index,
        last_term=journal.last_term,
        committed_index=journal.committed_index,
    )


@contextmanager
def surviving_ledger(found: DiskSurvey, sizes: WindowSizes, *, to_index: int | None = None) -> Iterator[RebuiltLedger]:
    """The books of the best survivor after its last log entry, in memory. Raises CorruptionError, FormatVersionError.

    They are complete until the last transfer that is known to be committed. Later ones are in doubt.
    to_index: stop after this entry instead. Raises Rejected if the disk cannot go back to it.
    """
    options = ReplicaOptions(JournalOptions(cluster_id=found.cluster_id, reserve_bytes=0), sizes=sizes)
    best = found.best
    replica = Replica.open(OverlayDisk(Path(best.path)), options)
    try:
        start = 0 if replica.snapshots.newest is None else replica.snapshots.newest.index
        last = best.last_index if to_index is None else to_index
        if not start <= last <= best.last_index:
            raise Rejected(
                f"--to-index: found {last}, expected {start} to {best.last_index}, as {best.path} can replay"
            )
        for entry in entries_between(replica.journal, start + 1, min(last, found.committed_index)):
            apply_entry(entry, replica.machine)
        complete_until = _last_transfer_time(replica.ledger)
        # The lost majority may have committed other entries in place of the next ones, and readers have seen those.
        end = replica.ledger.changes.end or replica.ledger.changes.start
        for entry in entries_between(replica.journal, max(start, found.committed_index) + 1, last):
            apply_entry(entry, replica.machine)
        if last < best.last_index and replica.archive.segments > replica.ledger.boundaries[-1].number:
            raise Rejected(f"{best.path} has applied and sealed entries after {last}: choose a later --to-index")
        yield RebuiltLedger(
            found.cluster_id,
            found.founding_id,
            last,
            replica.journal.term_at(last),
            complete_until,
            replica,
            committed_end=end,
            is_of_majority=found.has_majority,
            unapplied=tuple(events_in(entries_between(replica.journal, last + 1, best.last_index))),
        )
    finally:
        replica.close()


def _last_transfer_time(ledger: Ledger) -> int:
    """0 without transfers. Later transfers have later times; those of imported ones may be before the ledger's."""
    newest = pages(ledger.query_transfers, TransferQuery(limit=1, newest_first=True))
    return next((records[0].timestamp for records in newest if records), 0)


def transfers_after(ledger: Ledger, time: int) -> list[TransferRecord]:
    query = TransferQuery(time_from=time + 1, limit=QUERY_LIMIT_MAX)
    return [record for records in pages(ledger.query_transfers, query) for record in records]


class BackupReach(StrEnum):
    """How far a backup reaches, compared with the disks."""

    COVERED = "covered"
    """The disks have everything that it has."""
    ABSENT = "absent"
    """The target has no backup of this cluster."""
    FURTHER = "further"
    """It has log entries that the disks lack."""
    REPLACED = "replaced"
    """It says that another cluster has taken over."""
    UNKNOWN = "unknown"
    """It could not be compared."""


class BackupCheck(Struct, frozen=True):
    """target: the URL. found: what was seen there, as a clause."""

    target: str
    reach: BackupReach
    found: str


class RecoveryPlan(Struct, frozen=True, kw_only=True):
    """found: the disks that are left. digest: of the books after the last log entry of the best one.

    complete_until: ledger time; nothing that was acknowledged up to then is missing there.
    doubtful: all later transfers in those books, which may or may not have been committed.
    backups: the targets that the disks were compared with.
    caution: why another cluster may have the live ledger, by what the disks say; "" if they had it.
    to_index: the books stop after this entry instead. unapplied: what the later entries ask for.
    """

    found: DiskSurvey
    digest: str
    complete_until: int
    doubtful: list[TransferRecord]
    backups: list[BackupCheck] = []
    caution: str = ""
    units: dict[str, int] = {}
    to_index: int | None = None
    unapplied: tuple[LoggedEvent, ...] = ()


def make_plan(paths: Sequence[Path], sizes: WindowSizes, *, to_index: int | None = None) -> RecoveryPlan:
    """Read the data directories that are left. Raises Rejected if they are enough to go on; StorageError."""
    found = survey_disks([path.resolve() for path in paths])
    if found.has_majority and (to_index is None or to_index == found.best.last_index):
        for failed in filter(None, (try_read_failure(OverlayDisk(path)) for path in paths)):
            raise Rejected(
                f"these disks are a majority, but {failed}. If no node can apply it, plan again with "
                f"--to-index {failed.index - 1}"
            )
        names = ", ".join(survivor.node for survivor in found.survivors)
        raise Rejected(
            f"these are the disks of {names}, a majority of the voters, so nothing is lost. Unless another "
            "cluster has replaced this one, start these nodes with their disks and the others with empty ones"
        )
    with surviving_ledger(found, sizes, to_index=to_index) as state:
        plan = RecoveryPlan(
            found=found,
            digest=state.replica.ledger.state_digest(),
            complete_until=state.complete_until,
            doubtful=transfers_after(state.replica.ledger, state.complete_until),
            units=units_in(state.replica.ledger.settings),
            caution=_caution(state.replica.machine.epoch),
            to_index=to_index,
            unapplied=state.unapplied,
        )
        if state.index < found.best.last_index and _applies_next(state):
            warning = (
                f"Entry {state.index + 1} can be applied here, so what is left out may have been acknowledged. "
                "Check the number, or start the nodes with this release instead."
            )
            return replace(plan, caution=f"{plan.caution} {warning}".strip())
        return plan


def _applies_next(state: RebuiltLedger) -> bool:
    """The books are of no use afterwards."""
    try:
        apply_entry(
            next(entries_between(state.replica.journal, state.index + 1, state.index + 1)), state.replica.machine
        )
    except StorageError:
        return False
    return True


def check_backup(found: DiskSurvey, target: str, identity: Path | None, *, to_index: int | None = None) -> BackupCheck:
    """Compare the disks with the backup at that URL. Only a close call needs the identity of an encrypted one."""
    try:
        backups = open_backups(target, identity)
        try:
            history = backups.history(found.cluster_id, found.founding_id, is_whole=False)
        except Rejected:
            return BackupCheck(target, BackupReach.ABSENT, "it has no backup of this cluster")
        if to_index is not None and history.end > to_index and not history.successor:
            return BackupCheck(
                target, BackupReach.FURTHER, f"it reaches log entry {history.end:,}, this plan only {to_index:,}"
            )
        return BackupCheck(target, *_reach(found, backups, history))
    except (ConfigError, StorageError, Rejected) as error:
        return BackupCheck(target, BackupReach.UNKNOWN, str(error).rstrip("."))


def obstacles(checks: Sequence[BackupCheck]) -> list[BackupCheck]:
    """The targets that may have payments which the disks lack.

    An empty one may be a volume that is not mounted. It passes for a new target only if the backup is elsewhere.
    """
    is_found = any(check.reach not in (BackupReach.ABSENT, BackupReach.UNKNOWN) for check in checks)
    harmless = (BackupReach.COVERED, BackupReach.ABSENT) if is_found else (BackupReach.COVERED,)
    return [check for check in checks if check.reach not in harmless]


def _reach(found: DiskSurvey, backups: BackupRepository, history: BackupHistory) -> tuple[BackupReach, str]:
    end, best = history.end, found.best
    if history.successor:
        return BackupReach.REPLACED, _replaced(history.successor)
    if end > best.last_index:
        return BackupReach.FURTHER, f"it reaches log entry {end:,}, the disks only {best.last_index:,}"
    if history.cut_off or history.damage:
        return BackupReach.UNKNOWN, history.cut_off or history.damage[0]
    # A deposed leader's log may be longer than the backup, and end with entries that were never committed.
    if end > found.committed_index and not has_entry(best, end, _last_term(backups, history)):
        return BackupReach.FURTHER, f"it has a committed log entry {end:,}, where the disks have one that never was"
    return BackupReach.COVERED, f"it ends with log entry {end:,}, which the disks have"


def _replaced(successor: int) -> str:
    return "another cluster has taken over" + (
        "" if successor == DAMAGED_SUCCESSOR else f" (bootstrap id {successor:x})"
    )


def _caution(epoch: Epoch) -> str:
    if epoch.is_open or epoch.is_copy:
        return ""
    found = (
        _replaced(epoch.successor)
        if epoch.successor
        else "they are a standby's, or of a restored cluster that never opened"
    )
    return (
        f"These disks do not have the live ledger: {found}. Use the live cluster, or restore its backup. Recover them "
        "only if both are gone for good, or there will be two ledgers."
    )


def _last_term(backups: BackupRepository, history: BackupHistory) -> int:
    recipe = history.recipe(history.end)
    terms = (entry.term for entry in backups.entries(recipe))
    return max(terms, default=0 if recipe.snapshot is None else recipe.snapshot.term)


def read_plan(path: Path) -> RecoveryPlan:
    """Raises ConfigError if the file is no plan, or that of another release."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=RecoveryPlan)
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(
            f"{path} is not a plan that this release can read ({error}): make one with `raftpay recover plan`"
        ) from error


def execute_plan(plan: RecoveryPlan, config: ClusterConfig, now_ns: int, *, sizes: WindowSizes) -> RestoreSummary:
    """Begin a new cluster in the empty data directories of the cluster file.

    Raises Rejected if the disks are not as the plan has seen them; otherwise like `restore_into`.
    """
    point = "" if plan.to_index is None else f"--to-index {plan.to_index}"
    return restore_into(
        plan.found.cluster_id, _planned_ledger(plan, sizes), config, now_ns, point=point, is_recovered=True
    )


@contextmanager
def _planned_ledger(plan: RecoveryPlan, sizes: WindowSizes) -> Iterator[RebuiltLedger]:
    found = survey_disks([Path(survivor.path) for survivor in plan.found.survivors])
    if found != plan.found:
        raise _changed()
    with surviving_ledger(found, sizes, to_index=plan.to_index) as state:
        if state.replica.ledger.state_digest() != plan.digest:
            raise _changed()
        yield state


def _changed() -> Rejected:
    return Rejected(
        "the disks are not as the plan has seen them, and nothing was written. Find out who uses them, and plan again"
    )
