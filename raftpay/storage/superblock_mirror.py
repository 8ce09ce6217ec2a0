"""The file `journal-marks`: a copy of the journal's superblock that is synced before anything is acknowledged.

The *superblock* is the journal's file of metadata (superblock.py), and this copy is its *mirror*. The mirror records
the last synced entry and the node's latest term and vote, and is stored apart from the journal and the hard state file.
So a node notices if either of those has lost data, even if it is gone altogether or was replaced by an older version.
If only the mirror is lost, no data is missing, and the mirror is written anew.

The file has four *slots* of one page each, and each slot holds a whole copy of the metadata. The fsync thread
alternates between the first two, and the event loop between the other two. So an interrupted write never destroys the
latest state. A directory may have gone back to a release that ignores the file. That raises the superblock's sequence
number at each start, so the mirror's slots count as outdated afterwards.
"""

from typing import Final

from msgspec import Struct

from raftpay.errors import DiskFullError, StorageError, UnreadableError
from raftpay.storage.atomic_files import save_durably
from raftpay.storage.disk import Disk, DiskFile
from raftpay.storage.disk_space import write_using_reserve
from raftpay.storage.journal_format import SUPERBLOCK_SLOT_BYTES, SuperblockSlot, try_read_superblock_slot

MIRROR_NAME: Final = "journal-marks"
_THREAD_SLOTS: Final[tuple[int, int]] = (0, 1)
_LOOP_SLOTS: Final[tuple[int, int]] = (2, 3)
_SLOT_COUNT: Final = 4


class MirrorWrite(Struct, frozen=True):
    """What the fsync thread must write and sync once the entries are durable. `data` is `slot`, encoded."""

    file: DiskFile
    offset: int
    slot: SuperblockSlot
    data: bytes


class SuperblockMirror:
    """The open mirror file. Call `store` at least once before `next_write`."""

    def __init__(self, disk: Disk, cluster: int) -> None:
        """Raises FormatVersionError, or DataDirectoryError for another cluster's file."""
        self._disk = disk
        # The valid slots that the file had when it was opened, by position.
        self.initial_slots: dict[int, SuperblockSlot] = {}
        # None while the file has to be created anew.
        self._file: DiskFile | None = None
        if disk.exists(MIRROR_NAME):
            self._read(disk.open(MIRROR_NAME), cluster)
        # Each writer has a list of its two positions, and writes next to the first. The event loop begins with a
        # damaged slot or else the older one, so that it does not overwrite its latest state.
        self._thread_slots = list(_THREAD_SLOTS)
        damaged = [position for position in _LOOP_SLOTS if position not in self.initial_slots]
        intact = [position for position in _LOOP_SLOTS if position in self.initial_slots]
        intact.sort(key=lambda position: self.initial_slots[position].recency)
        self._loop_slots = damaged + intact

    def _read(self, file: DiskFile, cluster: int) -> None:
        """Fill `initial_slots`. Keep the file open only if it has the right size and every slot can be read."""
        is_whole = file.size() == _SLOT_COUNT * SUPERBLOCK_SLOT_BYTES
        for position in range(_SLOT_COUNT):
            try:
                data = file.pread(SUPERBLOCK_SLOT_BYTES, position * SUPERBLOCK_SLOT_BYTES)
                if (slot := try_read_superblock_slot(data, MIRROR_NAME, cluster)) is not None:
                    self.initial_slots[position] = slot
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
            page = slot.encode().ljust(SUPERBLOCK_SLOT_BYTES, b"\0")
            save_durably(self._disk, MIRROR_NAME, page * _SLOT_COUNT)
            self._file = self._disk.open(MIRROR_NAME)
            return
        offset = _take_next_offset(self._loop_slots)
        try:
            # A copy-on-write file system needs space even to overwrite.
            write_using_reserve(self._disk, SUPERBLOCK_SLOT_BYTES, lambda: self.file.pwrite(slot.encode(), offset))
            self._file.fdatasync()
        except DiskFullError as error:
            # DiskFullError would mean that nothing has changed, but the caller has changed another file already.
            raise StorageError(f"{error}, and the reserve is used up", advice="Free some space") from error

    def next_write(self, slot: SuperblockSlot) -> MirrorWrite:
        """Return the write that stores `slot` at the fsync thread's next position. Nothing is written yet."""
        # The thread may begin with either of its slots, because `store` has put the latest state into another one.
        return MirrorWrite(file=self.file, offset=_take_next_offset(self._thread_slots), slot=slot, data=slot.encode())

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


def _take_next_offset(slots: list[int]) -> int:
    """Return the offset of the first of two slots, and put the other one first."""
    offset = slots[0] * SUPERBLOCK_SLOT_BYTES
    slots.reverse()
    return offset
