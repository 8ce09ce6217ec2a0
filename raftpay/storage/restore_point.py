"""The notes that a point-in-time restore or `raftpay recover` leaves in each data directory.

`raftpay reconcile` learns from the first that later payments were left out on purpose, and a node from either that it
is no standby. They are not replicated, because nodes of all releases must agree on the replicated state. A node that is
rebuilt from its peers has no note.
"""

from typing import Final

from raftpay.storage.disk import Disk
from raftpay.storage.files import read_whole, save_durably

_RESTORE_POINT_NAME: Final = "restored-to"
_RECOVERED_NAME: Final = "recovered"


def save_restore_point(disk: Disk, point: str) -> None:
    """point: the option as it was given, such as "--before ID"."""
    save_durably(disk, _RESTORE_POINT_NAME, f"{point}\n".encode())


def save_recovered(disk: Disk) -> None:
    save_durably(disk, _RECOVERED_NAME, b"from the disks of a cluster that lost its quorum\n")


def may_be_standby(disk: Disk) -> bool:
    """False if the operator chose where this ledger ends. A cluster that was a standby once still has [standby]."""
    return not disk.exists(_RESTORE_POINT_NAME) and not disk.exists(_RECOVERED_NAME)


def read_restore_point(disk: Disk) -> str:
    """Returns "" if there is no note. Raises StorageError."""
    return (
        read_whole(disk, _RESTORE_POINT_NAME).decode(errors="replace").strip()
        if disk.exists(_RESTORE_POINT_NAME)
        else ""
    )
