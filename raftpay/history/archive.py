"""Manages the segments in one data directory: writes new ones, loads existing ones, and adds those from a peer.

A segment belongs to the archive only if its files are complete and it continues the hash chain without a gap. Other
files are ignored. *Derived* files (lookup files, catalogs and indexes) only speed up reads, and are rebuilt from the
segments if they are missing or corrupt.

One thread writes (*seals*) segments. Other threads may read meanwhile, and see only the segments that are fully
written.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, Self

from raftpay import native
from raftpay.errors import CorruptionError, DiskFullError, StorageError
from raftpay.history import chain
from raftpay.history.chain import DERIVED_FOLDER, Manifest, catalog_name, file_name, lookup_name, manifest_of
from raftpay.history.chain_reader import ChainReader
from raftpay.history.columns import TABLES, Numbers, SegmentColumns, TableSchema, genesis, segment_of
from raftpay.history.derivation import BackgroundDeriver
from raftpay.history.files import parts_of, publish, sha256, state_file
from raftpay.history.index.account_index import AccountSegmentIndex
from raftpay.history.index.catalog import Catalog, SealedSegments, SegmentSummary, read_catalog
from raftpay.history.index.key_index import KeyIndex
from raftpay.history.index.keys import KeyHasher
from raftpay.history.index.lookup_format import LookupHeader, encode_lookup, read_header, without_notes
from raftpay.history.index.lookup_reader import LookupFile
from raftpay.history.index.pages import PageDamagedError
from raftpay.history.index.read_cache import CACHE_BYTES, ReadCache
from raftpay.history.index.run_set import RunSet
from raftpay.history.index.runs import segments_of
from raftpay.history.parquet.store import ParquetStore, TableStore
from raftpay.ledger.sealed_history import SegmentRows
from raftpay.storage.atomic_files import put_in_place, run_steps, temporary_name
from raftpay.storage.background import Steps
from raftpay.storage.disk import Disk, RealDisk
from raftpay.storage.journal_format import REBUILD_ADVICE
from raftpay.storage.overlay import file_in_memory
from raftpay.storage.snapshots import StateFile, encode_list


class Archive:
    """The sealed segments in one data directory, together with their lookup files and indexes."""

    # The number of segments in a group. Each full group gets a file list, so that snapshots need not name every file,
    # and a catalog, so that startup need not read every segment.
    list_segments = 256
    index_type = KeyIndex
    by_account_type = AccountSegmentIndex
    # At most this many lookup files stay open. Others are opened when they are needed, off the event loop.
    open_max = 64
    # Whether the rows of an account are read by compiled code instead of Python (account_history.py).
    is_compiled = native.IS_COMPILED

    def __init__(self, disk: Disk, cluster_id: str, store: TableStore | None, cache_bytes: int) -> None:
        """Create an empty archive object. Use `Archive.open`, which also loads the segments."""
        self.disk = disk
        self.store: TableStore = store or ParquetStore()
        self.sealed = SealedSegments()
        # All reads of lookup files and indexes go through this cache.
        self.read_cache = ReadCache(cache_bytes)
        self.index = self.index_type(disk, self.read_cache, self._segment)
        self.by_account = self.by_account_type(disk, self.read_cache, self.sealed, self._moved)
        self.indexes = self.index, self.by_account
        self._lists: tuple[StateFile, ...] = ()
        self._chain_reader = ChainReader(disk, self.store)
        self._deriver = BackgroundDeriver(disk, self._chain_reader)
        self._genesis = genesis(cluster_id)
        self._opened: OrderedDict[int, LookupFile] = OrderedDict()
        # Each of these is called, from any thread, once a derived file that a read found corrupt has been rebuilt.
        self.on_repaired: list[Callable[[str], None]] = []
        for index in self.indexes:
            index.on_repaired.append(self._report_repaired)

    def _report_repaired(self, name: str) -> None:
        for listener in self.on_repaired:
            listener(name)

    @classmethod
    def open(
        cls,
        disk: Disk,
        cluster_id: str,
        store: TableStore | None = None,
        *,
        cache_bytes: int = CACHE_BYTES,
        is_thorough: bool = False,
    ) -> Self:
        """Open the archive on this disk. `store` encodes and decodes its files, and defaults to a new ParquetStore.

        With `is_thorough`, it checks that the files of every segment exist. Otherwise it trusts the catalogs, which
        summarise older segments, so a missing old file is noticed only later.

        Raises FormatVersionError, and CorruptionError for a segment that differs from what was sealed.
        """
        archive = cls(disk, cluster_id, store, cache_bytes)
        for folder in (chain.FOLDER, chain.DERIVED_FOLDER):
            disk.make_folder(folder)
            for name in disk.list(folder):
                if name.endswith(".tmp"):
                    disk.remove(f"{folder}/{name}")
            # A killed process may have renamed files without syncing the folder. Sync it before relying on them.
            disk.fsync_folder(folder)
        run_steps(archive._start(is_thorough=is_thorough))
        archive.store.rest()
        return archive

    @property
    def segments(self) -> int:
        """The number of sealed segments. Segments are numbered from 0."""
        return len(self.sealed)

    @property
    def files(self) -> list[StateFile]:
        """The Parquet files of all sealed segments."""
        return [file for header in self.sealed.headers for file in header.files]

    def has(self, file: StateFile) -> bool:
        """Return whether `file`, with this size and digest, belongs to a sealed segment."""
        return (header := self._header_of(file.name)) is not None and file in header.files

    @property
    def state_files(self) -> list[StateFile]:
        """The files that a snapshot depends on: each full group's file list, and the files of the newer segments."""
        lists = self._lists  # Read the lists before the segments, because another thread may be adding to both.
        rest = self.sealed.headers[len(lists) * self.list_segments :]
        return [*lists, *(file for header in rest for file in header.files)]

    def close(self) -> None:
        self._deriver.stop()
        self.index.close()
        self.by_account.close()
        while self._opened:
            self._opened.popitem()[1].close()

    # ---- Sealing new segments

    def seal(self, rows: SegmentRows) -> Steps:
        """Write a complete segment of the ledger to disk. Readers see it once the returned generator has finished.

        If the segment is already on disk, the two are only compared. A difference raises CorruptionError, and the node
        must then stop. After DiskFullError nothing has changed, and the call can be repeated.
        """
        # Stop the background threads that index fetched segments, since they may be writing the same files.
        self._deriver.stop()
        segment = segment_of(rows)
        yield
        if segment.number < self.segments:
            self._check_same(segment)
            return
        assert segment.number == self.segments, f"segment {segment.number} comes after {self.segments}"
        manifest = manifest_of(segment, self._previous(segment.number))
        yield
        files = []
        for table in TABLES:
            if len(segment.tables[table.name]):
                sealed: list[StateFile] = []
                yield from self._seal_table(segment, manifest, table, sealed)
                files += sealed
        yield from self._derive(segment, manifest, files)
        self.by_account.retry_deferred()
        yield from self._write_lists()

    def _seal_table(
        self, segment: SegmentColumns, manifest: Manifest, table: TableSchema, sealed: list[StateFile]
    ) -> Steps:
        """Write the Parquet file of one table, and append the file's description to `sealed`."""
        name = file_name(manifest, table.name)
        data = self.store.encode(segment.tables[table.name], chain.file_metadata(manifest))
        yield
        yield from publish(self.disk, name, parts_of(data))
        sealed.append(StateFile(name, len(data), sha256(data)))
        yield

    def _check_same(self, segment: SegmentColumns) -> None:
        found = self.sealed.headers[segment.number].manifest
        if segment.digest(found.previous) != found.digest:
            raise CorruptionError(
                f"segment {segment.number} on this disk differs from what the log gives: one of the two was altered. "
                f"{REBUILD_ADVICE}"
            )

    def _previous(self, number: int) -> bytes:
        return self.sealed.headers[number - 1].manifest.digest if number else self._genesis

    def _derive(self, segment: SegmentColumns, manifest: Manifest, files: list[StateFile]) -> Steps:
        """Write the segment's lookup file, add it to the key index, and then make it visible to readers."""
        yield from publish(self.disk, lookup_name(manifest), encode_lookup(segment, manifest, files))
        header = self._read_header(lookup_name(manifest))
        if self.index.segments == manifest.number:
            yield from self.index.add(segment, manifest)
        self.sealed.append(header)

    def _read_header(self, name: str) -> LookupHeader:
        file = self.disk.open(name)
        try:
            return read_header(file)[0]
        finally:
            file.close()

    def _write_lists(self) -> Steps:
        """Write the file list and the catalog for each full group of `list_segments` segments, unless they exist."""
        while (end := (len(self._lists) + 1) * self.list_segments) <= self.segments:
            part = slice(end - self.list_segments, end)
            group = self.sealed.headers[part]
            data, last = encode_list([file for header in group for file in header.files]), group[-1].manifest
            file = StateFile(chain.list_name(last), len(data), sha256(data))
            if not self._is_here(file):
                yield from publish(self.disk, file.name, [data])
            if read_catalog(self.disk, catalog_name(last)) != (catalog := self.sealed.catalog(part, file)):
                yield from publish(self.disk, catalog_name(last), catalog.encode())
            self._lists = (*self._lists, file)
            yield

    def _is_here(self, file: StateFile) -> bool:
        try:
            return self.disk.exists(file.name) and state_file(self.disk, file.name) == file
        except CorruptionError:
            return False

    # ---- Loading segments that are already on disk

    def _start(self, *, is_thorough: bool) -> Steps:
        names = [name for name in self._names(chain.DERIVED_FOLDER) if not name.endswith(chain.LOOKUP_SUFFIX)]
        for name in () if is_thorough else sorted(filter(chain.is_catalog, names), key=chain.number_in):
            catalog = read_catalog(self.disk, name)
            if catalog is not None and self._continues(catalog):
                self.sealed.extend(catalog)
                self._lists = (*self._lists, catalog.listed)
        known = self.segments
        waiting = list(self._chain_reader.manifests_after(known, self._previous(known)))

        def digest_of(number: int) -> bytes:
            return self._previous(number + 1) if number < known else waiting[number - known].digest

        self.index.load(names, known + len(waiting), digest_of)
        while self.index.segments < known:
            yield from self.index.add(*self._segment(self.index.segments))
        yield from self._take_all(waiting)
        self.by_account.load(names, self.segments, digest_of)

    def _continues(self, catalog: Catalog) -> bool:
        """Return whether the catalog describes the next segments of the hash chain, and the files on this disk.

        An intact copy of the catalog's file list shows that this node wrote those very files.
        """
        is_next = catalog.manifest(0).previous == self._previous(self.segments)
        return is_next and len(catalog.summaries) == self.list_segments and self._is_here(catalog.listed)

    def take_in(self, *, waits: bool = True) -> Steps:
        """Add the segments that have been fetched from a peer and continue the chain. Other files are ignored.

        Their lookup and index files are built on background threads. If `waits` is false, segments that are not ready
        yet are left for a later call. Raises CorruptionError for a segment that differs from what was sealed.
        """
        last = self._deriver.last
        end = (self.segments, self._previous(self.segments)) if last is None else (last.number + 1, last.digest)
        try:
            manifests = list(self._chain_reader.manifests_after(*end))
            yield from self._take_all(self._deriver.ready(manifests, self.index.hasher, waits=waits))
        except StorageError:
            self._deriver.stop()
            raise

    def _take_all(self, manifests: Iterable[Manifest]) -> Steps:
        for manifest in manifests:
            yield
            yield from self._take(manifest)
        yield from self._write_lists()

    def take_in_fetched(self, *, waits: bool = True) -> Steps:
        """Like `take_in`, but on a CorruptionError also delete the files of all segments that are not added yet.

        The node then fetches them again. Deleting is safe because nothing depends on them yet, and necessary because
        the background repair covers only added segments.
        """
        try:
            yield from self.take_in(waits=waits)
        except CorruptionError:
            for name in self._names(chain.FOLDER):
                if any(number >= self.segments for number in chain.segments_in([name])):
                    self.disk.remove(name)
            raise

    def _take(self, manifest: Manifest) -> Steps:
        """Add a segment whose Parquet files are on disk, building its lookup and index files unless they exist."""
        header = self._chain_reader.header(lookup_name(manifest))
        if header is not None and header.manifest == manifest and self._has_sizes(header.files):
            if manifest.number == self.index.segments and not (yield from self.index.take(manifest)):
                yield from self.index.add(self._chain_reader.segment(manifest), manifest)
            self.sealed.append(header)
            return
        files = [state_file(self.disk, file_name(manifest, table)) for table in manifest.tables]
        yield
        segment = self._chain_reader.segment(manifest)
        yield
        yield from self._derive(segment, manifest, files)

    def _has_sizes(self, files: Iterable[StateFile]) -> bool:
        for known in files:
            file = self.disk.open(known.name)
            try:
                if file.size() != known.size_bytes:
                    return False
            finally:
                file.close()
        return True

    def _names(self, folder: str) -> list[str]:
        return [f"{folder}/{name}" for name in self.disk.list(folder)]

    # ---- Reading from lookup files

    def lookup(self, number: int) -> LookupFile:
        """Return a segment's open lookup file, for use within one `ReadCache.do` only. Raises CorruptionError."""
        known = self._opened.get(number)
        if known is None:
            known = self._opened[number] = self._open(self.sealed.headers[number].manifest, self.read_cache)
            if len(self._opened) > self.open_max:
                self._opened.popitem(last=False)[1].close()
        self._opened.move_to_end(number)
        return known

    def _open(self, manifest: Manifest, read_cache: ReadCache) -> LookupFile:
        """Open the segment's lookup file. Raises PageDamagedError if it is corrupt, missing or for another segment."""
        name = lookup_name(manifest)
        if (file := read_cache.open(self.disk, name)) is not None:
            try:
                found = LookupFile(file, read_cache)
            except CorruptionError as error:
                file.close()
                raise PageDamagedError(name, 0) from error
            if found.header.manifest == manifest:
                return found
            found.close()
        raise PageDamagedError(name, 0)

    def _moved(self, number: int) -> Numbers:
        """Return the accounts that have rows in a segment.

        This runs off the event loop, and bypasses the shared read cache so that it does not block queries.
        """
        try:
            with closing(self._open(self.sealed.headers[number].manifest, ReadCache(0))) as lookup:
                return lookup.moved()
        except PageDamagedError:
            segment, _ = self._segment(number)
            moves = without_notes(segment.moves, segment.transfers.numbers["flags"])
            return moves.accounts.compress(moves.starts[:-1] < moves.starts[1:])

    def repair(self, damaged: PageDamagedError) -> None:
        """Rebuild the lookup file that a read found damaged. Call this within `ReadCache.do`.

        Raises CorruptionError if the segment from which it is built is corrupt too.
        """
        self.read_cache.before_waiting()
        name, header = damaged.name, self._header_of(damaged.name)
        if header is None:
            raise damaged
        parts = encode_lookup(*self._segment(header.manifest.number), header.files)
        self._forget(header.manifest.number)
        # The scrubber may be rebuilding the same file in another thread, so this write needs its own temporary name.
        temporary = temporary_name(f"{name}.read")
        try:
            run_steps(publish(self.disk, temporary, parts))
            put_in_place(self.disk, temporary, name)
        except DiskFullError:
            # The read must not fail, because applying a committed log entry may depend on it. So keep the rebuilt file
            # in memory. The scrubber writes it to disk once there is space.
            self._opened[header.manifest.number] = LookupFile(file_in_memory(name, parts), self.read_cache)
        else:
            self._report_repaired(name)

    def _forget(self, number: int) -> None:
        """Close the segment's lookup file, so that the next read opens it again."""
        if (known := self._opened.pop(number, None)) is not None:
            known.close()

    def _header_of(self, name: str) -> SegmentSummary | None:
        """Return the summary of the segment whose number is in this file name, or None if there is no such segment."""
        number = chain.number_in(name)
        return self.sealed.headers[number] if 0 <= number < self.segments else None

    def _segment(self, number: int) -> tuple[SegmentColumns, Manifest]:
        """Read a sealed segment. Raises CorruptionError if one of its files is corrupt or missing."""
        if number >= self.segments:  # During startup, the index may cover segments that are not loaded yet.
            raise CorruptionError(f"segment {number} is needed to rebuild the index, and has not been opened yet")
        manifest = self.sealed.headers[number].manifest
        for name in manifest.file_names:
            if not self.disk.exists(name):
                raise CorruptionError(f"{name} is missing. {REBUILD_ADVICE}")
        return self._chain_reader.segment(manifest), manifest

    # ---- Repairing damaged files

    def derived_of(self, number: int) -> Iterator[str]:
        """Yield the name of the segment's lookup file and, if it ends a group, of the group's file list and catalog."""
        manifest = self.sealed.headers[number].manifest
        yield lookup_name(manifest)
        if (number + 1) % self.list_segments == 0 and number < len(self._lists) * self.list_segments:
            yield from (chain.list_name(manifest), catalog_name(manifest))

    @property
    def derived(self) -> list[str]:
        """The names of all files that this node can rebuild from its segments, including the index files."""
        names = [name for number in range(self.segments) for name in self.derived_of(number)]
        return names + [run.name for index in self.indexes for run in index.runs]

    def is_derived(self, name: str) -> bool:
        """Return whether `name` is a file that this node can rebuild from its segments."""
        if 0 <= (number := chain.number_in(name)) < self.segments:
            return name in self.derived_of(number)
        return any(run.name == name for index in self.indexes for run in index.runs)

    def index_of(self, name: str) -> RunSet:
        """Return the index, by key or by account, to which the file `name` belongs."""
        return self.by_account if segments_of(name, self.by_account.prefix) else self.index

    def rebuild_derived(self, name: str) -> Steps:
        """Rebuild a lookup file, catalog, file list or index file. Raises CorruptionError if a segment is corrupt.

        The rebuild of a large index file is only started here. Later calls of `RunSet.work` finish it.
        """
        header = self._header_of(name)
        if header is None:
            self.index_of(name).distrust(name)
            yield from self.index_of(name).work()
        elif name == lookup_name(header.manifest):
            segment, _ = self._segment(header.manifest.number)
            yield
            yield from self._rewrite_lookup(segment, header.manifest, header.files)
        else:
            yield from self._rewrite_list(header.manifest.number // self.list_segments)

    def _rewrite_lookup(self, segment: SegmentColumns, manifest: Manifest, files: list[StateFile]) -> Steps:
        yield from publish(self.disk, lookup_name(manifest), encode_lookup(segment, manifest, files))
        with self.read_cache.lock:
            self._forget(manifest.number)

    def replace(self, name: str, copy: str) -> Steps:
        """Replace the corrupt segment file `name` with the file `copy`, which was fetched from another node.

        The copy must contain the same rows. Its bytes may differ, because another release may have encoded it. If the
        rows differ, the copy is removed and CorruptionError is raised.
        """
        header = self.sealed.headers[chain.number_in(name)]
        file = self.disk.open(copy)
        file.fdatasync()
        file.close()
        yield
        try:
            found = state_file(self.disk, copy)
            yield
            known = next(file for file in header.files if file.name == name)
            is_same = (found.size_bytes, found.digest) == (known.size_bytes, known.digest)
            segment = None if is_same else self._chain_reader.segment(header.manifest, {name: copy})
        except CorruptionError:
            self.disk.remove(copy)
            raise
        yield
        put_in_place(self.disk, copy, name)
        if segment is None:
            return
        files = [StateFile(name, found.size_bytes, found.digest) if f.name == name else f for f in header.files]
        yield from self._rewrite_lookup(segment, header.manifest, files)
        self.sealed.replace_files(header.manifest, files)
        yield from self._rewrite_list(header.manifest.number // self.list_segments)

    def _rewrite_list(self, place: int) -> Steps:
        """Rewrite the file list and the catalog of segment group number `place`, and of all later groups."""
        self._lists = self._lists[:place]
        yield from self._write_lists()


# `derive_all` does nothing for fewer segments than this. `Archive.open` builds their files fast enough on one thread.
_PARALLEL_SEGMENTS_MIN: Final = 6


def derive_all(root: Path, cluster_id: str) -> None:
    """Build the lookup files and the index for a data directory that has only segments, using several threads.

    This speeds up a restore. Raises CorruptionError if a segment differs from what was sealed.
    """
    disk, store = RealDisk(root), ParquetStore()
    chain_reader = ChainReader(disk, store)
    manifests = chain_reader.manifests(cluster_id)
    if len(manifests) < _PARALLEL_SEGMENTS_MIN:
        return
    disk.make_folder(DERIVED_FOLDER)
    ahead = BackgroundDeriver(disk, chain_reader)
    try:
        list(ahead.ready(manifests, KeyHasher(disk.random_u32() << 32 | disk.random_u32()), waits=True))
    finally:
        ahead.stop()
    with closing(Archive.open(disk, cluster_id, store)) as archive, suppress(DiskFullError):
        while archive.index.has_work:
            run_steps(archive.index.work())
