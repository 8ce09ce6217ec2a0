"""A read-only disk: writes stay in memory and disappear with it.

For inspecting a node's data directory, or a copy, with the code with which a node starts: opening a journal completes
what a crash interrupted, but a check must leave everything as it is.

A disk whose new files stay in memory for a time, so that a node can start although it has no room for them.

Only for files that can be made again. The replica opens its archive on one if the disk is full.
"""

import os
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

from raftpay.errors import DiskFullError, StorageError
from raftpay.storage.atomic_files import put_in_place, read_parts, run_steps, temporary_name, write_file
from raftpay.storage.background import Steps
from raftpay.storage.disk import Disk, DiskFile, Preallocation, RealDisk, RealFile, storage_error


class _Content:
    """The content of a name. written: all of it, once it has been written to; None: the file on disk."""

    __slots__ = ("written",)

    def __init__(self, written: bytearray | None = None) -> None:
        self.written = written


class OverlayFile:
    """An open file. file: the one on disk, None for a file created here."""

    __slots__ = ("_content", "_file", "name")

    def __init__(self, name: str, content: _Content, file: RealFile | None) -> None:
        self.name, self._content, self._file = name, content, file

    def pread(self, size: int, offset: int) -> bytes:
        written = self._content.written
        if written is not None:
            return bytes(written[offset : offset + size])
        assert self._file is not None, "a file created here is in memory"
        return self._file.pread(size, offset)

    def pwrite(self, data: bytes, offset: int) -> None:
        written = self._whole()
        if len(written) < offset:
            written.extend(bytes(offset - len(written)))
        written[offset : offset + len(data)] = data

    def begin_flush(self, size: int, offset: int) -> None:
        """Nothing goes to a disk."""

    def preallocate(self, size: int) -> None:
        written = self._whole()
        written.extend(bytes(max(0, size - len(written))))

    def truncate(self, size: int) -> None:
        self.preallocate(size)
        del self._whole()[size:]

    def fdatasync(self) -> None:
        """Nothing here is ever durable."""

    def size(self) -> int:
        written = self._content.written
        if written is not None:
            return len(written)
        assert self._file is not None, "a file created here is in memory"
        return self._file.size()

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def _whole(self) -> bytearray:
        if self._content.written is None:
            self._content.written = bytearray(self.pread(self.size(), 0))
        return self._content.written


def file_in_memory(name: str, parts: Iterable[bytes]) -> OverlayFile:
    """An open file that is on no disk."""
    return OverlayFile(name, _Content(bytearray().join(parts)), None)


class OverlayDisk:
    """A `Disk` over a folder. Changes by other processes are visible in files that have not been written to here."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._real = RealDisk(root)
        # By name; None for removed files.
        self._contents: dict[str, _Content | None] = {}

    def open(self, name: str) -> OverlayFile:
        content = self._contents.setdefault(name, _Content())
        if content is None:
            raise StorageError(f"opening {name} in {self.root}: it was removed")
        return OverlayFile(name, content, self._open_real(name) if content.written is None else None)

    def open_uncached(self, name: str) -> OverlayFile:
        return self.open(name)

    def create(self, name: str) -> OverlayFile:
        if self.exists(name):
            raise StorageError(f"creating {name} in {self.root}: it exists")
        content = self._contents[name] = _Content(bytearray())
        return OverlayFile(name, content, None)

    def exists(self, name: str) -> bool:
        if name in self._contents:
            content = self._contents[name]
            return content is not None and (content.written is not None or self._real.exists(name))
        return self._real.exists(name)

    def list(self, folder: str = "") -> list[str]:
        prefix = f"{folder}/" if folder else ""
        names = set(self._real.list(folder))
        for path, content in self._contents.items():
            name = path.removeprefix(prefix)
            if not path.startswith(prefix) or "/" in name:
                continue
            if content is None:
                names.discard(name)
            elif content.written is not None:
                names.add(name)
        return sorted(names)

    def make_folder(self, folder: str) -> None:
        """Folders are only prefixes of names here; there is nothing to create."""

    def rename(self, old: str, new: str) -> None:
        file = self.open(old)
        try:
            data = bytearray(file.pread(file.size(), 0))
        finally:
            file.close()
        self._contents[old], self._contents[new] = None, _Content(data)

    def remove(self, name: str) -> None:
        if not self.exists(name):
            raise StorageError(f"removing {name} from {self.root}: it does not exist")
        self._contents[name] = None

    def fsync_folder(self, folder: str = "") -> None:
        """Nothing here is ever durable."""

    def free_bytes(self) -> int:
        return self._real.free_bytes()

    def prepare(self, name: str, size: int, *, is_filled: bool = True) -> "_Prepared":
        file = self.create(name)
        file.preallocate(size)
        return _Prepared(self, file)

    def discard(self, files: Sequence[DiskFile]) -> Callable[[], None]:
        for file in files:
            self.remove(file.name)
            file.close()
        return lambda: None

    def random_u32(self) -> int:
        return self._real.random_u32()

    def _open_real(self, name: str) -> RealFile:
        try:
            # Read-only, because a copy may be on read-only storage.
            return RealFile(os.open(self.root / name, os.O_RDONLY | os.O_CLOEXEC), name)
        except OSError as error:
            raise storage_error(error, f"opening {name} in {self.root}") from error


class _Prepared:
    """A file that is ready at once."""

    def __init__(self, disk: OverlayDisk, file: OverlayFile) -> None:
        self._disk, self._file = disk, file

    def take(self) -> OverlayFile:
        return self._file

    def is_linked(self) -> bool:
        return True

    def cancel(self) -> None:
        self._disk.remove(self._file.name)


SPILLED_BYTES_MAX: Final = 512 << 20


class SpillDisk:
    """is_spilling: new files and folders stay in memory. Once it is cleared they go to `disk`, and `write_back` moves
    the others there.
    """

    def __init__(self, disk: Disk) -> None:
        self.disk = disk
        self.is_spilling = True
        self._files: dict[str, OverlayFile] = {}
        self._unmade: set[str] = set()

    def write_back(self) -> Steps:
        """Raises DiskFullError, after which it can be tried again."""
        for name in sorted(self._files):
            if (file := self._files.get(name)) is not None:
                if self.disk.free_bytes() < 2 * file.size():
                    raise DiskFullError(f"{name}: no space for its {file.size()} bytes")
                # A repair of the same file may be under way, under the usual temporary name.
                aside = temporary_name(f"{name}.spilled")
                run_steps(write_file(self, aside, read_parts(self, name)))
                put_in_place(self, aside, name)
            yield

    def open(self, name: str) -> DiskFile:
        return self._files.get(name) or self.disk.open(name)

    def open_uncached(self, name: str) -> DiskFile:
        return self._files.get(name) or self.disk.open_uncached(name)

    def create(self, name: str) -> DiskFile:
        if not self.is_spilling:
            for folder in sorted(self._unmade):
                self.disk.make_folder(folder)
                self._unmade.discard(folder)
            return self.disk.create(name)
        if sum(file.size() for file in self._files.values()) > SPILLED_BYTES_MAX:
            raise DiskFullError(
                f"{name}: the disk is full, and more than {SPILLED_BYTES_MAX >> 20} MiB of such files are missing, too "
                "much to keep in memory. Free some space, and start the node again"
            )
        return self._files.setdefault(name, file_in_memory(name, ()))

    def exists(self, name: str) -> bool:
        return name in self._files or self.disk.exists(name)

    def list(self, folder: str = "") -> list[str]:
        paths = [path.rpartition("/") for path in sorted(self._files)]
        return sorted({*self.disk.list(folder), *(name for parent, _, name in paths if parent == folder)})

    def make_folder(self, folder: str) -> None:
        try:
            self.disk.make_folder(folder)
        except DiskFullError:
            self._unmade.add(folder)

    def rename(self, old: str, new: str) -> None:
        if (file := self._files.pop(old, None)) is not None:
            file.name, self._files[new] = new, file
        else:
            self.disk.rename(old, new)
            self._files.pop(new, None)

    def remove(self, name: str) -> None:
        if self._files.pop(name, None) is None or self.disk.exists(name):
            self.disk.remove(name)

    def fsync_folder(self, folder: str = "") -> None:
        if folder not in self._unmade:
            self.disk.fsync_folder(folder)

    def free_bytes(self) -> int:
        """0 while it spills, so that no optional work moves files from the disk into memory."""
        return 0 if self.is_spilling else self.disk.free_bytes()

    def prepare(self, name: str, size: int, *, is_filled: bool = True) -> Preallocation:
        return self.disk.prepare(name, size, is_filled=is_filled)

    def discard(self, files: Sequence[DiskFile]) -> Callable[[], None]:
        return self.disk.discard(files)

    def random_u32(self) -> int:
        return self.disk.random_u32()
