"""Finds the segments on a disk that form a chain. Only reads, so the directory may belong to a running node.

A segment counts if all its files are there and it has the digest of the one before. The content of the files is trusted
here; `Archive` and verification.py compare it with the digest.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Final

from raftpay.errors import CorruptionError
from raftpay.history.chain import (
    FOLDER,
    Manifest,
    file_name,
    lookup_name,
    lookup_of,
    manifest_from_metadata,
    segments_in,
)
from raftpay.history.columns import TRANSFERS, SegmentColumns, TableColumns, genesis, moves_of, tables_of
from raftpay.history.files import try_open_derived
from raftpay.history.index.lookup_format import LookupHeader, read_header
from raftpay.history.parquet.store import ExpectedRows, TableStore
from raftpay.storage.atomic_files import read_whole
from raftpay.storage.disk import Disk
from raftpay.storage.journal_format import REBUILD_ADVICE

_NO_FILES: Final[dict[str, list[str]]] = {}
NO_SUBSTITUTES: Final[Mapping[str, str]] = MappingProxyType({})


class ChainReader:
    """The segment files in a data directory. store: decodes them."""

    def __init__(self, disk: Disk, store: TableStore) -> None:
        self._disk, self._store = disk, store

    def manifests(self, cluster_id: str) -> list[Manifest]:
        """The manifests of all segments, from the first one up to the first gap."""
        return list(self.manifests_after(0, genesis(cluster_id)))

    def manifests_after(self, number: int, previous: bytes) -> Iterator[Manifest]:
        """The manifests that continue a chain of `number` segments, the last of which has the digest `previous`."""
        names = self._disk.list(FOLDER)
        # They are sorted, and begin with their segment's number.
        lying = segments_in(f"{FOLDER}/{name}" for name in names[bisect_left(names, f"{number:08d}") :])
        while (manifest := self._next(lying.get(number, _NO_FILES), number, previous)) is not None:
            yield manifest
            number, previous = number + 1, manifest.digest

    def _next(self, found: dict[str, list[str]], number: int, previous: bytes) -> Manifest | None:
        """The complete segment among these files that continues the chain."""
        manifests = [
            manifest for names in found.values() if (manifest := self._manifest(names[0])).file_names == sorted(names)
        ]
        manifests = [manifest for manifest in manifests if (manifest.number, manifest.previous) == (number, previous)]
        if len(manifests) > 1:
            several = ", ".join(name for manifest in manifests for name in manifest.file_names)
            raise CorruptionError(f"segment {number} exists more than once: {several}. {REBUILD_ADVICE}")
        return manifests[0] if manifests else None

    def _manifest(self, name: str) -> Manifest:
        """The segment as described by its lookup file, or else by its own file."""
        header = self.header(lookup_of(name))
        if header is not None:
            return header.manifest
        return manifest_from_metadata(name, self._store.about(name, read_whole(self._disk, name)))

    def header(self, name: str) -> LookupHeader | None:
        """The header of a lookup file; None if the file is missing, corrupt, or a copy of another segment's."""
        if (file := try_open_derived(self._disk, name)) is None:
            return None
        try:
            found = read_header(file)[0]
            return found if lookup_name(found.manifest) == name else None
        except CorruptionError:
            return None
        finally:
            file.close()

    def segment(self, manifest: Manifest, instead: Mapping[str, str] = NO_SUBSTITUTES) -> SegmentColumns:
        """Read the segment. Raises CorruptionError if its files are unreadable or differ from what was sealed.

        instead: file name -> where to read that file instead.
        """
        tables: dict[str, TableColumns] = {}
        for table, span in zip(tables_of(manifest.version), manifest.spans, strict=True):
            if not span.count:
                tables[table.name] = TableColumns.empty(table, span.first)
                continue
            name = file_name(manifest, table.name)
            data = read_whole(self._disk, instead.get(name, name))
            tables[table.name] = self._store.decode(name, data, ExpectedRows(table, span.first, span.count))
        numbers = tables[TRANSFERS.name].numbers
        moves = moves_of(numbers["debit"], numbers["credit"])
        segment = SegmentColumns(manifest.number, manifest.time, tables, moves, manifest.version)
        if segment.digest(manifest.previous) != manifest.digest:
            raise CorruptionError(f"{', '.join(manifest.file_names)}: the rows differ from those sealed")
        return segment
