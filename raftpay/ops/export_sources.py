"""What `raftpay export` reads: the committed history in a node's data directory, or in a backup."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

from raftpay.archive.columns import SegmentColumns, segment_of
from raftpay.archive.shelf import ChainReader
from raftpay.archive.sql.sql import DAMAGE_ADVICE
from raftpay.client.live import not_live_warning, staleness_warning
from raftpay.errors import CorruptionError, StorageError
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.operations import NodeStatus
from raftpay.raft.members import bootstrap_id
from raftpay.recovery.backups import BackupHistory, BackupRepository
from raftpay.recovery.rebuilding import rebuild_ledger
from raftpay.replica.replay import apply_entry, entries_between
from raftpay.replica.replica import Replica, ReplicaOptions
from raftpay.storage.directory import read_identity
from raftpay.storage.journal import JournalOptions
from raftpay.storage.overlay import OverlayDisk

_SIZES: Final = WindowSizes()
# If a node is writing to the directory, a read may be inconsistent; then it is repeated.
_TRIES_MAX: Final = 5


class ExportSource:
    """A ledger that has only committed entries, segment by segment.

    first_bootstrap_id: the bootstrap id of the cluster with which the ledger began; recoveries keep it. 0: unknown.
    lineage: see `Epoch`. until: every row entered before this time is here; 0 for an empty ledger.
    lineages: those whose export it may continue. is_copy: it is a test copy.
    last_segment: the number of the one that is still open. account_ids, currencies: of all accounts, by number.
    doubt: why acknowledged transfers may be missing; "" if nothing says so.
    """

    def __init__(self, replica: Replica, cluster_id: str, bootstrap_config: int, doubt: str) -> None:
        self.cluster_id, self.doubt, self._archive = cluster_id, doubt, replica.archive
        ledger, epoch = replica.ledger, replica.machine.epoch
        self.lineage, self.first_bootstrap_id = epoch.lineage, bootstrap_config
        self.is_copy = epoch.is_copy
        # A restore that is not open yet may still be given up.
        is_successor = not epoch.is_copy and (
            epoch.is_open or epoch.successor != 0 or epoch.lineage != bootstrap_config
        )
        self.lineages = [one.lineage for one in epoch.line] if is_successor else [epoch.lineage]
        while epoch.origin is not None:
            self.first_bootstrap_id, epoch = epoch.origin_id, epoch.origin
        self.until = ledger.time + 1 if ledger.time else 0
        self._recent = {segment.number: segment for segment in (*ledger.segments(), ledger.open_segment())}
        self.last_segment = max(self._recent)
        rows = self._recent[self.last_segment].rows()
        self.account_ids, self.currencies = rows.account_ids, rows.account_currencies

    def segment(self, number: int) -> SegmentColumns:
        """Raises CorruptionError if a sealed one differs from its digest."""
        if number in self._recent:
            return segment_of(self._recent[number].rows())
        archive = self._archive
        try:
            return ChainReader(archive.disk, archive.store).segment(archive.sealed.headers[number].manifest)
        except StorageError as error:
            raise CorruptionError(f"{error}. {DAMAGE_ADVICE}") from error


@contextmanager
def node_source(path: Path, leader: NodeStatus | None, sizes: WindowSizes = _SIZES) -> Iterator[ExportSource]:
    """A data directory, whose node may be running. Nothing in it is changed. Raises StorageError.

    leader: says what is committed; without one, only the directory's own record counts.
    """
    cluster_id, _ = read_identity(path)
    options = ReplicaOptions(JournalOptions(cluster_id=cluster_id, reserve_bytes=0), sizes=sizes)
    for tries_left in reversed(range(_TRIES_MAX)):
        with ExitStack() as opened:
            try:
                replica = opened.enter_context(closing(Replica.open(OverlayDisk(path), options)))
                index = _apply_committed(replica, leader)
            except StorageError:
                if tries_left:
                    continue
                raise
            yield ExportSource(replica, cluster_id, _bootstrap_id_of(replica), _doubt(replica, leader, index))
            return


def _bootstrap_id_of(replica: Replica) -> int:
    """A directory of an earlier release has at most the configuration that the cluster was founded with."""
    stored = replica.hard_state
    return stored.bootstrap_id or (bootstrap_id(stored.bootstrap_config) if stored.bootstrap_config else 0)


def _apply_committed(replica: Replica, leader: NodeStatus | None) -> int:
    """Returns the index of the last entry that is known to be committed."""
    journal, snapshot = replica.journal, replica.snapshots.newest
    start = 0 if snapshot is None else snapshot.index
    index = max(start, journal.committed_index)
    if leader is not None and leader.founding_id == _bootstrap_id_of(replica):
        shared = min(leader.commit_index, journal.last_index)
        # Two logs that agree in the term of an entry agree up to there (Raft paper 5.3).
        if shared > index and journal.term_at(shared) == leader.term:
            index = shared
    for entry in entries_between(journal, start + 1, index):
        apply_entry(entry, replica.machine)
        for segment in replica.ledger.segments():
            if segment.number < replica.archive.segments:
                replica.ledger.drop_before(segment.number + 1)
    return index


def _doubt(replica: Replica, leader: NodeStatus | None, index: int) -> str:
    epoch = replica.machine.epoch
    # A closed ledger that has no lineage of its own follows another.
    if epoch.successor or not (epoch.is_open or epoch.lineage == _bootstrap_id_of(replica)):
        return not_live_warning("closed" if epoch.successor else "standby")
    if leader is not None and (why := staleness_warning(leader)):
        return why
    if leader is not None and leader.founding_id != _bootstrap_id_of(replica):
        return "This directory has another bootstrap id than the running cluster: recent transfers may be missing."
    if leader is not None and index < leader.commit_index:
        return f"The committed log here ends at entry {index:,}, the cluster's at {leader.commit_index:,}."
    if leader is None and index < replica.journal.last_index:
        return f"No leader confirmed that the log entries after {index:,} are committed, so they were left out."
    return ""


@contextmanager
def backup_source(
    backups: BackupRepository, history: BackupHistory, on_damage: Callable[[str], None], sizes: WindowSizes = _SIZES
) -> Iterator[ExportSource]:
    """The newest ledger of a backup, rebuilt in the temporary folder. on_damage, raises: see `rebuild_ledger`."""
    with rebuild_ledger(backups, history.recipe(history.end), None, sizes, on_damage=on_damage) as state:
        doubt = ""
        if history.cut_off:
            doubt = f"{history.cut_off.capitalize()}."
        elif history.successor:
            doubt = "Another cluster has taken over this ledger: the later transfers are in its backup."
        yield ExportSource(state.replica, state.cluster_id, state.bootstrap_id, doubt)
