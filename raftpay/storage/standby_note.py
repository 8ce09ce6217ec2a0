"""What `raftpay standby rejoin` leaves in the data directory of a node whose cluster file has no [standby].

A node may not write its cluster file. The note counts while [backup] names the same target, so naming another one ends
it, as removing the section would.
"""

from pathlib import Path
from typing import Final

from raftpay.storage.disk import Disk, RealDisk
from raftpay.storage.files import read_whole, save_durably

_SOURCE: Final = "standby-source"
_KEY: Final = "backup.identity"


def note_key(disk: Disk, key: bytes) -> None:
    """key: the file that reads the backup."""
    save_durably(disk, _KEY, key)


def note_source(disk: Disk, source: str) -> None:
    save_durably(disk, _SOURCE, source.encode())


def follows(disk: Disk, target: str) -> bool:
    return disk.exists(_SOURCE) and read_whole(disk, _SOURCE) == target.encode()


def noted_key(disk: RealDisk) -> Path | None:
    return disk.root / _KEY if disk.exists(_KEY) else None
