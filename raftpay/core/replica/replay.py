"""Rebuilds a node's ledger in memory from its snapshot and journal, so that `raftpay check --deep` can verify it.

Nothing on disk is changed. If the node is running, the replay sees what is on disk at that moment.

The check compares the replayed ledger with the sealed history, and with the other nodes. Backups, recovery and exports
use the helpers `entries_between` and `apply_entry` too.

The disk does not show which of the journal's last entries are committed, so by default all of them are replayed. That
normally does not disturb the comparison with sealed history, whose rows come from earlier entries. The one exception is
a node that was stopped while it fetched sealed history from a peer, and whose own uncommitted entries complete a
segment. That segment can differ from the fetched one.
"""

from array import array
from collections.abc import Container, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import Final

from raftpay.core.history.archive import Archive
from raftpay.core.history.chain import Manifest, segments_in
from raftpay.core.history.columns import Ints, SegmentColumns, segment_of
from raftpay.core.history.parquet.store import TableStore
from raftpay.core.history.verification import balance_differences
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.sealed_history import BalanceColumns
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.raft.log import MEMBERS, NO_OP, REGULAR
from raftpay.core.replica.state_machine import LedgerStateMachine
from raftpay.core.replica.stored import ReplicaOptions, StoredParts, StoredReplica
from raftpay.core.storage.atomic_files import run_steps
from raftpay.core.storage.journal import Entry, Journal, JournalOptions
from raftpay.core.storage.overlay import OverlayDisk
from raftpay.core.storage.snapshots import SnapshotStore, expand_file_lists, is_segment_file
from raftpay.core.storage.table_files import check_table
from raftpay.errors import CorruptionError, EntryFailedError, RaftpayError, StorageError

_READ_BYTES: Final = 4 << 20


@dataclass(slots=True)
class ReplayResult:
    """Holds the ledger that a replay rebuilt, facts about the journal, and the problems that were found."""

    problems: list[str] = field(default_factory=list)
    # False if the debits and credits of a currency differ, which `problems` then describes.
    is_balanced: bool = True
    # The ledger after the last entry, or None if it could not be rebuilt.
    ledger: Ledger | None = None
    # The index of the snapshot from which the replay began, or 0 for the start of the log.
    snapshot_index: int = 0
    first_index: int = 1  # The journal's first entry.
    # The term and the payload hash of each journal entry, from `first_index` on. Only a thorough replay hashes.
    terms: array[int] = field(default_factory=lambda: array("Q"))
    payload_hashes: array[int] = field(default_factory=lambda: array("Q"))
    # The last entry that is known to be committed.
    committed_index: int = 0
    last_term: int = 0  # The term of the last entry that the replay reached.
    # True if the replay stopped at an entry that may still be waiting for a synchronous backup.
    is_held_back: bool = False
    # For each history segment that the replay completed, the index of the entry that completed it.
    made_at: dict[int, int] = field(default_factory=dict)
    # The number of sealed segments whose closing balances were compared with the replayed ledger.
    compared: int = 0
    # For each entry that was chosen for comparing nodes and could be reached: its term, and the digest after it.
    digests: dict[int, tuple[int, str]] = field(default_factory=dict)

    @property
    def last_index(self) -> int:
        return max(self.snapshot_index, self.first_index + len(self.terms) - 1)

    def unsealed(self, sealed: int) -> Iterator[SegmentColumns]:
        """Yield the history segments not yet on disk, even the incomplete one. `sealed` counts those on disk."""
        if self.ledger is not None:
            for segment in (*self.ledger.segments(), self.ledger.open_segment()):
                if segment.number >= sealed:
                    yield segment_of(segment.rows())

    def differences_from(self, manifest: Manifest, closing: Sequence[Ints]) -> Iterator[str]:
        """Yield a sentence for each difference between a sealed segment and the replayed ledger.

        `manifest` has the sealed segment's number and digest. `closing` has the account balances at the end of the
        segment, as computed from the sealed rows: a column for each kind of balance, with a value for each account.
        """
        if self.ledger is None:
            return
        for segment in self.ledger.segments():
            if segment.number != manifest.number:
                continue
            digest = segment_of(segment.rows()).digest(manifest.previous)
            if digest != manifest.digest:
                yield f"its rows differ from those in {self._source_of(manifest.number)}"
        # A boundary has the balances at the start of a segment, so this segment ends at the next one's boundary.
        for boundary in self.ledger.boundaries:
            if boundary.number == manifest.number + 1:
                self.compared += 1
                replayed = boundary.balances.balances(range(boundary.accounts))
                yield from self._balance_differences(manifest, replayed, closing)

    def _balance_differences(
        self, manifest: Manifest, replayed: BalanceColumns, closing: Sequence[Ints]
    ) -> Iterator[str]:
        assert self.ledger is not None
        sealed_count = len(closing[0])
        replayed_count = len(replayed[0])
        if replayed_count != sealed_count:
            yield f"{sealed_count} accounts are open at its end, {replayed_count} in {self._source_of(manifest.number)}"
            return
        for wrong in balance_differences(replayed, closing):
            yield (
                f"the {wrong.kind} of {wrong.count} accounts at its end do not match its rows, first "
                f"{self.ledger.account_ids[wrong.account]!r}: {wrong.found} in {self._source_of(manifest.number)}, "
                f"{wrong.expected} by the rows"
            )

    def _source_of(self, number: int) -> str:
        """Name the source of the replayed segment `number`, the journal or the snapshot, for use in a message."""
        if number in self.made_at:
            return f"the journal up to entry {self.made_at[number]}"
        return f"the snapshot of entry {self.snapshot_index}"


def replay(
    path: Path,
    cluster_id: str,
    store: TableStore,
    sizes: WindowSizes,
    *,
    digest_indexes: Container[int] = (),
    last_index: int | None = None,
    released_index: int | None = None,
    is_thorough: bool = True,
) -> ReplayResult:
    """Open a data directory in memory as a starting node would, and apply its journal up to `last_index`.

    A `last_index` of None means the whole journal. With a synchronous backup, a node applies an entry only once it is
    in the backup target. If `released_index` is given, it is the last entry known to be there, and later entries are
    applied only while the backup is not synchronous.

    Without `is_thorough`, the files of old segments are neither opened nor compared with those that the snapshots list,
    and the entries are not hashed.

    The state digest is taken after each entry in `digest_indexes`. Problems are listed in the result, not raised. If a
    node is writing to the directory, the replay may see an inconsistent state and should be repeated.
    """
    result = ReplayResult()
    # The OverlayDisk below keeps all writes away from the real disk, so the journal needs no reserve of disk space.
    options = ReplicaOptions(JournalOptions(cluster_id=cluster_id, reserve_bytes=0), sizes=sizes)
    with ExitStack() as opened:
        try:
            parts = StoredParts(archive=partial(Archive.open, store=store, is_thorough=is_thorough))
            replica = StoredReplica.open(OverlayDisk(path), options, parts)
            opened.callback(replica.close)
            if is_thorough:
                result.problems += _different_files(replica.archive, replica.snapshots)
                result.problems += _damaged_tables(replica.snapshots)
            _apply_all(replica, result, last_index, digest_indexes, released_index, hashes=is_thorough)
            result.ledger = replica.ledger
        except RaftpayError as error:
            result.problems.append(f"snapshot and journal cannot be replayed: {error}")
    return result


def _apply_all(
    replica: StoredReplica,
    result: ReplayResult,
    last_index: int | None,
    digest_indexes: Container[int],
    released_index: int | None,
    *,
    hashes: bool,
) -> None:
    """Apply the journal's entries as `replay` describes, fill in `result`, and check that debits equal credits."""
    journal = replica.journal
    snapshots = replica.snapshots
    result.problems += [reason for _, reason in snapshots.damaged]
    result.first_index = journal.first_index
    result.snapshot_index = 0 if snapshots.newest is None else snapshots.newest.index
    result.committed_index = max(result.snapshot_index, journal.committed_index)
    if snapshots.newest is not None and result.snapshot_index in digest_indexes:
        result.digests[result.snapshot_index] = snapshots.newest.term, replica.ledger.state_digest()
    last_index = journal.last_index if last_index is None else min(last_index, journal.last_index)
    # If the journal was compacted past `last_index`, use the term of the last entry that was compacted away.
    result.last_term = journal.term_at(max(last_index, journal.first_index - 1))
    # A snapshot contains only entries that were applied, so those were released too.
    last_released_index = last_index if released_index is None else max(released_index, result.snapshot_index)
    for entry in entries_between(journal, journal.first_index, last_index):
        if entry.index > last_released_index and replica.machine.synchronous_term:
            result.last_term = journal.term_at(entry.index - 1)
            result.is_held_back = True
            break
        if hashes:
            result.payload_hashes.append(int.from_bytes(blake2b(entry.payload, digest_size=8).digest()))
        _replay_entry(entry, replica, result)
        if entry.index > result.snapshot_index and entry.index in digest_indexes:
            result.digests[entry.index] = entry.term, replica.ledger.state_digest()
    unbalanced = [line for line in replica.ledger.recount() if not line.is_balanced]
    result.is_balanced = not unbalanced
    result.problems += [
        f"debits and credits of {line.currency} differ after entry {result.last_index}: {line.debits_posted} and "
        f"{line.credits_posted} posted, {line.debits_pending} and {line.credits_pending} pending"
        for line in unbalanced
    ]


def last_entry(path: Path, cluster_id: str) -> tuple[int, int]:
    """Return the term and index of the journal's last entry, or zeros if the journal cannot be read.

    Of two journals, the one with the greater pair has all committed entries of the other (Raft paper 5.4.1).
    """
    try:
        journal = Journal.open(OverlayDisk(path), JournalOptions(cluster_id=cluster_id, reserve_bytes=0))
    except RaftpayError:
        return 0, 0
    journal.close()
    return journal.last_term, journal.last_index


def _different_files(archive: Archive, snapshots: SnapshotStore) -> Iterator[str]:
    """Yield a sentence for each history file that a snapshot lists but that is not sealed here, or the reverse."""
    for info in (snapshots.newest, snapshots.previous):
        if info is None:
            continue
        listed = {file.name for file, _ in expand_file_lists(archive.disk, info.header.files)}
        listed = {name for name in listed if is_segment_file(name)}
        count = len(segments_in(listed))
        sealed = {file.name for header in archive.sealed.headers[:count] for file in header.files}
        yield from (f"{info.name} lists {name}, which is not sealed here" for name in sorted(listed - sealed))
        yield from (f"{info.name} does not list {name}" for name in sorted(sealed - listed))


def _damaged_tables(snapshots: SnapshotStore) -> Iterator[str]:
    """Yield a sentence for each table file of a snapshot that is damaged or missing."""
    kept = (info for info in (snapshots.newest, snapshots.previous) if info is not None)
    for file in dict.fromkeys(file for info in kept for file in info.header.table_files):
        try:
            run_steps(check_table(file.name, file.size_bytes, snapshots.disk.open))
        except StorageError as error:
            yield str(error)


def entries_between(journal: Journal, first: int, last: int) -> Iterator[Entry]:
    """Yield the entries from `first` to `last` inclusive, reading only a few into memory at a time."""
    while first <= last:
        for entry in journal.entries(first, last, bytes_max=_READ_BYTES):
            yield entry
            first = entry.index + 1


def _replay_entry(entry: Entry, replica: StoredReplica, result: ReplayResult) -> None:
    """Record an entry's term in `result`, and apply the entry unless the snapshot already includes it."""
    result.terms.append(entry.term)
    if entry.index <= result.snapshot_index:
        return
    ledger = replica.ledger
    open_segment = replica.ledger.boundaries[-1].number
    apply_entry(entry, replica.machine)
    if ledger.boundaries[-1].number > open_segment:
        result.made_at[open_segment] = entry.index


def apply_entry(entry: Entry, machine: LedgerStateMachine) -> None:
    """Apply a committed entry as a node does. Raises CorruptionError or FormatVersionError if that fails."""
    kind = entry.payload[:1]
    if kind == REGULAR:
        try:
            machine.apply(entry.index, entry.payload[1:])
        except RaftpayError:
            raise
        except Exception as error:  # Any other exception is a bug, which would stop a node too.
            failed = EntryFailedError(entry.index, entry.payload, error)
            raise CorruptionError(f"log {failed}") from error
    elif kind not in (NO_OP, MEMBERS):
        raise CorruptionError(f"log entry {entry.index} is of the unknown type {kind!r}")
