"""Rebuilds books from backups, in a folder of their own. Used to verify a backup and to restore one."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from raftpay.backup.repository import BackupHistory, BackupRepository, RestoreRecipe, SnapshotObject
from raftpay.backup.stores.threads import parallel_map
from raftpay.errors import CorruptionError, Rejected
from raftpay.history.archive import derive_all
from raftpay.history.chain import DERIVED_FOLDER
from raftpay.ledger import Ledger
from raftpay.ledger.change_feed import LedgerPosition
from raftpay.ledger.snapshot.window import WindowSizes
from raftpay.raft.log import MEMBERS
from raftpay.replica.failed_entries import LoggedEvent
from raftpay.replica.replay import apply_entry
from raftpay.replica.replica import Replica, ReplicaOptions, ReplicaParts
from raftpay.storage.atomic_files import read_parts, run_steps, write_file
from raftpay.storage.disk import Disk, RealDisk
from raftpay.storage.journal import Entry, JournalOptions
from raftpay.storage.snapshots import SnapshotResult, SnapshotStore, StateFile, part_name, snapshot_name

_READ_AT_ONCE: Final = 8

# Reads a file of a state by its name in the data directory and its digest.
ReadFile = Callable[[str, str], Iterator[bytes]]


@dataclass(frozen=True, slots=True)
class RebuiltLedger:
    """The books of one founding of a cluster after the log entry `index`, which is of that term.

    complete_until: ledger time; nothing that was acknowledged up to then is missing.
    members: the last configuration in the backup, encoded; b"" if unknown.
    committed_end: after the last event that is known to be committed, if there may be others.
    is_of_majority: its log is the best of a majority, so nobody can have been told that an entry in it failed.
    unapplied: what the log has after `index`, if the books were to stop there.
    """

    cluster_id: str
    bootstrap_id: int
    index: int
    term: int
    complete_until: int
    replica: Replica
    members: bytes = b""
    committed_end: LedgerPosition | None = None
    is_of_majority: bool = False
    unapplied: tuple[LoggedEvent, ...] = ()


@contextmanager
def rebuild_ledger(
    backups: BackupRepository,
    recipe: RestoreRecipe,
    scratch: Path | None,
    sizes: WindowSizes,
    parts: ReplicaParts | None = None,
    *,
    on_damage: Callable[[str], None] | None = None,
) -> Iterator[RebuiltLedger]:
    """The books after the recipe's last entry, in a temporary folder that is removed afterwards.

    scratch: where to create that folder; None for the system's temporary folder. sizes: those of the cluster.
    on_damage: told of a damaged snapshot, in whose place an older one is used, with more of the log. None: an error.
    Raises CorruptionError if anything in the backups is damaged, or the books differ from those that running nodes had.
    """
    differences: dict[str, CorruptionError] = {}
    with ExitStack() as opened:
        while True:
            try:
                replica = opened.enter_context(_begun(backups, recipe, scratch, sizes, parts))
                break
            except CorruptionError as error:
                if on_damage is None or recipe.older is None:
                    raise
                try:
                    recipe = recipe.older()
                except Rejected:
                    raise error from None
                on_damage(f"{error}. Rebuilding the same ledger from an older snapshot, with more of the log")
        term, index = (0, 0) if recipe.snapshot is None else (recipe.snapshot.term, recipe.snapshot.index)
        _compare(replica, recipe, index, differences)
        members = b"" if replica.snapshots.newest is None else replica.snapshots.newest.header.members
        for entry in backups.entries(recipe):
            members = entry.payload[1:] if entry.payload[:1] == MEMBERS else members
            _take(entry, replica)
            _compare(replica, recipe, entry.index, differences)
            term = entry.term
        for difference in differences.values():
            raise difference
        yield RebuiltLedger(
            recipe.cluster_id, recipe.bootstrap_id, recipe.index, term, replica.ledger.time, replica, members
        )


def index_before(
    backups: BackupRepository,
    history: BackupHistory,
    is_after: Callable[[Ledger], bool],
    scratch: Path | None,
    sizes: WindowSizes,
) -> int:
    """The last entry after which `is_after` is still false. Once true, it must remain so.

    Raises Rejected if there is no such entry in the backups, CorruptionError if they are damaged.
    """
    damage: CorruptionError | None = None
    history = history if history.whole is None else history.whole()
    for snapshot in (*history.snapshots, None):
        found = history.reach(snapshot)
        with ExitStack() as opened:
            try:
                replica = opened.enter_context(_begun(backups, found, scratch, sizes))
            except CorruptionError as error:
                damage = damage or error
                continue
            if is_after(replica.ledger):
                continue
            for entry in backups.entries(found):
                _take(entry, replica)
                if is_after(replica.ledger):
                    return entry.index - 1
        if found.index:
            rest = history.cut_off.capitalize() or "Restore without a point in time to have all that was backed up"
            raise damage or Rejected(
                f"there is no such point in the backups: from entry {found.first:,} on they reach to {found.index:,}, "
                f"which is before it. {rest}"
            )
    raise damage or Rejected("that was before the first backup, whose log does not reach back so far")


def fetch_state(disk: Disk, cluster_id: str, snapshot: SnapshotObject, read: ReadFile) -> None:
    """Bring a snapshot and the sealed files that belong to it into a data directory. Raises CorruptionError."""
    snapshots = SnapshotStore.open(disk, cluster_id)
    part = part_name(bytes.fromhex(snapshot.digest))
    run_steps(write_file(disk, part, read(snapshot_name(snapshot.index, snapshot.term), snapshot.digest)))
    lacking: list[StateFile] = []
    run_steps(snapshots.lacking(part, lacking))
    while lacking:
        for first in range(0, len(lacking), _READ_AT_ONCE):
            # A long history has thousands, each small enough for memory, and a store far away is slow to answer.
            some = lacking[first : first + _READ_AT_ONCE]
            contents = parallel_map(lambda file: [*read(file.name, file.digest.hex())], some)
            for file, parts in zip(some, contents, strict=True):
                fetched = part_name(file.digest)
                run_steps(write_file(disk, fetched, parts))
                run_steps(snapshots.receive_file(fetched, file))
        # The files in a list are known once the list is here.
        lacking = []
        run_steps(snapshots.lacking(part, lacking))
    run_steps(snapshots.receive(part, snapshot.index, snapshot.term, SnapshotResult()))


def copy_state(source: Disk, disk: Disk, cluster_id: str, snapshot: SnapshotObject) -> None:
    """Bring a state from one data directory into another, with what was derived from its sealed files: to derive it
    again takes longer than all the rest.
    """
    fetch_state(disk, cluster_id, snapshot, lambda name, _digest: read_parts(source, name))
    disk.make_folder(DERIVED_FOLDER)
    for name in source.list(DERIVED_FOLDER):
        _copy(source, disk, f"{DERIVED_FOLDER}/{name}")
    disk.fsync_folder(DERIVED_FOLDER)


def _copy(source: Disk, disk: Disk, name: str) -> None:
    """Several nodes on one disk share a derived file: it is large, never changes in place, and each node can make it
    again of its own sealed files.
    """
    if isinstance(source, RealDisk) and isinstance(disk, RealDisk):
        with suppress(OSError):
            os.link(source.root / name, disk.root / name)
            return
    run_steps(write_file(disk, name, read_parts(source, name)))


@contextmanager
def _begun(
    backups: BackupRepository,
    recipe: RestoreRecipe,
    scratch: Path | None,
    sizes: WindowSizes,
    parts: ReplicaParts | None = None,
) -> Iterator[Replica]:
    """The books with which the recipe begins."""
    with TemporaryDirectory(prefix="raftpay-restore-", dir=scratch) as folder:
        disk = RealDisk(Path(folder))
        if recipe.snapshot is not None:
            fetch_state(disk, recipe.cluster_id, recipe.snapshot, partial(backups.file, recipe))
            if parts is None:  # Other parts may have sealed files of another kind.
                derive_all(disk.root, recipe.cluster_id)
        journal = JournalOptions(cluster_id=recipe.cluster_id, reserve_bytes=0)
        replica = Replica.open(disk, ReplicaOptions(journal, sizes=sizes), parts)
        try:
            yield replica
        finally:
            replica.close()


def _take(entry: Entry, replica: Replica) -> None:
    """Apply an entry, and let what is complete leave memory."""
    apply_entry(entry, replica.machine)
    for segment in replica.ledger.segments():
        run_steps(replica.archive.seal(segment.rows()))
        replica.ledger.drop_before(segment.number + 1)


def _compare(replica: Replica, recipe: RestoreRecipe, index: int, differences: dict[str, CorruptionError]) -> None:
    """Compare the books with those of the running node, if a state was saved after this entry.

    differences: the first one by node. If the books later agree with those of another node, they were right all the
        time, and the first node's memory was wrong: nothing in the log mends wrong books.
    """
    saved = recipe.states.get(index)
    if saved is None:
        return
    if (found := replica.ledger.state_digest()) == saved.digest:
        for node in differences.keys() - {saved.node}:
            del differences[node]
        return
    error = CorruptionError(
        f"the ledger rebuilt up to entry {index} has the digest {found}, but the one in the memory of {saved.node} "
        f"had {saved.digest}, and no other node agreed with it later. Restore to an earlier entry with "
        f"--to-index. If you know that this memory was wrong, remove {saved.name} from the backup instead"
    )
    differences.setdefault(saved.node, error)
