"""A simulated disk: an in-memory folder tree that can lose power, corrupt sectors and bits, fill up and slow down.

Tests and the simulator use `SimDisk` in place of `RealDisk`. A file is a bytearray plus the list of its unsynced
writes, so an operation takes microseconds. A simulated power failure has these effects:

- In each sector, independently, any prefix of the unsynced writes survives. The next write may survive in part, up to a
  word boundary, because the kernel can write a page back while data is still being copied into it.
- A file whose size was not synced gets either the old or the new size.
- Any subset, or any prefix, of the unsynced folder operations survives, each atomically. A rename within a folder is
  one operation, and a rename between folders is two.

The same seed and the same calls always give the same losses.
"""

import random
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from raftpay.core.storage.disk import SECTOR_BYTES, DiskFile, unreadable_error
from raftpay.errors import DiskFullError, StorageError

# Writes are torn only at multiples of this size, because a processor stores this many bytes atomically.
WORD_BYTES = 8
# A disk with at least this capacity never fills up.
PLENTY_BYTES = 1 << 40
# A function that takes the file and offset of a misdirected write, and returns where the write really lands, or None if
# the write is lost.
Landing = Callable[[str, int], tuple[str, int] | None]


class PowerLossError(Exception):
    """Raised by `SimDisk.interrupt` to abort the code under test as a power failure would. Call `crash` afterwards."""


@dataclass(frozen=True, slots=True)
class SimDelays:
    sync_s: float = 0.0  # The duration of one fdatasync or folder fsync.
    byte_s: float = 0.0  # The time to read or write one byte.


class _Inode:
    """The content of one simulated file, with its unsynced writes and injected faults."""

    __slots__ = (
        "bad_sectors",
        "data",
        "is_renewed",
        "is_spoiled",
        "renewed",
        "size",
        "synced_size",
        "unsynced",
        "wrong",
    )

    def __init__(self) -> None:
        # The content as processes see it, without trailing zeros. `size` includes those zeros.
        self.data = bytearray()
        self.size = 0
        self.synced_size = 0
        # The writes since the last fdatasync, as (offset, bytes before, bytes written).
        self.unsynced: list[tuple[int, bytes, bytes]] = []
        # These sectors are unreadable until they are rewritten.
        self.bad_sectors: set[int] = set()
        # The bad sectors that have been rewritten since the last fdatasync.
        self.renewed: set[int] = set()
        # Maps the offset of each corrupt byte to the value that a fault-free disk would have there.
        self.wrong: dict[int, int] = {}
        # `is_renewed` is true if corrupt bytes were rewritten since the last fdatasync. `is_spoiled` is true if the
        # power failed during such a rewrite, so that the correct content is unknown.
        self.is_renewed = self.is_spoiled = False

    @property
    def is_damaged(self) -> bool:
        return bool(self.wrong or self.bad_sectors or self.renewed or self.is_renewed or self.is_spoiled)

    def read(self, size: int, offset: int) -> bytes:
        size = max(0, min(size, self.size - offset))
        data = bytes(self.data[offset : offset + size])
        return data if len(data) == size else data.ljust(size, b"\0")

    def put(self, data: bytes, offset: int) -> None:
        """Silently corrupt the file by overwriting it with `data` at `offset`."""
        stop = offset + len(data)
        if stop > len(self.data):
            self.data.extend(bytes(stop - len(self.data)))
        right = bytes(self.wrong.get(place, self.data[place]) for place in range(offset, stop))
        self.data[offset:stop] = data
        self.miss(right, offset)

    def miss(self, data: bytes, offset: int) -> None:
        """Mark as corrupt each byte from `offset` on that differs from `data`, which is what should be there."""
        for place, byte in enumerate(data, offset):
            if byte != (self.data[place] if place < len(self.data) else 0):
                self.wrong[place] = byte
            else:
                self.wrong.pop(place, None)

    def write(self, data: bytes, offset: int) -> None:
        stop = offset + len(data)
        end = len(self.data)
        if offset == end:
            self.unsynced.append((offset, bytes(len(data)), bytes(data)))
            self.data += data
        else:
            if stop > end:
                self.data.extend(bytes(stop - end))
            self.unsynced.append((offset, bytes(self.data[offset:stop]), bytes(data)))
            self.data[offset:stop] = data
        self.size = max(self.size, stop)
        if self.wrong or self.bad_sectors:
            self._clear_faults(offset, stop)

    def _clear_faults(self, offset: int, stop: int) -> None:
        """Clear the faults in a range that was overwritten. The repair is durable only after the next sync."""
        renewed = self.bad_sectors.intersection(_sectors(offset, stop))
        self.bad_sectors -= renewed
        self.renewed |= renewed
        for place in [place for place in self.wrong if offset <= place < stop]:
            del self.wrong[place]
            self.is_renewed = True

    def truncate(self, size: int) -> None:
        if size < len(self.data):
            self.write(bytes(len(self.data) - size), size)
        self.size = size

    def sync(self) -> None:
        self.unsynced.clear()
        self.synced_size = self.size
        self.renewed.clear()
        self.is_renewed = False

    def synced_content(self) -> bytes:
        data = bytearray(self.data)
        for offset, before, _ in reversed(self.unsynced):
            data[offset : offset + len(before)] = before
        return bytes(data[: self.synced_size]).ljust(self.synced_size, b"\0")

    def crash(self, rng: random.Random, tears: random.Random) -> None:
        """Undo all unsynced writes, and then redo those that survive a power failure.

        `tears` chooses where the first lost write of each sector breaks off, and `rng` makes the other choices.
        """
        data = self.data
        for offset, before, _ in reversed(self.unsynced):
            data[offset : offset + len(before)] = before
        survival_chance = rng.choice((0.0, 1.0, rng.random()))
        torn_sectors: set[int] = set()
        for offset, _, written in self.unsynced:
            stop = offset + len(written)
            for sector in range(offset // SECTOR_BYTES, -(-stop // SECTOR_BYTES)):
                if sector in torn_sectors:
                    continue
                start = max(offset, sector * SECTOR_BYTES)
                end = min(stop, (sector + 1) * SECTOR_BYTES)
                if rng.random() >= survival_chance:
                    torn_sectors.add(sector)
                    tear_offset = tears.choice((start, tears.randint(start, end)))
                    end = max(start, tear_offset // WORD_BYTES * WORD_BYTES)
                data[start:end] = written[start - offset : end - offset]
        self.size = rng.choice((self.synced_size, self.size))
        del data[self.size :]
        # A bad sector whose rewrite did not survive is bad again.
        self.bad_sectors |= self.renewed & torn_sectors
        self.is_spoiled |= self.is_renewed or any(
            offset <= place < offset + len(written) for offset, _, written in self.unsynced for place in self.wrong
        )
        self.sync()


class SimFile:
    """An open file of a `SimDisk`. It becomes unusable when the disk crashes."""

    __slots__ = ("_disk", "_inode", "_opened_at_crashes", "name")

    def __init__(self, disk: SimDisk, inode: _Inode, name: str) -> None:
        self._disk = disk
        self._inode = inode
        self._opened_at_crashes = disk.crashes
        self.name = name

    def pread(self, size: int, offset: int) -> bytes:
        self._check_alive()
        disk = self._disk
        inode = self._inode
        data = inode.read(size, offset)
        if inode.wrong and any(offset <= place < offset + len(data) for place in inode.wrong):
            disk.has_read_damage = True
        if inode.bad_sectors:
            bad = inode.bad_sectors.intersection(_sectors(offset, offset + len(data)))
            if bad:
                disk.has_read_damage = True
                raise unreadable_error(self.name, max(offset, min(bad) * SECTOR_BYTES), "Input/output error")
        if disk.delays.byte_s:
            disk.spend(len(data) * disk.delays.byte_s)
        return data

    def pwrite(self, data: bytes, offset: int) -> None:
        self._check_alive()
        disk = self._disk
        inode = self._inode
        error = disk.step()
        if error is not None:
            # An interrupted write still stores a random prefix, which ends at a sector boundary.
            stop = disk.rng.randint(offset, offset + len(data)) // SECTOR_BYTES * SECTOR_BYTES
            inode.write(data[: max(0, stop - offset)], offset)
            raise error
        if disk.delays.byte_s:
            disk.spend(len(data) * disk.delays.byte_s)
        if offset + len(data) > inode.size:
            disk.check_space(offset + len(data) - inode.size, self.name)
        if disk.try_misdirect(self.name, data, offset):
            inode.size = max(inode.size, offset + len(data))
            inode.miss(data, offset)
        else:
            inode.write(data, offset)

    def begin_flush(self, size: int, offset: int, *, keeps_cached: bool = False) -> None:
        """Do nothing, because any unsynced write may survive a simulated power loss, with or without an early flush."""

    def preallocate(self, size: int) -> None:
        self._check_alive()
        self._disk.check_step()
        if size > self._inode.size:
            self._disk.check_space(size - self._inode.size, self.name)
            self._inode.size = size

    def fdatasync(self) -> None:
        self._check_alive()
        self._disk.check_step()
        self._disk.spend(self._disk.delays.sync_s)
        self._inode.sync()

    def truncate(self, size: int) -> None:
        self._check_alive()
        self._disk.check_step()
        self._inode.truncate(size)

    def size(self) -> int:
        return self._inode.size

    def close(self) -> None:
        # There is nothing to release, and using a closed file is not detected. Closing even lifts the check for a
        # crash.
        self._opened_at_crashes = self._disk.crashes

    def _check_alive(self) -> None:
        if self._opened_at_crashes != self._disk.crashes:
            raise StorageError(f"{self.name} was opened before the power loss")


class SimDisk:
    """Implements `Disk` in memory, with faults that are drawn from `seed`.

    The simulated duration of each operation is added to `elapsed_s` and passed to `on_delay`. `on_interruption` is
    called before an error scheduled by `interrupt` is raised.
    """

    def __init__(
        self,
        seed: int = 0,
        *,
        capacity_bytes: int = 1 << 50,
        delays: SimDelays | None = None,
        on_delay: Callable[[float], None] | None = None,
        on_interruption: Callable[[], None] | None = None,
    ) -> None:
        self._seed = seed
        self.rng = random.Random(seed)
        # The space for all files together. A test may change it at any time.
        self.capacity_bytes = capacity_bytes
        self.delays = delays or SimDelays()
        self.elapsed_s = 0.0
        # The scheduled misdirected write: how many writes precede it, where it lands, and which writes qualify.
        self._misdirection: tuple[int, Landing, Callable[[str, int], bool]] | None = None
        # `operations` counts the disk changes, so that `interrupt` can fail a given one. `strikes` counts corruptions.
        self.operations = self.strikes = 0
        # Whether a node has kept derived files in memory because this disk was full. A crash loses those.
        self.has_spilled = False
        # The files whose repair a scrubber has begun and not finished, also before a crash.
        self.in_repair: set[str] = set()
        # Whether a read has met corrupt or unreadable bytes since this was last reset.
        self.has_read_damage = False
        self.crashes = 0
        self._on_delay = on_delay
        self._on_interruption = on_interruption
        # The value of `operations` at which `interrupt` has scheduled an error, and that error.
        self._interruption: tuple[int, Exception] | None = None
        # The files by name, as processes see them. `_synced_names` has the names that are durable.
        self._names: dict[str, _Inode] = {}
        # The files that a fault has deleted. Each counts as damaged until it is back.
        self._lost: set[str] = set()
        self._synced_names: dict[str, _Inode] = {}
        # The unsynced folder operations, in order. Each maps a name to its new file, or to None if it was removed.
        self._unsynced: list[dict[str, _Inode | None]] = []

    def open(self, name: str) -> SimFile:
        if name not in self._names:
            raise StorageError(f"opening {name}: No such file or directory")
        return SimFile(self, self._names[name], name)

    def open_uncached(self, name: str) -> SimFile:
        return self.open(name)

    def create(self, name: str) -> SimFile:
        self.check_step()
        if name in self._names:
            raise StorageError(f"creating {name}: File exists")
        self.check_space(1, name)
        self._change({name: _Inode()})
        return self.open(name)

    def exists(self, name: str) -> bool:
        return name in self._names

    def list(self, folder: str = "") -> list[str]:
        prefix = f"{folder}/" if folder else ""
        return sorted({name[len(prefix) :].split("/")[0] for name in self._names if name.startswith(prefix)})

    def make_folder(self, folder: str) -> None:
        """Do nothing, because a simulated folder is only a prefix of file names. It is durable once a file in it is."""

    def rename(self, old: str, new: str) -> None:
        self.check_step()
        inode = self._names[old]
        if new.rpartition("/")[0] == old.rpartition("/")[0]:
            self._change({new: inode, old: None})
            return
        # A rename between folders is two operations, and a power failure may keep only one of them.
        self._change({new: inode})
        self._change({old: None})

    def remove(self, name: str) -> None:
        self.check_step()
        if name not in self._names:
            raise StorageError(f"removing {name}: No such file or directory")
        self._change({name: None})

    def fsync_folder(self, folder: str = "") -> None:
        self.check_step()
        self.spend(self.delays.sync_s)
        still_unsynced = []
        for change in self._unsynced:
            if all(name.rpartition("/")[0] == folder for name in change):
                _apply(change, self._synced_names)
            else:
                still_unsynced.append(change)
        self._unsynced = still_unsynced

    def free_bytes(self) -> int:
        return max(0, self.capacity_bytes - sum(inode.size for inode in self._names.values()))

    def prepare(self, name: str, size: int, *, is_filled: bool = True) -> SimPreallocation:
        return SimPreallocation(self, name, size)

    def discard(self, files: Sequence[DiskFile]) -> Callable[[], None]:
        for file in files:
            with suppress(StorageError):
                self.remove(file.name)
            file.close()
        return lambda: None

    def random_u32(self) -> int:
        return self.rng.getrandbits(32)

    def is_synced(self, name: str, stop: int | None = None) -> bool:
        """Return whether the file's name and its bytes before `stop` (all bytes if None) would survive a power loss."""
        inode = self._names.get(name)
        if inode is None or self._synced_names.get(name) is not inode:
            return False
        unsynced = inode.unsynced
        return not unsynced or (stop is not None and all(offset >= stop for offset, _, _ in unsynced))

    def used_bytes(self, name: str) -> int:
        """Return the length of the part of the file that has been written, which leaves out preallocated space."""
        return min(len(self._names[name].data), self._names[name].size)

    def files(self) -> dict[str, bytes]:
        """Return the content of every file by its name, as a process would read it."""
        return {name: inode.read(inode.size, 0) for name, inode in sorted(self._names.items())}

    def synced_files(self) -> dict[str, bytes]:
        """Return the files as the worst power failure would leave them, which loses every unsynced change."""
        return {name: inode.synced_content() for name, inode in sorted(self._synced_names.items())}

    def put_files(self, files: Mapping[str, bytes], *, damaged: Collection[str] = ()) -> None:
        """Durably create or replace these files.

        A name in `damaged` counts as a corrupt file if it is in `files`, and as a lost file if it is not.
        """
        self._lost.update(name for name in damaged if name not in files)
        for name, content in files.items():
            inode = _Inode()
            inode.is_spoiled = name in damaged
            inode.data += content.rstrip(b"\0")
            inode.size = inode.synced_size = len(content)
            self._names[name] = self._synced_names[name] = inode

    def crash(self) -> None:
        """Simulate a power failure and restart: open files become unusable, and some unsynced changes are lost."""
        self._interruption = None
        self.crashes += 1
        way = self.rng.choice(("prefix", "any"))
        if way == "prefix":
            survivors = self._unsynced[: self.rng.randint(0, len(self._unsynced))]
        else:
            survivors = [change for change in self._unsynced if self.rng.random() < 0.5]
        for change in survivors:
            _apply(change, self._synced_names)
        self._unsynced = []
        self._names = dict(self._synced_names)
        # A separate generator decides where writes tear, so that those draws do not shift the disk's other draws.
        tears = random.Random(f"tears {self._seed} {self.crashes}")
        for inode in self._names.values():
            inode.crash(self.rng, tears)

    def interrupt(self, after: int, error: Exception | None) -> None:
        """Schedule `error` to be raised once, after `after` more changes to the disk. None cancels the schedule.

        If the failing change is a write, part of it is done before the error is raised.
        """
        self._interruption = None if error is None else (self.operations + after + 1, error)

    def flip_bit(self, name: str, offset: int, bit: int = 0) -> None:
        """Silently flip one bit of a file. The offset must be within the file."""
        inode = self._names[name]
        assert offset < inode.size, (name, offset, inode.size)
        self.strikes += 1
        byte = inode.data[offset] if offset < len(inode.data) else 0
        inode.put(bytes((byte ^ 1 << bit,)), offset)

    def fail_sectors(self, name: str, offset: int, size: int) -> None:
        """Make the sectors that hold this byte range of the file unreadable until they are rewritten."""
        self.strikes += 1
        inode = self._names[name]
        inode.bad_sectors.update(_sectors(offset, min(offset + size, inode.size)))

    def lose(self, name: str) -> None:
        """Delete a file for good, as a repair of the file system might."""
        self.strikes += 1
        self._lost.add(name)
        self._names.pop(name, None)
        self._synced_names.pop(name, None)
        for change in self._unsynced:
            change.pop(name, None)

    # ---- inspecting the injected faults

    def damaged(self) -> set[str]:
        """Return the names of the files that are corrupt, or could be after a power failure."""
        known = [self._names.items(), self._synced_names.items(), *(change.items() for change in self._unsynced)]
        corrupt = {name for items in known for name, inode in items if inode is not None and inode.is_damaged}
        return corrupt | (self._lost - self._names.keys())

    @property
    def has_damage(self) -> bool:
        """Return whether any file that exists is corrupt."""
        return not self.damaged().isdisjoint(self._names)

    def is_damaged_within(self, name: str, start: int, stop: int) -> bool:
        """Return whether any byte of the file in [start, stop) is corrupt or unreadable now."""
        inode = self._names[name]
        return any(start <= place < stop for place in inode.wrong) or not inode.bad_sectors.isdisjoint(
            _sectors(start, stop)
        )

    def is_damaged(self, name: str) -> bool:
        """Return whether the file is corrupt, or could be after a power failure, or was deleted by `lose`."""
        inode = self._names.get(name)
        return name in self._lost if inode is None else inode.is_damaged

    def undamaged_bytes(self, name: str) -> bytes | None:
        """Return the content that the file would have on a fault-free disk, or None if that is unknown."""
        inode = self._names.get(name)
        if inode is None or inode.is_spoiled:
            return None
        data = bytearray(inode.read(inode.size, 0))
        for place, byte in inode.wrong.items():
            if place < len(data):
                data[place] = byte
        return bytes(data)

    def misdirect(
        self,
        after: int,
        landing: Landing | None,
        is_wanted: Callable[[str, int], bool] = lambda name, offset: True,
    ) -> None:
        """Schedule one write, after `after` correct ones, to land silently in the wrong place.

        `landing` returns where the write goes, or None to drop it. `is_wanted` says whether a write may be chosen. Both
        are called with the write's file and offset. Passing None for `landing` cancels the schedule.
        """
        self._misdirection = None if landing is None else (after, landing, is_wanted)

    def try_misdirect(self, name: str, data: bytes, offset: int) -> bool:
        """Misdirect this write if it is the scheduled one, and return whether that happened."""
        if self._misdirection is None:
            return False
        writes_before, landing, is_wanted = self._misdirection
        if writes_before > 0:
            self._misdirection = (writes_before - 1, landing, is_wanted)
            return False
        if not is_wanted(name, offset):
            return False
        self._misdirection = None
        self.strikes += 1
        place = landing(name, offset)
        if place is not None:
            inode = self._names[place[0]]
            inode.put(data[: max(0, inode.size - place[1])], place[1])
        return True

    def step(self) -> Exception | None:
        """Count one change to the disk. Return the error that `interrupt` has scheduled for it, if any."""
        self.operations += 1
        if self._interruption is not None and self.operations == self._interruption[0]:
            error = self._interruption[1]
            self._interruption = None
            if self._on_interruption is not None:
                self._on_interruption()
            return error
        return None

    def check_step(self) -> None:
        error = self.step()
        if error is not None:
            raise error

    def check_space(self, size: int, name: str) -> None:
        # Summing the file sizes is slow, so it is skipped on a disk too large to fill up.
        if self.capacity_bytes < PLENTY_BYTES and size > self.free_bytes():
            raise DiskFullError(f"{name}: no room for {size} bytes on the simulated disk")

    def spend(self, seconds: float) -> None:
        if seconds:
            self.elapsed_s += seconds
            if self._on_delay is not None:
                self._on_delay(seconds)

    def _change(self, change: dict[str, _Inode | None]) -> None:
        self._unsynced.append(change)
        _apply(change, self._names)


class SimPreallocation:
    """Preallocates a simulated file at once. As with `RealPreallocation`, any error is raised by `take`."""

    def __init__(self, disk: SimDisk, name: str, size: int) -> None:
        self._disk = disk
        self._file: SimFile | None = None
        self._error: StorageError | None = None
        try:
            self._file = disk.create(name)
            self._file.preallocate(size)
        except StorageError as error:
            self._error = error

    def take(self, *, waits: bool = False) -> SimFile:
        if self._error is not None:
            self.cancel()
            raise self._error
        assert self._file is not None
        return self._file

    def is_name_durable(self) -> bool:
        return False

    def cancel(self) -> None:
        if self._file is not None:
            self._file.close()
            self._disk.remove(self._file.name)
            self._file = None


def _sectors(start: int, stop: int) -> range:
    """Return the numbers of the sectors that overlap the byte range [start, stop)."""
    return range(start // SECTOR_BYTES, -(-stop // SECTOR_BYTES))


def _apply(change: dict[str, _Inode | None], names: dict[str, _Inode]) -> None:
    """Carry out a folder operation on the mapping `names`. A file of None removes its name."""
    for name, inode in change.items():
        if inode is None:
            names.pop(name, None)
        else:
            names[name] = inode
