"""What `raftpay standby rejoin` leaves in the data directory of a node whose cluster file has no [standby].

A node may not write its cluster file. The note counts while [backup] names the same target, so naming another one ends
it, as removing the section would.
"""

from pathlib import Path
from typing import Final

from raftpay.storage.disk import Disk, RealDisk
from raftpay.storage.files import read_whole, save_durably

_STANDBY_SOURCE_NAME: Final = "standby-source"
_STANDBY_KEY_NAME: Final = "backup.identity"


def save_standby_key(disk: Disk, key: bytes) -> None:
    """key: the file that reads the backup."""
    save_durably(disk, _STANDBY_KEY_NAME, key)


def save_standby_source(disk: Disk, source: str) -> None:
    save_durably(disk, _STANDBY_SOURCE_NAME, source.encode())


def is_standby_of(disk: Disk, target: str) -> bool:
    return disk.exists(_STANDBY_SOURCE_NAME) and read_whole(disk, _STANDBY_SOURCE_NAME) == target.encode()


def standby_key_path(disk: RealDisk) -> Path | None:
    return disk.root / _STANDBY_KEY_NAME if disk.exists(_STANDBY_KEY_NAME) else None
