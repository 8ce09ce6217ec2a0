"""Implements `raftpay export`, which writes the committed history to a folder or a bucket as Parquet tables.

The source is a node's data directory or a backup. The command may be repeated, killed or run twice at once. It needs no
lock and replaces no file, because of these rules:

1. An export is a sequence of *steps*. Each step covers the next rows and accounts of one segment.
2. A step is recorded in `_steps/` before its first file is written. The record can be created only once, so if two
   commands race, one decides what the step contains and the other follows that record.
3. The record determines the names and rows of the step's files, and a file appears whole or not at all. So any command
   can finish any step, and no row is ever in two files.
4. A finished step is recorded in `_done/`. Only then may the next step begin. The record counts the files of all steps
   so far, so that one listing shows whether any is gone.
5. A command continues an export only if its source has the same rows as the last step. So an export can continue after
   a restore, unless it contains rows that the restore lost.
6. An export keeps the format options of its first step, so that each table has one schema.

`node_source` or `backup_source` opens the ledger, and `export` runs the steps. A step writes one file for each table
and day, such as `transfers/day=2026-03-01/000000000007.parquet`, whose content export_tables.py produces.
"""

import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec
from msgspec import UNSET, Struct, UnsetType, structs

from raftpay.analytics.export_tables import (
    EXPORTED_TABLES,
    ExportLayout,
    day_files,
    day_of,
    empty_files,
    ends_before,
    fingerprint,
    time_after_accounts,
)
from raftpay.analytics.sql import DAMAGE_ADVICE
from raftpay.client.connections.live_ledger import not_live_warning, staleness_warning
from raftpay.core.history.chain_reader import ChainReader
from raftpay.core.history.columns import ACCOUNTS, SegmentColumns, segment_of
from raftpay.core.history.missing import READER_ADVICE, check_complete
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.raft.configurations import founding_id
from raftpay.core.replica.replay import apply_entry, entries_between
from raftpay.core.replica.stored import ReplicaOptions, StoredReplica
from raftpay.core.storage.directory import read_identity
from raftpay.core.storage.journal import JournalOptions
from raftpay.core.storage.overlay import OverlayDisk
from raftpay.errors import ConfigError, CorruptionError, FormatVersionError, Rejected, StorageError
from raftpay.model.protocol import NodeStatus
from raftpay.model.protocol.ledger_state import LedgerState
from raftpay.model.types import TIME_MAX
from raftpay.recovery.backup.catalog import list_paged
from raftpay.recovery.backup.stores.store import FolderStore, ObjectStore, abandoned_parts, check_put_new, open_store
from raftpay.support.times import utc_text
lazy from raftpay.recovery.backup.rebuild import rebuild_ledger
lazy from raftpay.recovery.backup.repository import BackupHistory, BackupRepository

_DEFAULT_SIZES: Final = WindowSizes()
# Opening a data directory can fail if its node writes to it at that moment, so it is tried up to this many times.
_TRIES_MAX: Final = 5


class ExportSource:
    """Gives an export the committed history of a ledger, one segment at a time."""

    def __init__(self, replica: StoredReplica, cluster_id: str, own_id: int, doubt: str) -> None:
        # `own_id` is the founding id of the source's cluster. `doubt` is a warning for the user if recent transfers
        # may be missing from this source, and otherwise "".
        self.cluster_id = cluster_id
        self.doubt = doubt
        self._archive = replica.archive
        ledger = replica.ledger
        epoch = replica.machine.epoch
        # `lineage` identifies this ledger's branch of the history, and changes with a restore. `first_founding_id`
        # identifies the cluster on which the ledger originally began, or is 0 if that is unknown.
        self.lineage = epoch.lineage
        self.first_founding_id = own_id
        self.is_copy = epoch.is_copy
        # A ledger may continue its ancestors' exports if it takes payments, or did until a successor closed it. So may
        # a standby, which has its primary's history. A test copy may not, nor may a restored ledger that was never
        # opened, since it may still be abandoned. The lineage tells a standby from such a restore: a restore makes the
        # new cluster's founding id its lineage, whereas a standby keeps its primary's.
        has_taken_over = epoch.is_open or epoch.successor != 0 or epoch.lineage != own_id
        is_successor = has_taken_over and not epoch.is_copy
        # The branches of the history whose exports this source may continue: its own, and any it took over from.
        self.lineages = [branch.lineage for branch in epoch.line] if is_successor else [epoch.lineage]
        # Follow the restores back to the ledger's first cluster.
        while epoch.origin is not None:
            self.first_founding_id = epoch.origin_id
            epoch = epoch.origin
        # Every row with a timestamp below this is in the source. It is 0 for an empty ledger.
        self.until = ledger.time + 1 if ledger.time else 0
        # The segments that the ledger has in memory, by number.
        self._recent = {segment.number: segment for segment in (*ledger.segments(), ledger.open_segment())}
        # The number of the newest segment, which is still being filled.
        self.last_segment = max(self._recent)
        rows = self._recent[self.last_segment].rows()
        # The id and the currency of every account, indexed by account number.
        self.account_ids = rows.account_ids
        self.currencies = rows.account_currencies

    def segment(self, number: int) -> SegmentColumns:
        """Return the columns of one segment. Raises CorruptionError if a sealed segment does not match its digest."""
        if number in self._recent:
            return segment_of(self._recent[number].rows())
        archive = self._archive
        try:
            return ChainReader(archive.disk, archive.store).segment(archive.sealed.headers[number].manifest)
        except StorageError as error:
            raise CorruptionError(f"{error}. {DAMAGE_ADVICE}") from error


@contextmanager
def node_source(path: Path, leader: NodeStatus | None, sizes: WindowSizes = _DEFAULT_SIZES) -> Iterator[ExportSource]:
    """Open a node's data directory as an export source, read-only, even while the node runs. Raises StorageError.

    `leader` is the leader's status, which tells how much of the log is committed. If it is None, only the commit index
    stored in the directory is used.
    """
    cluster_id, _ = read_identity(path)
    options = ReplicaOptions(JournalOptions(cluster_id=cluster_id, reserve_bytes=0), sizes=sizes)
    for tries_left in reversed(range(_TRIES_MAX)):
        check_complete(OverlayDisk(path), path, READER_ADVICE)
        with ExitStack() as opened:
            try:
                replica = opened.enter_context(closing(StoredReplica.open(OverlayDisk(path), options)))
                index = _apply_committed(replica, leader)
            except StorageError:
                if tries_left:
                    continue
                raise
            yield ExportSource(replica, cluster_id, _founding_id_of(replica), _warning_for(replica, leader, index))
            return


def _founding_id_of(replica: StoredReplica) -> int:
    """Return the id of the replica's cluster. If none is stored, derive it from the initial members, or return 0."""
    stored = replica.hard_state
    return stored.founding_id or (founding_id(stored.bootstrap_config) if stored.bootstrap_config else 0)


def _apply_committed(replica: StoredReplica, leader: NodeStatus | None) -> int:
    """Apply the log entries that are known to be committed, and return the index of the last one."""
    journal = replica.journal
    snapshot = replica.snapshots.newest
    start = 0 if snapshot is None else snapshot.index
    index = max(start, journal.committed_index)
    # The last entry that the leader is known to have applied, or 0.
    leader_applied_index = 0
    if leader is not None and leader.founding_id == _founding_id_of(replica):
        leader_applied_index = leader.applied_index
        common_index = min(leader.commit_index, journal.last_index)
        # Trust the leader's commit index if our entry has its term: both logs are then equal up to there (Raft 5.3).
        if common_index > index and journal.term_at(common_index) == leader.term:
            index = common_index
    for entry in entries_between(journal, start + 1, index):
        # With a synchronous backup, stop at entries that no node is known to have applied: they may still be lost.
        if entry.index > leader_applied_index and replica.machine.synchronous_term:
            return entry.index - 1
        apply_entry(entry, replica.machine)
        # Free the memory of replayed segments that are already on disk.
        for segment in replica.ledger.segments():
            if segment.number < replica.archive.segments:
                replica.ledger.drop_before(segment.number + 1)
    return index


def _warning_for(replica: StoredReplica, leader: NodeStatus | None, index: int) -> str:
    """Return a warning if the source, applied up to entry `index`, may lack recent transfers, or else ""."""
    epoch = replica.machine.epoch
    # Warn if this ledger gets no new payments: another cluster has taken over from it, or it is a standby. A standby
    # is not open and has its primary's lineage. A restore that is not open yet has its own founding id as its lineage.
    if epoch.successor or not (epoch.is_open or epoch.lineage == _founding_id_of(replica)):
        return not_live_warning(LedgerState.CLOSED if epoch.successor else LedgerState.STANDBY)
    if leader is not None and (warning := staleness_warning(leader)):
        return warning
    if leader is not None and leader.founding_id != _founding_id_of(replica):
        return "This directory has another founding id than the running cluster: recent transfers may be missing."
    if leader is not None and index < leader.commit_index:
        return f"The committed log here ends at entry {index:,}, the cluster's at {leader.commit_index:,}."
    if leader is None and index < replica.journal.last_index:
        return f"No leader confirmed that the log entries after {index:,} are committed, so they were left out."
    return ""


@contextmanager
def backup_source(
    backups: BackupRepository,
    history: BackupHistory,
    on_damage: Callable[[str], None],
    sizes: WindowSizes = _DEFAULT_SIZES,
) -> Iterator[ExportSource]:
    """Rebuild the newest ledger of a backup in a temporary folder, and yield it as an export source.

    `on_damage` is passed to `rebuild_ledger`, whose errors are raised.
    """
    with rebuild_ledger(backups, history.recipe(history.end), None, sizes, on_damage=on_damage) as state:
        doubt = ""
        if history.cut_off:
            doubt = f"{history.cut_off.capitalize()}."
        elif history.successor:
            doubt = "Another cluster has taken over this ledger: the later transfers are in its backup."
        yield ExportSource(state.replica, state.cluster_id, state.founding_id, doubt)


FORMAT_VERSION: Final = 3
# These folder names begin with an underscore, because query engines skip such folders.
_STEPS: Final = "_steps"
_DONE: Final = "_done"
# The progress files are named by this number minus their sequence number, so a sorted listing starts with the newest.
_NUMBER_MAX: Final = 10**12 - 1
_RECORD: Final = re.compile(r"[0-9]{12}\.json")
# The path of a step's file in its table. The group is the step's number.
_STEP_FILE: Final = re.compile(r"day=[^/]+/([0-9]{12})\.parquet")
# The name of a file without rows, which tells query engines the columns of a table that is still empty.
_EMPTY: Final = "000000000000-empty.parquet"
# One segment can open millions of accounts. A step ends after about this many, which bounds the export's memory.
STEP_ACCOUNTS_MAX: Final = 131_072
_ELSEWHERE: Final = "Export to a new folder or prefix"


class ExportStep(Struct, frozen=True, kw_only=True):
    """Describes one step of an export: a range of rows and accounts from one segment, whose files are written together.

    It is stored as JSON in `_steps/` before those files are written, and in `_done/` afterwards.
    """

    # The format version of the exported tables, which is the same throughout one export.
    version: int = FORMAT_VERSION
    number: int
    # These three fields identify the source ledger. `first_founding` is the id of the cluster on which it began.
    cluster_id: str
    first_founding: int
    lineage: int
    segment: int
    # `rows` and `accounts` are half-open ranges of row numbers and account numbers.
    rows: tuple[int, int]
    accounts: tuple[int, int]
    # A hash of the segment's rows and accounts up to the ends of these ranges, to detect a diverged source.
    fingerprint: str
    # Once these rows are written, the export has every row with a timestamp below this.
    until_ns: int
    # `until_ns` as readable text, rounded down to microseconds.
    until: str
    # The ledger time that the source had reached when these rows were exported.
    source_ns: int
    # Whether the export includes raftpay's own bookkeeping rows.
    internal: bool = True
    # The number of files that this step and all earlier ones have written, by table. Only a record in `_done/` has it,
    # and an old export's records lack it.
    file_counts: dict[str, int] | UnsetType = UNSET


@dataclass(slots=True)
class ExportResult:
    """The outcome of one `export` call: the time up to which the export is complete, and what the call added."""

    # The export has every row with a timestamp below this. It is 0 if nothing is exported.
    until_ns: int = 0
    files: int = 0
    # The number of rows that this run has added to each table.
    rows: dict[str, int] = field(default_factory=lambda: dict.fromkeys(EXPORTED_TABLES, 0))


def open_target(target: str) -> ObjectStore:
    """Open the export's target, which is a URL or a folder. Raises ConfigError.

    A missing folder is created if its parent exists.
    """
    if re.match("s3://[^/]|file:///", target):
        return open_store(target)
    if not target or re.match("[A-Za-z][A-Za-z0-9]*:/", target):
        raise ConfigError(f"found {target!r} as the export's target, expected a folder or s3://BUCKET/PREFIX")
    folder = Path(target)
    try:
        folder.mkdir(exist_ok=True)
    except OSError as error:
        raise ConfigError(
            f"the folder {folder} cannot be created: {error.strerror}. Check the path, and that its volume is mounted"
        ) from error
    return FolderStore(folder)


def export(
    source: ExportSource,
    store: ObjectStore,
    until_ns: int = TIME_MAX + 1,
    on_step: Callable[[ExportResult], None] = lambda _: None,
    *,
    internal: bool = True,
    step_accounts_max: int = STEP_ACCOUNTS_MAX,
) -> ExportResult:
    """Export the rows with timestamps below `until_ns` that are not yet in `store`.

    `on_step` is called with the result so far, about once per segment. `internal=False` leaves out raftpay's own
    bookkeeping rows. Later calls for the same store keep the first call's choice.

    Raises Rejected if the store contains anything but this ledger's export, or has lost files. May also raise
    ConfigError or StorageError.
    """
    run = _Run(source, store, ExportLayout(FORMAT_VERSION, internal), step_accounts_max)
    step = _newest_step(store)
    if step is not None and (done := _newest(store, _DONE)) is not None:
        _check_files(store, done)
    # A source that lags behind the export adds nothing.
    if step is None or run.try_continue_from(step):
        # Rules 2 and 3 need a store in which only one writer can create an object. Raises ConfigError otherwise.
        check_put_new(store)
        for name in abandoned_parts(store, time.time_ns()):
            store.remove(name)
        # The newest step may belong to a command that was killed or is still running.
        if step is not None:
            run.finish(step)
        while (step := run.try_begin(step, until_ns)) is not None:
            run.finish(step)
            on_step(run.exported)
        run.add_empty_tables()
    done = _newest(store, _DONE)
    run.exported.until_ns = 0 if done is None else done.until_ns
    return run.exported


class _Run:
    """Does the work of one `export` call, with only one segment in memory at a time."""

    def __init__(self, source: ExportSource, store: ObjectStore, layout: ExportLayout, accounts_max: int) -> None:
        self._layout = layout
        self._accounts_max = accounts_max
        self._source = source
        self._store = store
        self.exported = ExportResult()
        self._cached_segment: SegmentColumns | None = None

    def _segment(self, number: int) -> SegmentColumns:
        if self._cached_segment is None or self._cached_segment.number != number:
            # Free the old segment before the next one is read.
            self._cached_segment = None
            self._cached_segment = self._source.segment(number)
        return self._cached_segment

    def try_continue_from(self, step: ExportStep) -> bool:
        """Adopt the layout of `step`, and return whether the source has its rows. False means that it lags behind.

        Raises Rejected if those rows came from another ledger, or from a history that has diverged from the source's.
        """
        source = self._source
        # The two founding ids must be equal, unless one is 0, which means unknown.
        if step.cluster_id != source.cluster_id or len({step.first_founding, source.first_founding_id} - {0}) > 1:
            raise Rejected(
                f"the target has the export of another ledger: {step.cluster_id} with the founding id "
                f"{step.first_founding:x}, not {source.cluster_id} with {source.first_founding_id:x}. {_ELSEWHERE}"
            )
        if step.lineage not in source.lineages:
            raise _restore_error()
        if step.internal and not self._layout.internal:
            raise Rejected(f"the export in the target has raftpay's own rows, and none is ever removed. {_ELSEWHERE}")
        self._layout = ExportLayout(step.version, step.internal)
        if step.segment <= source.last_segment:
            segment = self._segment(step.segment)
            rows_end, accounts_end = _ends(segment)
            if step.rows[1] <= rows_end and step.accounts[1] <= accounts_end:
                if step.fingerprint == fingerprint(segment, rows_end=step.rows[1], accounts_end=step.accounts[1]):
                    return True
                raise _divergence_error(step) if step.lineage == source.lineage else _restore_error()
        # The source lacks some of the step's rows. That is mere lag only if it is on the same branch of the history,
        # and has not yet reached the time that the step's source had reached.
        if step.lineage != source.lineage:
            raise _restore_error()
        if source.until >= step.source_ns:
            raise _divergence_error(step)
        return False

    def try_begin(self, last: ExportStep | None, until_ns: int) -> ExportStep | None:
        """Choose the rows to export after `last`, and record that choice in the store. Return None if none are left.

        If a concurrent export has recorded its choice first, that one is returned instead.
        """
        step = self._next(last, until_ns)
        if step is None or self._store.put_new(_name(_STEPS, step.number), msgspec.json.encode(step)):
            return step
        step = _read(self._store, _name(_STEPS, step.number))
        return step if self.try_continue_from(step) else None

    def _next(self, last: ExportStep | None, until_ns: int) -> ExportStep | None:
        """Plan the step after `last`, or the first step if that is None. Return None if there is nothing to add.

        A step may have no rows, and only advance the time up to which the export is complete.
        """
        source = self._source
        reached_ns = 0 if last is None else last.until_ns
        segment = self._segment(0 if last is None else last.segment)
        row, account = _firsts(segment) if last is None else (last.rows[1], last.accounts[1])
        # Skip the segments that have no rows or accounts left to export, such as one with only refused transfers.
        while (row, account) == _ends(segment) and segment.number < source.last_segment:
            segment = self._segment(segment.number + 1)
        # If too many accounts are left in the segment, end the step at an earlier time.
        if account + self._accounts_max < _ends(segment)[1]:
            until_ns = min(until_ns, time_after_accounts(segment, account + self._accounts_max))
        # The step ends at `until_ns`, but never before its own start.
        rows_end, accounts_end = map(max, ends_before(segment, until_ns), (row, account), strict=True)
        until_ns = max(reached_ns, min(until_ns, segment.time + 1, source.until))
        if (rows_end, accounts_end, until_ns) == (row, account, reached_ns):
            return None
        return ExportStep(
            version=self._layout.version,
            internal=self._layout.internal,
            number=0 if last is None else last.number + 1,
            cluster_id=source.cluster_id,
            first_founding=source.first_founding_id,
            lineage=source.lineage,
            segment=segment.number,
            rows=(row, rows_end),
            accounts=(account, accounts_end),
            fingerprint=fingerprint(segment, rows_end=rows_end, accounts_end=accounts_end),
            until_ns=until_ns,
            until=utc_text(until_ns, "T", 6) + "Z",
            source_ns=source.until,
        )

    def finish(self, step: ExportStep) -> None:
        """Write the missing Parquet files for the rows in `step`, and then record the step as finished in `_done/`."""
        source = self._source
        store = self._store
        exported = self.exported
        if not store.has(_name(_DONE, step.number)):
            segment = self._segment(step.segment)
            rows = range(*step.rows)
            accounts = range(*step.accounts)
            names = source.account_ids, source.currencies
            file_counts = _files_written_before(store, step)
            for file in day_files(segment, *names, rows=rows, accounts=accounts, layout=self._layout):
                file_counts[file.table] += 1
                # After a repeated request, the store cannot tell who created the file. `if_unsure` counts it as ours.
                if store.put_new(f"{file.table}/day={file.day}/{step.number:012d}.parquet", file.data, if_unsure=True):
                    exported.files += 1
                    exported.rows[file.table] += file.rows
            record = structs.replace(step, file_counts=file_counts)
            store.put_new(_name(_DONE, step.number), msgspec.json.encode(record))
        exported.until_ns = step.until_ns

    def add_empty_tables(self) -> None:
        """Write an empty file into each table that has none, because query engines reject a table without files."""
        if tables := _tables_without_files(self._store):
            day = day_of((self.exported.until_ns or time.time_ns()) - 1)
            for table, data in zip(tables, empty_files(tables, self._layout), strict=True):
                self.exported.files += self._store.put_new(f"{table}/day={day}/{_EMPTY}", data, if_unsure=True)


def _check_files(store: ObjectStore, done: ExportStep) -> None:
    """Raise Rejected if the store lacks files that were written up to this finished step."""
    if done.file_counts is UNSET:
        gaps = [f"{table} has no file" for table in _tables_without_files(store)]
    else:
        listed = _list_file_counts(store, last_step=done.number)
        gaps = [
            f"{table} has {listed[table]:,} of its {count:,} files"
            for table, count in done.file_counts.items()
            if listed[table] < count
        ]
    if gaps:
        raise Rejected(
            f"the export in the target has lost rows, so nothing was added: {', '.join(gaps)}. {_ELSEWHERE}, or put "
            "the files back. Merge or delete files only in a copy of the export"
        )


def _files_written_before(store: ObjectStore, step: ExportStep) -> dict[str, int]:
    """Return the number of files that the earlier steps have written, by table."""
    previous = _name(_DONE, step.number - 1)
    if step.number and store.has(previous) and (counts := _read(store, previous).file_counts) is not UNSET:
        return counts
    return _list_file_counts(store, last_step=step.number - 1)


def _list_file_counts(store: ObjectStore, *, last_step: int) -> dict[str, int]:
    """Count the files in each table that are from the steps up to `last_step`. A concurrent run may add later ones."""
    counts = {}
    for table in EXPORTED_TABLES:
        files = (_STEP_FILE.fullmatch(name) for name, _ in store.scan(table))
        counts[table] = sum(file is not None and int(file[1]) <= last_step for file in files)
    return counts


def _tables_without_files(store: ObjectStore) -> list[str]:
    return [table for table in EXPORTED_TABLES if not store.list(table, limit=1)]


def _firsts(segment: SegmentColumns) -> tuple[int, int]:
    """Return the numbers of the segment's first row and first account."""
    return segment.transfers.first, segment.tables[ACCOUNTS.name].first


def _ends(segment: SegmentColumns) -> tuple[int, int]:
    """Return the numbers that follow the segment's last row and last account."""
    return segment.transfers.last, segment.tables[ACCOUNTS.name].last


def _restore_error() -> Rejected:
    return Rejected(
        "a restore or a recovery lies between the export in the target and this ledger, so one may have payments that "
        f"the other has lost. {_ELSEWHERE}, and keep the old export for comparison"
    )


def _divergence_error(step: ExportStep) -> Rejected:
    return Rejected(
        f"the export in the target has other rows up to {step.until} than this ledger: one of them comes from older "
        f"copies or clones of the disks. Find out which has the real payments. {_ELSEWHERE}"
    )


def _name(folder: str, number: int) -> str:
    return f"{folder}/{_NUMBER_MAX - number:012d}.json"


def _newest_step(store: ObjectStore) -> ExportStep | None:
    """Return the newest record in `_steps/`, or None. Raises Rejected if the store has tables but no such record."""
    # List the tables first. A concurrent export writes its record before its files, so each file seen has a record.
    files = [f"{table}/{name}" for table in EXPORTED_TABLES for name in store.list(table, limit=4)]
    files = [name for name in files if not name.endswith(_EMPTY)]
    step = _newest(store, _STEPS)
    if step is None and files:
        raise Rejected(
            f"the target has {files[0]}, but no {_STEPS}/ that says which rows are exported. {_ELSEWHERE}, or put "
            f"{_STEPS}/ back"
        )
    return step


def _newest(store: ObjectStore, folder: str) -> ExportStep | None:
    """Return the newest record in `folder`, which is `_steps` or `_done`, or None if it has none."""
    name = next((name for name, _ in list_paged(store, folder, page=8) if _RECORD.fullmatch(name)), None)
    return None if name is None else _read(store, f"{folder}/{name}")


def _read(store: ObjectStore, name: str) -> ExportStep:
    """Read the record of a step. Raises FormatVersionError, or CorruptionError if it is missing or damaged."""
    try:
        record = msgspec.json.decode(store.get(name) or b"", type=dict[str, object])
        if (version := record.get("version")) not in range(1, FORMAT_VERSION + 1):
            raise FormatVersionError(
                f"{name} in the target: format version {version} found, {FORMAT_VERSION} expected. Use the release "
                "that wrote it, or a newer one"
            )
        return msgspec.convert(record, ExportStep)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CorruptionError(f"{name} in the target is damaged: {error}. {_ELSEWHERE}") from error
