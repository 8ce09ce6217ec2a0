"""What the data directories that are left of a cluster prove, and the books in the best of them.

Nothing on disk is changed. No disk says for sure which of its last log entries are committed: a node learns that from
its leader. But snapshots have committed entries only, and each node notes how far it knew the log to be committed
(`Journal.committed_index`). Later entries may or may not have been acknowledged.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from msgspec import Struct

from raftpay.errors import CorruptionError, DataDirectoryError, Rejected
from raftpay.ledger import QUERY_LIMIT_MAX, Ledger, TransferQuery, TransferRecord
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.raft.catch_up import align_journal, holds_entry
from raftpay.raft.log import RaftLog
from raftpay.raft.members import Member, voters
from raftpay.recovery.rebuilding import RebuiltLedger
from raftpay.recovery.reconcile.comparing import pages
from raftpay.replica.failed_entries import events_in
from raftpay.replica.replay import apply_entry, entries_between
from raftpay.replica.replica import Replica, ReplicaOptions
from raftpay.storage.directory import lock_if_unused, read_identity
from raftpay.storage.distrust import check_not_diverged
from raftpay.storage.hard_state import HardStateFile
from raftpay.storage.journal import Journal, JournalOptions
from raftpay.storage.overlay import OverlayDisk
from raftpay.storage.records import without_advice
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
