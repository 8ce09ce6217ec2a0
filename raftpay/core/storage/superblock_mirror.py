"""The file `journal-marks`: a copy of the journal's superblock that is synced before anything is acknowledged.

The *superblock* is the journal's file of metadata (superblock.py), and this copy is its *mirror*. The mirror records
the last synced entry and the node's latest term and vote, and is stored apart from the journal and the hard state file.
So a node notices if either of those has lost data, even if it is gone altogether or was replaced by an older version.
If only the mirror is lost, no data is missing, and the mirror is written anew.

The file has four *slots* of one page each, and each slot holds a whole copy of the metadata. The fsync thread
alternates between the first two, and the event loop between the other two. So an interrupted write never destroys the
latest state. A directory may have gone back to a release that ignores the file. That raises the superblock's sequence
number at each start, so the mirror's slots count as outdated afterwards.

Two *copy areas* follow the slots. If a sync has few enough records, the fsync thread writes a copy of them to one of
these areas in turn, instead of a slot (tail_copy.py). Closing the journal brings the slots up to date, so a stopped
node has a second record of its last sync. Without the areas, as on a full disk, every sync writes a slot.
"""

from typing import Final

from msgspec import Struct

from raftpay.core.storage.atomic_files import save_durably
from raftpay.core.storage.disk import Disk, DiskFile
from raftpay.core.storage.disk_space import write_using_reserve
from raftpay.core.storage.journal_format import SUPERBLOCK_SLOT_BYTES, SuperblockSlot, try_read_superblock_slot
from raftpay.core.storage.tail_copy import COPY_BYTES_MAX, TailCopy, decode_tail_copy
from raftpay.errors import DiskFullError, StorageError, UnreadableError

MIRROR_NAME: Final = "journal-marks"
_THREAD_SLOTS: Final[tuple[int, int]] = (0, 1)
_LOOP_SLOTS: Final[tuple[int, int]] = (2, 3)
_SLOT_COUNT: Final = 4
_SLOTS_BYTES: Final = _SLOT_COUNT * SUPERBLOCK_SLOT_BYTES
_COPY_OFFSETS: Final[tuple[int, int]] = (_SLOTS_BYTES, _SLOTS_BYTES + COPY_BYTES_MAX)
_FILE_BYTES: Final = _SLOTS_BYTES + 2 * COPY_BYTES_MAX


class MirrorWrite(Struct, frozen=True):
    """What the fsync thread must write and sync. `slot` is the metadata once that and the entries are durable."""

    file: DiskFile
    offset: int
    slot: SuperblockSlot
    data: bytes
    # True if `data` is a copy of the entries. Otherwise it is `slot`, and must wait until the entries are durable.
    is_copy: bool = False


class SuperblockMirror:
    """The open mirror file. Call `store` at least once before `next_write`."""

    def __init__(self, disk: Disk, cluster: int) -> None:
        """Raises FormatVersionError, or DataDirectoryError for another cluster's file."""
        self._disk = disk
        # The valid slots that the file had when it was opened, by position.
        self.initial_slots: dict[int, SuperblockSlot] = {}
        # What the copy areas held when the file was opened.
        self._initial_areas: list[bytes] = []
        self._copy_offsets = list(_COPY_OFFSETS)
        self.has_copy_areas = False
        # True once a sync has used a copy, after which the slots may lag behind.
        self.has_copied = False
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
        """Read the slots and copy areas. Keep the file open only if it has all slots, and everything can be read."""
        is_whole = _SLOTS_BYTES <= file.size() <= _FILE_BYTES
        for offset in (*range(0, _SLOTS_BYTES, SUPERBLOCK_SLOT_BYTES), *_COPY_OFFSETS):
            try:
                if offset in _COPY_OFFSETS:
                    self._initial_areas.append(file.pread(COPY_BYTES_MAX, offset))
                    continue
                data = file.pread(SUPERBLOCK_SLOT_BYTES, offset)
                if (slot := try_read_superblock_slot(data, MIRROR_NAME, cluster)) is not None:
                    self.initial_slots[offset // SUPERBLOCK_SLOT_BYTES] = slot
            except UnreadableError:
                is_whole = False
            except StorageError:
                file.close()
                raise
        if is_whole:
            self._file = file
        else:
            file.close()

    def initial_copy_beyond(self, slot: SuperblockSlot) -> TailCopy | None:
        """Return the newest copy that the file had when it was opened, if that is of a later sync than `slot`."""
        copies = filter(None, (decode_tail_copy(area, slot.salt) for area in self._initial_areas))
        later = [copy for copy in copies if copy.sequence == slot.sequence and copy.synced_index > slot.synced_index]
        return max(later, key=lambda copy: copy.synced_index, default=None)

    def allocate_copy_areas(self) -> None:
        """Add the copy areas if the file lacks them, and the disk has space."""
        if self.file.size() < _FILE_BYTES:
            try:
                self.file.preallocate(_FILE_BYTES)
            except DiskFullError:
                return
            self.file.fdatasync()
        self.has_copy_areas = True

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

    def next_copy_write(self, slot: SuperblockSlot, copy: TailCopy) -> MirrorWrite:
        """Like `next_write`, but store `copy` in the next copy area."""
        self.has_copied = True
        self._copy_offsets.reverse()
        return MirrorWrite(self.file, self._copy_offsets[1], slot, copy.encode(slot.salt), is_copy=True)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


def _take_next_offset(slots: list[int]) -> int:
    """Return the offset of the first of two slots, and put the other one first."""
    offset = slots[0] * SUPERBLOCK_SLOT_BYTES
    slots.reverse()
    return offset
