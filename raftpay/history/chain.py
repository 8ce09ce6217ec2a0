"""What describes a segment without its rows: its manifest, which links it to the one before, and its files.

A segment is one Parquet file for each table that has rows in it. The file names contain the segment's number and the
start of its digest, which covers the digest of the segment before: two nodes with a file of the same name have the same
history up to there. Each file repeats the description in its metadata, so it can be read alone.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from raftpay.errors import CorruptionError, FormatVersionError
from raftpay.history.columns import TABLES, SegmentColumns
from raftpay.ledger.row import FIRST_VERSION, VERSIONS
from raftpay.storage.snapshots import LIST_SUFFIX

FOLDER: Final = "archive"
DERIVED_FOLDER: Final = "index"
LOOKUP_SUFFIX: Final = ".lookup"
_CATALOG_SUFFIX: Final = ".catalog"
_NAMED_DIGEST_BYTES: Final = 16
_TABLE_NAMES: Final = tuple(table.name for table in TABLES)
_NAME: Final = re.compile(
    rf"{FOLDER}/([0-9]{{8,}})-([0-9a-f]{{{2 * _NAMED_DIGEST_BYTES}}})-({'|'.join(_TABLE_NAMES)})\.parquet"
)


class RowSpan(msgspec.Struct, frozen=True, array_like=True):
    """The rows of one table in a segment: the first, and how many."""

    first: int
    count: int

    @property
    def last(self) -> int:
        """The number after the last row."""
        return self.first + self.count


class Manifest(msgspec.Struct, frozen=True, array_like=True):
    """Describes a segment, wherever its files are. time: the ledger's at its end. spans: of all tables, in
    their order. version: of its rows (ledger/row.py), and so of the format of its files.
    """

    number: int
    time: int
    previous: bytes
    digest: bytes
    spans: tuple[RowSpan, RowSpan, RowSpan]
    version: int = FIRST_VERSION

    @property
    def rows(self) -> RowSpan:
        """The transfers and expiries."""
        return self.spans[0]

    @property
    def accounts(self) -> RowSpan:
        return self.spans[1]

    @property
    def failed(self) -> RowSpan:
        return self.spans[2]

    @property
    def tables(self) -> list[str]:
        """The tables that have rows in the segment, and therefore a file."""
        return [name for name, span in zip(_TABLE_NAMES, self.spans, strict=True) if span.count]

    @property
    def file_names(self) -> list[str]:
        """The names of all its files, sorted."""
        return sorted(file_name(self, table) for table in self.tables)


def manifest_of(segment: SegmentColumns, previous: bytes) -> Manifest:
    rows, accounts, failed = (
        RowSpan(table.first, len(table)) for table in map(segment.tables.__getitem__, _TABLE_NAMES)
    )
    digest = segment.digest(previous)
    return Manifest(segment.number, segment.time, previous, digest, (rows, accounts, failed), segment.version)


def lookup_name(manifest: Manifest) -> str:
    """The name of the segment's lookup file."""
    return f"{DERIVED_FOLDER}/{_stem(manifest)}{LOOKUP_SUFFIX}"


def lookup_of(name: str) -> str:
    """The name of the lookup file that belongs to this file's segment."""
    stem = name.removeprefix(f"{FOLDER}/").rpartition("-")[0]
    return f"{DERIVED_FOLDER}/{stem}{LOOKUP_SUFFIX}"


def file_name(manifest: Manifest, table: str) -> str:
    return f"{FOLDER}/{_stem(manifest)}-{table}.parquet"


def list_name(manifest: Manifest) -> str:
    """Of the list of files that ends with this segment."""
    return f"{FOLDER}/{_stem(manifest)}{LIST_SUFFIX}"


def catalog_name(manifest: Manifest) -> str:
    """Of the catalog that ends with this segment."""
    return f"{DERIVED_FOLDER}/{_stem(manifest)}{_CATALOG_SUFFIX}"


def is_catalog(name: str) -> bool:
    return name.endswith(_CATALOG_SUFFIX)


def number_in(name: str) -> int:
    """The number of the segment after which the file is named; -1 for other files."""
    digits = name.rpartition("/")[2].partition("-")[0]
    return int(digits) if name.startswith((FOLDER, DERIVED_FOLDER)) and digits.isdecimal() else -1


def _stem(manifest: Manifest) -> str:
    return f"{manifest.number:08d}-{manifest.digest[:_NAMED_DIGEST_BYTES].hex()}"


def segments_in(names: Iterable[str]) -> dict[int, dict[str, list[str]]]:
    """The segment files among these names: by number, then by the digest in the name."""
    found: dict[int, dict[str, list[str]]] = {}
    for name in names:
        match = _NAME.fullmatch(name)
        if match is not None:
            found.setdefault(int(match[1]), {}).setdefault(match[2], []).append(name)
    return found


def file_metadata(manifest: Manifest) -> dict[str, str]:
    """The description of the segment in the metadata of each of its files."""
    said = {
        "raftpay_format": str(manifest.version),
        "segment": str(manifest.number),
        "time": str(manifest.time),
        "previous": manifest.previous.hex(),
        "digest": manifest.digest.hex(),
    }
    for name, span in zip(_TABLE_NAMES, manifest.spans, strict=True):
        said |= {f"{name}_first": str(span.first), f"{name}_count": str(span.count)}
    return said


def manifest_from_metadata(name: str, said: Mapping[str, str]) -> Manifest:
    """The segment that a file belongs to by its own metadata. Raises CorruptionError, FormatVersionError."""
    version = said.get("raftpay_format")
    if version is None:
        raise CorruptionError(f"{name}: is not a file of a raftpay segment, its metadata does not name one")
    if version not in map(str, VERSIONS):
        raise FormatVersionError(
            f"{name}: format version {version} found, {' or '.join(map(str, VERSIONS))} expected. "
            "Run the release that wrote it, or a newer one"
        )
    try:
        spans = [RowSpan(int(said[f"{table}_first"]), int(said[f"{table}_count"])) for table in _TABLE_NAMES]
        return Manifest(
            int(said["segment"]),
            int(said["time"]),
            bytes.fromhex(said["previous"]),
            bytes.fromhex(said["digest"]),
            (spans[0], spans[1], spans[2]),
            int(version),
        )
    except (KeyError, ValueError) as error:
        raise CorruptionError(f"{name}: the segment's description in its metadata is invalid: {error!r}") from error
