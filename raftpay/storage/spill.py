"""A disk whose new files stay in memory for a time, so that a node can start although it has no room for them.

Only for files that can be made again. The replica opens its archive on one if the disk is full.
"""

from collections.abc import Callable, Sequence
from typing import Final

from raftpay.errors import DiskFullError
from raftpay.storage.background import Steps
from raftpay.storage.disk import Disk, DiskFile, Preallocation
from raftpay.storage.files import put_in_place, read_parts, run_steps, temporary_name, write_file
from raftpay.storage.overlay import OverlayFile, file_in_memory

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
