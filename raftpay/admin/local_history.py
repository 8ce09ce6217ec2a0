"""Finds the data directories of the nodes on this machine and reads their history, even while the nodes run.

`raftpay sql` and the export read the files directly, instead of querying a node. The older history is in sealed
segments, each of which has a *manifest* that lists its files. The rest is rebuilt from the snapshot and the journal.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftpay.admin.discovery import ClusterSurvey
from raftpay.analytics.sql import DAMAGE_ADVICE
from raftpay.core.history.chain import DERIVED_FOLDER, FOLDER, Manifest, is_catalog, segments_in
from raftpay.core.history.chain_reader import ChainReader
from raftpay.core.history.columns import SegmentColumns, genesis
from raftpay.core.history.index.catalog import read_catalog
from raftpay.core.history.missing import READER_ADVICE, check_complete, is_partial
from raftpay.core.history.parquet.store import ParquetStore
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.replica.replay import last_entry, replay
from raftpay.core.storage.directory import read_identity
from raftpay.core.storage.disk import RealDisk
from raftpay.errors import ConfigError, CorruptionError, DataDirectoryError
lazy from raftpay.admin.forked_peers import forked_peers

_SIZES: Final = WindowSizes()
# A read may be inconsistent while a node is writing to the directory, so it is tried up to this many times.
_TRIES_MAX: Final = 5


@dataclass(frozen=True, slots=True)
class KnownHistory:
    """The history of transfers and accounts that was found in one data directory."""

    # The manifests of the history segments that are sealed (archived to disk).
    manifests: list[Manifest]
    # The segments that follow the sealed segments, rebuilt from the snapshot and journal.
    recent: list[SegmentColumns]
    # The ledger's time at the end of this history.
    time: int
    # The index and term of the last log entry included. Both are 0 if only archived history was read.
    last_index: int = 0
    last_term: int = 0
    # True if later entries were left out, because they may still be waiting for a synchronous backup.
    is_held_back: bool = False
    # Damage that did not stop the reading, such as an unreadable snapshot.
    problems: tuple[str, ...] = ()

    @property
    def recent_rows(self) -> int:
        return sum(len(segment.transfers) for segment in self.recent)


def data_directory(view: ClusterSurvey, in_file: Mapping[str, Path], node: str | None) -> Path:
    """Choose the local data directory to read: that of `node`, or else that of the member with the most history.

    The leader is preferred. If its directory is not on this machine, the member with the longest journal is chosen. A
    node that still fetches history comes last, and a removed one is read only if `node` names it. Raises ConfigError if
    there is no such node, or no directory on this machine.
    """
    # `in_file` has the directories that the cluster file names. A running node reports its own, which wins.
    members = view.data_directories(in_file)
    known = members if node is None else {**in_file, **members}
    if node is not None and node not in known:
        raise ConfigError(f"there is no node {node!r} in the cluster; there are {', '.join(known)}")
    wanted = known if node is None else {node: known[node]}
    # Check each directory's identity file, because a node on another machine may use the same path.
    here = {name: path for name, path in wanted.items() if is_directory_of(path, name)}
    if not here:
        raise ConfigError(
            f"no member's data directory is on this machine: {', '.join(map(str, wanted.values()))}. "
            "Run this where a node runs, or pass a copy of its directory with --data"
        )
    complete = {name: path for name, path in here.items() if not is_partial(RealDisk(path))}
    here = complete or here
    if view.leader is not None and view.leader.name in here:
        return here[view.leader.name]
    return max(here.values(), key=lambda path: last_entry(path, read_identity(path)[0]))


def is_directory_of(path: Path, name: str) -> bool:
    """Return whether `path` is the data directory of the node `name`, according to its identity file."""
    try:
        return read_identity(path)[1] == name
    except DataDirectoryError:
        return False


def sealed_manifests(path: Path) -> list[Manifest]:
    """Return the manifests of the sealed segments in a data directory.

    Raises StorageError, and CorruptionError if a segment is incomplete although a later segment exists.
    """
    cluster_id, _ = read_identity(path)
    disk = RealDisk(path)
    check_complete(disk, path, READER_ADVICE)
    # Find the newest segment on disk before reading the manifests. In the other order, a segment that a running node
    # seals in between would look like a gap.
    names = [f"{FOLDER}/{name}" for name in disk.list(FOLDER)]
    # The names are sorted, and `segments_in` gives no number for a file that belongs to no segment.
    numbers_newest_first = (number for name in reversed(names) for number in segments_in([name]))
    newest = next(numbers_newest_first, 0)
    # `genesis` is the digest with which the chain of manifests begins.
    manifests = list(_manifests_from_catalogs(disk, genesis(cluster_id), set(names)))
    previous = manifests[-1].digest if manifests else genesis(cluster_id)
    manifests += ChainReader(disk, ParquetStore()).manifests_after(len(manifests), previous)
    if newest > len(manifests):
        raise CorruptionError(
            f"{path / FOLDER}: segment {len(manifests)} is incomplete, or not the one that the next segment continues, "
            f"although segment {newest} exists. {DAMAGE_ADVICE}"
        )
    return manifests


def _manifests_from_catalogs(disk: RealDisk, previous: bytes, present: set[str]) -> Iterator[Manifest]:
    """Yield the manifests of the oldest segments from the catalogs, which saves opening a file for each segment.

    A catalog is one file with the manifests of many segments. Each manifest names the digest of the one before it, and
    the first must name `previous`. The manifests end before the first segment with a file that is not in `present`.
    """
    for name in filter(is_catalog, disk.list(DERIVED_FOLDER)):
        catalog = read_catalog(disk, f"{DERIVED_FOLDER}/{name}")
        if catalog is not None and catalog.manifest(0).previous == previous:
            for manifest in map(catalog.manifest, range(len(catalog.entries))):
                if not present.issuperset(manifest.file_names):
                    return
                yield manifest
                previous = manifest.digest


def sealed_history(path: Path) -> KnownHistory:
    """Return only the sealed history in a data directory. Raises the same errors as `sealed_manifests`."""
    manifests = sealed_manifests(path)
    return KnownHistory(manifests, [], manifests[-1].time if manifests else 0)


def known_history(
    path: Path, committed_index: int | None, sizes: WindowSizes = _SIZES, *, released_index: int = 0
) -> KnownHistory:
    """Return the sealed history in a data directory, plus the later rows in its snapshot and journal.

    Log entries after `committed_index` are left out. Pass None to include all entries when no node can say what is
    committed. With a synchronous backup, entries after `released_index`, the last that the leader has applied, are left
    out too, because they may still be lost. Raises the same errors as `sealed_manifests`, and CorruptionError if the
    snapshot or journal cannot be read.
    """
    cluster_id, _ = read_identity(path)
    check_complete(RealDisk(path), path, READER_ADVICE)
    # The log has *forked* if this node and a peer have committed different entries at one index. The operator then
    # queries both sides, and may drop a side that has no real payments of its own (docs/runbook.md). So the whole log
    # is read, even entries that may still wait for the backup. Without them, a side with real payments could seem
    # safe to drop.
    reads_all = committed_index is None and bool(forked_peers(path, cluster_id))
    # A running node may change its files during a replay, so a replay that reports problems is tried again.
    for _ in range(_TRIES_MAX):
        # `is_thorough=False` skips opening and comparing the files of old segments.
        replayed = replay(
            path,
            cluster_id,
            ParquetStore(),
            sizes,
            last_index=committed_index,
            released_index=None if reads_all else released_index,
            is_thorough=False,
        )
        if not replayed.problems:
            break
    if replayed.ledger is None:
        raise CorruptionError(f"{path}: {replayed.problems[-1]}. {DAMAGE_ADVICE}")
    if not replayed.is_balanced:
        raise CorruptionError(
            f"{path}: {'; '.join(replayed.problems)}. `raftpay check --deep` shows whether the other nodes have the "
            "same fault. With --sealed, you can still query the sealed history"
        )
    # The sealed history is read after the replay, so that segments sealed in the meantime are not counted twice.
    sealed = sealed_history(path)
    recent = list(replayed.unsealed(len(sealed.manifests)))
    time = max(sealed.time, replayed.ledger.time)
    return KnownHistory(
        sealed.manifests,
        recent,
        time,
        last_index=replayed.last_index,
        last_term=replayed.last_term,
        is_held_back=replayed.is_held_back,
        problems=tuple(replayed.problems),
    )
