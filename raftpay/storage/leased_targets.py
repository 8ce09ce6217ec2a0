"""The backup targets in which this node may have promised a lease: a URL on each line. See recovery/live/leaving.py."""

from contextlib import suppress
from typing import Final

from raftpay.errors import DiskFullError
from raftpay.storage.disk import Disk
from raftpay.storage.files import finish, read_whole, write_file

NAME: Final = "leased-targets"


def note_leased(disk: Disk, url: str) -> list[str]:
    """url: the one with a lease now, or "". Returns the others."""
    found = _read(disk)
    if url and url not in found:
        _write(disk, [*found, url])
    return [other for other in found if other != url]


def forget_leased(disk: Disk, url: str) -> None:
    _write(disk, [other for other in _read(disk) if other != url])


def _read(disk: Disk) -> list[str]:
    return read_whole(disk, NAME).decode(errors="replace").splitlines() if disk.exists(NAME) else []


def _write(disk: Disk, urls: list[str]) -> None:
    # A node must start on a full disk. The others have the note too.
    with suppress(DiskFullError):
        finish(write_file(disk, NAME, ["".join(f"{url}\n" for url in urls).encode()]))
