"""The journal's marks: one small preallocated file with three slots.

It has what the records cannot say of themselves: the salt of their crcs, which segments are compacted away, a
truncation that may be incomplete, how far the journal was synced, and how far it was known to be committed. Only
journal.py and journal_recovery.py use it. The valid slot with the highest sequence counts, a hint before a promise.

A promise (`store_durably`) is written to the first two slots and synced after each, so that neither a torn write nor a
flipped bit brings back an older state. A hint (`store`) is not synced: it always survives a killed process, and a power
failure once the kernel has written it back. It has its own slot, because a power failure may leave half of it. It has
the sequence of the promise before it: earlier releases do not know this slot, and whatever they promise is newer.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from raftpay.errors import CorruptionError, DiskFullError, StorageError
from raftpay.storage.disk import Disk, DiskFile
from raftpay.storage.journal_format import (
    REBUILD_ADVICE,
    SUPERBLOCK_SLOT_BYTES,
    SuperblockSlot,
    check_cluster,
    check_version,
    decode_superblock_slot,
)
from raftpay.storage.segment import segment_number

SUPERBLOCK_NAME = "journal/marks"
_DURABLE_SLOTS: Final = (0, 1)
_HINT_SLOT: Final = 2


class Superblock:
    """The file, and its newest content as `now`."""

    __slots__ = ("_file", "_promises", "now")

    def __init__(self, file: DiskFile, now: SuperblockSlot, promises: Sequence[int] = _DURABLE_SLOTS) -> None:
        self._file = file
        self._promises = promises  # both slots; the first one may be damaged
        self.now = now

    @classmethod
    def create(cls, disk: Disk, cluster: int) -> "Superblock":
        """Create the file, durably; replaces an incomplete one.

        Raises CorruptionError if there are segments: the marks are created before the first one, so they have been
        lost.
        """
        if any(segment_number(name) is not None for name in disk.list("journal")):
            raise CorruptionError(
                f"{SUPERBLOCK_NAME} is missing or was never completed, but there are segments. {REBUILD_ADVICE}"
            )
        if disk.exists(SUPERBLOCK_NAME):
            disk.remove(SUPERBLOCK_NAME)
        file = disk.create(SUPERBLOCK_NAME)
        file.preallocate(3 * SUPERBLOCK_SLOT_BYTES)
        superblock = cls(file, SuperblockSlot(0, cluster, disk.random_u32(), 1, 0, 0, 0))
        superblock.store_durably()
        disk.fsync_folder("journal")
        return superblock

    @classmethod
    def open(cls, disk: Disk, cluster: int) -> "Superblock | None":
        """The file, or None if none was ever completed.

        Raises CorruptionError, FormatVersionError, and DataDirectoryError if it belongs to another cluster.
        """
        if not disk.exists(SUPERBLOCK_NAME):
            return None
        file = disk.open(SUPERBLOCK_NAME)
        try:
            parts = [
                file.pread(SUPERBLOCK_SLOT_BYTES, place * SUPERBLOCK_SLOT_BYTES)
                for place in (*_DURABLE_SLOTS, _HINT_SLOT)
            ]
            found = {
                place: known for place, part in enumerate(parts) if (known := decode_superblock_slot(part)) is not None
            }
            for version, slot in found.values():
                check_version(SUPERBLOCK_NAME, version)
                check_cluster(SUPERBLOCK_NAME, slot.cluster, cluster)
            if found.keys().isdisjoint(_DURABLE_SLOTS) and all(any(parts[place]) for place in _DURABLE_SLOTS):
                raise CorruptionError(
                    f"{SUPERBLOCK_NAME}: both slots (bytes 0 and {SUPERBLOCK_SLOT_BYTES}) are damaged. {REBUILD_ADVICE}"
                )
        except StorageError:
            file.close()
            raise
        if not found:
            file.close()
            return None
        age = {place: slot.sequence for place, (_, slot) in found.items()}
        newest = max(age, key=lambda place: (age[place], place))
        return cls(file, found[newest][1], sorted(_DURABLE_SLOTS, key=lambda place: age.get(place, -1)))

    def store(self, **changes: int) -> None:
        """Write these fields as a hint, which may be lost."""
        self.now = replace(self.now, **changes)
        try:
            self._write(_HINT_SLOT)
        except DiskFullError:
            # Only a copy-on-write filesystem can be full here. A lost hint costs nothing but knowledge.
            return

    def store_durably(self, **changes: int) -> None:
        """Write both promise slots, one after the other, each synced."""
        for place in self._promises:
            self.now = replace(self.now, sequence=self.now.sequence + 1, **changes)
            self._write(place)
            self._file.fdatasync()

    def _write(self, place: int) -> None:
        self._file.pwrite(self.now.encode(), place * SUPERBLOCK_SLOT_BYTES)

    @property
    def file(self) -> DiskFile:
        return self._file

    def close(self) -> None:
        self._file.close()
