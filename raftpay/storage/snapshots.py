"""The immutable files that belong to a state, and lists of them.

A snapshot names the files that its state needs. History only grows, so the older files are named in lists, which are
immutable files as well: a snapshot names the lists and the newest files, and stays small.

Snapshots on disk: written completely or not at all, read back before they count, verified at every read.

Bytes only: the state machine gives them meaning, and raft/ decides when to take one. A file holds a header (whose it
is, the last entry included, the members, the files that belong to it), blocks with a crc each, and an end with the crc
of everything. The rules:

1. A snapshot is written under another name, synced, renamed, its folder synced, and then read back: only then is it
   `newest`.
2. The newest two are kept. If the newest is corrupt on opening, it is skipped and reported; the caller finds out
   whether the journal still reaches back to the previous one (raft/log.py). Never start from an empty state
   instead.
3. Long work is a series of steps (a generator), so that a thread can run it, or a simulation step by step.
4. After a failed fsync the kernel may keep serving pages that it will never write, and report success the next time.
   So a fetched file whose fsync fails is removed. One that an earlier process has left is written again before it is
   synced, because that process may have been unable to remove it.
"""

import hashlib
import struct
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Annotated, Final, Self

import msgspec
from crc32c import crc32c

from raftpay.errors import CorruptionError, FormatVersionError, StorageError
from raftpay.storage.atomic_files import put_in_place, read_whole, write_file
from raftpay.storage.background import Steps
from raftpay.storage.disk import Disk, DiskFile
from raftpay.storage.journal_format import REBUILD_ADVICE, check_cluster, cluster_hash

LIST_SUFFIX: Final = ".list"


class StateFile(msgspec.Struct, frozen=True, array_like=True):
    """An immutable file that belongs to the state, by its path in the data directory.

    digest: SHA-256 of its content. Only files of the archive are accepted in a peer's list.
    """

    name: Annotated[str, msgspec.Meta(pattern=r"^archive/[0-9A-Za-z][0-9A-Za-z._-]*$")]
    size_bytes: int
    digest: bytes


_decoder: Final = msgspec.msgpack.Decoder(list[StateFile])


def encode_list(files: list[StateFile]) -> bytes:
    body = msgspec.msgpack.encode(files)
    return crc32c(body).to_bytes(4, "little") + body


def decode_list(name: str, data: bytes) -> list[StateFile]:
    """Raises CorruptionError."""
    if crc32c(data[4:]) != int.from_bytes(data[:4], "little"):
        raise CorruptionError(f"{name}: the crc is wrong")
    return _decoder.decode(data[4:])


def expand_file_lists(disk: Disk, files: Iterable[StateFile]) -> Iterator[tuple[StateFile, bool]]:
    """The files, each list followed by those that it names, and whether they are here. A corrupt list is not.

    Nor is one that another node has made of its own copies, unless they are all here: copies of the same rows may
    differ, and those that it names can perhaps be had from nobody.
    """
    for file in files:
        is_here, listed = disk.exists(file.name), list[tuple[StateFile, bool]]()
        if is_here and file.name.endswith(LIST_SUFFIX):
            try:
                data = read_whole(disk, file.name)
                listed = [(each, disk.exists(each.name)) for each in decode_list(file.name, data)]
                is_here = hashlib.sha256(data).digest() == file.digest or all(found for _, found in listed)
            except CorruptionError:
                is_here = False
        yield file, is_here
        yield from listed if is_here else ()


def first_to_fetch(lacking: list[StateFile]) -> list[StateFile]:
    """The lists, if any are lacking: they name older files, and a node can use no file before it has the older ones."""
    return [file for file in lacking if file.name.endswith(LIST_SUFFIX)] or lacking


FORMAT_VERSION: Final = 2
FOLDER: Final = "snapshots"
BLOCK_BYTES_MAX: Final = 1 << 20
_PART_SUFFIX: Final = ".part"
_MAGIC: Final = b"raftpayS"
# magic, format version, length of the header, crc of all these and the header
_HEAD: Final = struct.Struct("<8sII")
# length and crc of a block; a block of length 0 is the end, with the crc of all blocks' bytes
_BLOCK: Final = struct.Struct("<II")
_CRC: Final = struct.Struct("<I")

OpenFile = Callable[[str], DiskFile]


class SnapshotHeader(msgspec.Struct, frozen=True, array_like=True):
    """index, term: of the last entry included. members: the configuration at that entry, encoded by raft/.

    files: those that belong to the state (snapshots.py).
    """

    cluster: int
    index: int
    term: int
    members: bytes
    files: list[StateFile]


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """A verified snapshot. digest: SHA-256 of the whole file, of size_bytes."""

    name: str
    header: SnapshotHeader
    size_bytes: int
    digest: bytes

    @property
    def index(self) -> int:
        return self.header.index

    @property
    def term(self) -> int:
        return self.header.term


@dataclass(slots=True)
class SnapshotResult:
    """The result of a series of steps."""

    info: SnapshotInfo | None = None


def snapshot_name(index: int, term: int) -> str:
    return f"{FOLDER}/{index:020d}-{term:020d}.snap"


def part_name(digest: bytes) -> str:
    """The name of a file while it is being fetched; the same after a restart."""
    return f"{FOLDER}/{digest.hex()}{_PART_SUFFIX}"


@dataclass(slots=True)
class SnapshotStore:
    """The snapshots of one data directory. Opened by `SnapshotStore.open`.

    newest, previous: verified, None if there is none. damaged: those found corrupt, with the reason.
    suspect_parts: the fetched files whose fsync may have failed before (rule 4).
    """

    disk: Disk
    cluster: int
    newest: SnapshotInfo | None = None
    previous: SnapshotInfo | None = None
    damaged: list[tuple[str, str]] = field(default_factory=list)
    suspect_parts: set[str] = field(default_factory=set)

    @classmethod
    def open(cls, disk: Disk, cluster_id: str) -> Self:
        """Verify existing snapshots, newest first. Raises FormatVersionError, DataDirectoryError (another
        cluster's).
        """
        store = cls(disk, cluster_hash(cluster_id))
        disk.make_folder(FOLDER)
        names = [f"{FOLDER}/{name}" for name in disk.list(FOLDER)]
        for name in names:
            if name.endswith(".tmp"):
                disk.remove(name)
        store.suspect_parts = {name for name in names if name.endswith(_PART_SUFFIX)}
        # A killed process may have renamed files without syncing the folder; from now on we rely on them.
        disk.fsync_folder(FOLDER)
        for name in sorted((name for name in names if name.endswith(".snap")), reverse=True):
            if store.previous is not None:
                disk.remove(name)
                continue
            try:
                info = store._verify_at_once(name)
            except CorruptionError as error:
                store.damaged.append((name, str(error)))
                continue
            if store.newest is None:
                store.newest = info
            else:
                store.previous = info
        return store

    # ---- writing

    def write(self, header: SnapshotHeader, chunks: Iterable[bytes], written: SnapshotResult) -> Steps:
        """Write a snapshot and verify it. The caller then registers it with `adopt`. Raises StorageError."""
        name = snapshot_name(header.index, header.term)
        yield from write_file(self.disk, name, _blocks(header, chunks))
        yield from self._verify(name, written)

    def lacking(self, part: str, files: list[StateFile]) -> Steps:
        """Find the files of a fetched snapshot that are missing here; of equal ones only one.

        The files of a list are known once the list is here.

        CorruptionError: it is not a snapshot, and was removed.
        """
        file = self.disk.open(part)
        try:
            header, _ = _read_header(file, part, self.cluster)
        except CorruptionError:
            self.disk.remove(part)
            raise
        finally:
            file.close()
        yield
        lacking = {file.digest: file for file, is_here in expand_file_lists(self.disk, header.files) if not is_here}
        files += lacking.values()

    def receive(self, part: str, index: int, term: int, written: SnapshotResult) -> Steps:
        """Turn a completely fetched file into a snapshot. CorruptionError: it is not one, and was removed."""
        yield from self._sync_part(part)
        yield
        try:
            checked = SnapshotResult()
            yield from self._verify(part, checked)
            assert checked.info is not None
            if (checked.info.index, checked.info.term) != (index, term):
                raise CorruptionError(f"{part}: holds entry {checked.info.index} of term {checked.info.term}")
        except CorruptionError:
            self.disk.remove(part)
            raise
        name = snapshot_name(index, term)
        put_in_place(self.disk, part, name)
        yield
        yield from self._verify(name, written)

    def receive_file(self, part: str, wanted: StateFile) -> Steps:
        """Put a completely fetched file of the state in its place.

        CorruptionError: it differs or cannot be read back, and was removed, so that it is fetched again.
        """
        yield from self._sync_part(part)
        file = self.disk.open(part)
        try:
            if not (yield from _is_file(file, wanted)):
                raise CorruptionError(f"{wanted.name}: the fetched file differs from what the peer had announced")
        except CorruptionError:
            self.disk.remove(part)
            raise
        finally:
            file.close()
        self.disk.make_folder(wanted.name.rpartition("/")[0])
        put_in_place(self.disk, part, wanted.name)

    def _sync_part(self, part: str) -> Steps:
        """Make a fetched file durable, or remove it and raise StorageError (rule 4)."""
        file = self.disk.open(part)
        try:
            if part in self.suspect_parts:
                for offset in range(0, file.size(), BLOCK_BYTES_MAX):
                    file.pwrite(file.pread(BLOCK_BYTES_MAX, offset), offset)
                    yield
            file.fdatasync()
        except StorageError:
            self.suspect_parts.add(part)
            self.forget([part])
            raise
        finally:
            file.close()
        self.suspect_parts.discard(part)

    def adopt(self, info: SnapshotInfo) -> list[str]:
        """Make a verified snapshot the newest. Returns obsolete files, to be removed with `forget`.

        Files ahead of the newest are not obsolete: another snapshot has been written or fetched meanwhile, and is
        adopted next.
        """
        if self.newest is None or info.index > self.newest.index:
            self.previous, self.newest = self.newest, info
        elif info.index == self.newest.index:
            self.newest = info  # The same entry's, from a peer, now lies under this name.
        newest = self.newest.name
        kept = {newest, self.previous.name} if self.previous is not None else {newest}
        self.damaged = []
        return [
            name
            for name in (f"{FOLDER}/{name}" for name in self.disk.list(FOLDER))
            if name.endswith(".snap") and name < newest and name not in kept
        ]

    def check(self, info: SnapshotInfo, open_file: OpenFile | None = None) -> Steps:
        """Read a snapshot again. Raises CorruptionError if it has changed."""
        found = SnapshotResult()
        yield from self._verify(info.name, found, open_file)
        if found.info != info:
            raise _damaged(info.name, 0, "it is not the snapshot that was written")

    def lose(self, info: SnapshotInfo, reason: str) -> None:
        """A snapshot has turned out to be corrupt: it no longer counts."""
        self.damaged.append((info.name, reason))
        if self.newest == info:
            self.newest, self.previous = self.previous, None
        elif self.previous == info:
            self.previous = None

    def forget(self, names: Iterable[str]) -> None:
        """Remove obsolete files. If a power loss brings them back, the next opening removes them again."""
        for name in names:
            with suppress(StorageError):
                self.disk.remove(name)

    def part_bytes(self, part: str) -> int:
        """How much of a file has been fetched."""
        if not self.disk.exists(part):
            return 0
        file = self.disk.open(part)
        try:
            return file.size()
        finally:
            file.close()

    def parts(self) -> list[str]:
        """Files fetched in part."""
        names = (f"{FOLDER}/{name}" for name in self.disk.list(FOLDER))
        return [name for name in names if name.endswith(_PART_SUFFIX)]

    # ---- reading

    def chunks(self, info: SnapshotInfo) -> Iterator[bytes]:
        """The state's bytes, as written. Raises CorruptionError."""
        file = self.disk.open(info.name)
        try:
            _, offset = _read_header(file, info.name, self.cluster)
            total = 0
            while True:
                data, crc, offset = _read_block(file, info.name, offset)
                if not data:
                    if crc != total:
                        raise _damaged(info.name, offset, "the crc of the whole file is wrong")
                    return
                total = crc32c(data, total)
                yield data
        finally:
            file.close()

    def _verify_at_once(self, name: str) -> SnapshotInfo:
        written = SnapshotResult()
        for _ in self._verify(name, written):
            continue
        assert written.info is not None
        return written.info

    def _verify(self, name: str, written: SnapshotResult, open_file: OpenFile | None = None) -> Steps:
        """Read the whole file from disk. Raises CorruptionError."""
        file = (open_file or self.disk.open)(name)
        try:
            header, offset = _read_header(file, name, self.cluster)
            digest, total, start = hashlib.sha256(file.pread(offset, 0)), 0, offset
            while True:
                yield
                data, crc, offset = _read_block(file, name, start)
                digest.update(_BLOCK.pack(len(data), crc))
                digest.update(data)
                if not data:
                    break
                total, start = crc32c(data, total), offset
            if crc != total:
                raise _damaged(name, start, "the crc of the whole file is wrong")
            if file.size() != offset:
                raise _damaged(name, offset, f"the file has {file.size()} bytes and should end here")
        finally:
            file.close()
        written.info = SnapshotInfo(name, header, offset, digest.digest())


def _is_file(file: DiskFile, known: StateFile) -> Generator[None, None, bool]:
    """Read the whole file; returns whether it is that file of the state."""
    digest = hashlib.sha256()
    for offset in range(0, known.size_bytes, BLOCK_BYTES_MAX):
        digest.update(file.pread(min(BLOCK_BYTES_MAX, known.size_bytes - offset), offset))
        yield
    return digest.digest() == known.digest and file.size() == known.size_bytes


def _blocks(header: SnapshotHeader, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """The file, piece by piece."""
    body = msgspec.msgpack.encode(header)
    head = _HEAD.pack(_MAGIC, FORMAT_VERSION, len(body))
    yield head + _CRC.pack(crc32c(body, crc32c(head))) + body
    total = 0
    for chunk in chunks:
        for place in range(0, len(chunk), BLOCK_BYTES_MAX):
            data = chunk[place : place + BLOCK_BYTES_MAX]
            total = crc32c(data, total)
            yield _BLOCK.pack(len(data), crc32c(data)) + data
    yield _BLOCK.pack(0, total)


def _read_header(file: DiskFile, name: str, cluster: int) -> tuple[SnapshotHeader, int]:
    head = file.pread(_HEAD.size + _CRC.size, 0)
    if len(head) < _HEAD.size + _CRC.size or head[:8] != _MAGIC:
        raise _damaged(name, 0, "it does not begin like a snapshot")
    _, version, length = _HEAD.unpack_from(head)
    # It lists the files of a whole history, so only the file's size limits it.
    if length > file.size():
        raise _damaged(name, _HEAD.size, "the header's length is wrong")
    body = file.pread(length, len(head))
    if crc32c(body, crc32c(head[: _HEAD.size])) != _CRC.unpack_from(head, _HEAD.size)[0]:
        raise _damaged(name, _HEAD.size, "the crc of the header is wrong")
    if version != FORMAT_VERSION:
        raise FormatVersionError(
            f"{name}: format version {version} found, {FORMAT_VERSION} expected. "
            "Run the release that wrote it, or a newer one"
        )
    try:
        header = msgspec.msgpack.decode(body, type=SnapshotHeader)
    except msgspec.DecodeError as error:
        raise _damaged(name, len(head), f"the header cannot be read: {error}") from error
    check_cluster(name, header.cluster, cluster)
    return header, len(head) + length


def _read_block(file: DiskFile, name: str, offset: int) -> tuple[bytes, int, int]:
    """Data, crc and the position after the block; no data at the end, where the crc is that of the whole file."""
    head = file.pread(_BLOCK.size, offset)
    if len(head) < _BLOCK.size:
        raise _damaged(name, offset, "the file ends here")
    length, crc = _BLOCK.unpack(head)
    if length > BLOCK_BYTES_MAX:
        raise _damaged(name, offset, f"a block of {length} bytes, at most {BLOCK_BYTES_MAX} expected")
    data = file.pread(length, offset + _BLOCK.size) if length else b""
    if len(data) < length or (length and crc32c(data) != crc):
        raise _damaged(name, offset, "the crc of the block is wrong")
    return data, crc, offset + _BLOCK.size + length


def _damaged(name: str, offset: int, reason: str) -> CorruptionError:
    return CorruptionError(f"{name}: byte {offset}: {reason}. {REBUILD_ADVICE}")
