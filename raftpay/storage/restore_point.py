"""The note that a point-in-time restore leaves in each data directory: where the operator told it to stop.

`raftpay reconcile` learns from it that later payments were left out on purpose. It is not replicated, because nodes of
all releases must agree on the replicated state. A node that is rebuilt from its peers has no note.
"""

from typing import Final

from raftpay.storage.disk import Disk
from raftpay.storage.files import read_whole, save_durably

_NAME: Final = "restored-to"


def save_restore_point(disk: Disk, point: str) -> None:
    """point: the option as it was given, such as "--before ID"."""
    save_durably(disk, _NAME, f"{point}\n".encode())


def read_restore_point(disk: Disk) -> str:
    """Returns "" if there is no note. Raises StorageError."""
    return read_whole(disk, _NAME).decode(errors="replace").strip() if disk.exists(_NAME) else ""
