"""The journal's superblock: a small preallocated file (`journal/marks`) with three copies, or *slots*, of metadata.

The metadata is the salt of the records' crcs, which segments are compacted away, any unfinished truncation, and how far
the journal was synced and committed. The valid slot with the highest sequence number is current. The third slot wins a
tie.

`store_durably` writes the first two slots and syncs after each, so that neither a torn write nor a flipped bit brings
back an older state. `store` writes only the third slot, without a sync. That write survives a killed process, but a
power failure may tear it. `store` does not raise the sequence number, because earlier releases ignore the third slot,
and their next durable write must take precedence over it.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from raftpay.errors import CorruptionError, DiskFullError, StorageError
from raftpay.storage.advice import REBUILD_ADVICE
from raftpay.storage.disk import Disk, DiskFile
from raftpay.storage.journal_format import (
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
    """The open superblock file, which stores the journal's metadata. `now` is its current content."""

    __slots__ = ("_durable_slots", "_file", "now")

    def __init__(self, file: DiskFile, now: SuperblockSlot, durable_slots: Sequence[int] = _DURABLE_SLOTS) -> None:
        self._file = file
        self._durable_slots = (
            durable_slots  # Durable writes go to these two slots in this order, the older or damaged one first.
        )
        self.now = now

    @classmethod
    def create(cls, disk: Disk, cluster: int) -> "Superblock":
        """Durably create the superblock, replacing an incomplete one.

        Raises CorruptionError if segments exist: the superblock is created before them, so it must have been lost.
        """
        if any(segment_number(name) is not None for name in disk.list("journal")):
            raise CorruptionError(
                f"{SUPERBLOCK_NAME} is missing or was never completed, but there are segments", advice=REBUILD_ADVICE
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
        """Open the superblock, or return None if it was never completely written.

        Raises DataDirectoryError for another cluster's file. May also raise CorruptionError or FormatVersionError.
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
                    f"{SUPERBLOCK_NAME}: both slots (bytes 0 and {SUPERBLOCK_SLOT_BYTES}) are damaged",
                    advice=REBUILD_ADVICE,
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
        """Update these fields without an fsync, so that a power failure may lose the update."""
        self.now = replace(self.now, **changes)
        try:
            self._write(_HINT_SLOT)
        except DiskFullError:
            # The file is preallocated, so this happens only on copy-on-write file systems. The update is optional.
            return

    def store_durably(self, **changes: int) -> None:
        """Update these fields durably. Two copies are written and synced in turn, so that a crash leaves one intact."""
        for place in self._durable_slots:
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
