"""The file `journal-marks`: a copy of the journal's superblock that is synced before anything is acknowledged.

It lies outside the folder `journal` and apart from the hard state, and records how far both have come. So a node
notices if either has lost data, even if all of it is gone or was replaced by an older version. If this file is lost
instead, they still have everything, and it is written anew.

It has four slots of one page each. The fsync thread writes the first two in turn, and the event loop the other two. So
a torn write destroys only a state on which nothing relies yet. Releases up to 0.6.0 ignore the file. They raise the
superblock's sequence number at each start, which outdates it.
"""

from typing import Final, NamedTuple

from raftpay.errors import DiskFullError, StorageError, UnreadableError
from raftpay.storage.atomic_files import save_durably
from raftpay.storage.disk import Disk, DiskFile
from raftpay.storage.disk_space import drawing_on_reserve
from raftpay.storage.journal_format import SUPERBLOCK_SLOT_BYTES, SuperblockSlot, try_read_superblock_slot

MIRROR_NAME: Final = "journal-marks"
_THREAD_SLOTS: Final = (0, 1)
_LOOP_SLOTS: Final = (2, 3)
_SLOT_COUNT: Final = 4


class MirrorWrite(NamedTuple):
    """What the fsync thread must write and sync once the entries are durable. `data` is `slot`, encoded."""

    file: DiskFile
    offset: int
    slot: SuperblockSlot
    data: bytes


class SuperblockMirror:
    """The open mirror file. `found` has the valid slots that it had then. Call `store` before `next_write`."""

    def __init__(self, disk: Disk, cluster: int) -> None:
        """Raises FormatVersionError, or DataDirectoryError for another cluster's file."""
        self._disk = disk
        self.found: dict[int, SuperblockSlot] = {}
        # None while the file has to be created anew.
        self._file: DiskFile | None = None
        if disk.exists(MIRROR_NAME):
            self._read(disk.open(MIRROR_NAME), cluster)
        # The next write goes to the first slot of its list, which is the older one.
        self._thread_slots = list(_THREAD_SLOTS)
        self._loop_slots = sorted(_LOOP_SLOTS, key=lambda place: self.found[place].age if place in self.found else ())

    def _read(self, file: DiskFile, cluster: int) -> None:
        is_whole = file.size() == _SLOT_COUNT * SUPERBLOCK_SLOT_BYTES
        for place in range(_SLOT_COUNT):
            try:
                data = file.pread(SUPERBLOCK_SLOT_BYTES, place * SUPERBLOCK_SLOT_BYTES)
                if (slot := try_read_superblock_slot(data, MIRROR_NAME, cluster)) is not None:
                    self.found[place] = slot
            except UnreadableError:
                is_whole = False
            except StorageError:
                file.close()
                raise
        if is_whole:
            self._file = file
        else:
            file.close()

    @property
    def file(self) -> DiskFile:
        assert self._file is not None
        return self._file

    def store(self, slot: SuperblockSlot) -> None:
        """Write and sync a slot, blocking the caller."""
        if self._file is None:
            save_durably(self._disk, MIRROR_NAME, slot.encode().ljust(SUPERBLOCK_SLOT_BYTES, b"\0") * _SLOT_COUNT)
            self._file = self._disk.open(MIRROR_NAME)
            return
        offset = _take_turn(self._loop_slots)
        try:
            # A copy-on-write file system needs space even to overwrite.
            drawing_on_reserve(self._disk, SUPERBLOCK_SLOT_BYTES, lambda: self.file.pwrite(slot.encode(), offset))
            self._file.fdatasync()
        except DiskFullError as error:
            # The caller has changed another file already, so it must not go on as after a write that did not happen.
            raise StorageError(f"{error}, and the reserve is used up", advice="Free some space") from error

    def next_write(self, slot: SuperblockSlot) -> MirrorWrite:
        return MirrorWrite(self.file, _take_turn(self._thread_slots), slot, slot.encode())

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


def _take_turn(slots: list[int]) -> int:
    """Return the offset of the first of two slots, and put the other one first."""
    slots.reverse()
    return slots[1] * SUPERBLOCK_SLOT_BYTES
