"""The backup targets in which this node may have promised a lease: a URL on each line. See recovery/live/leaving.py."""

from contextlib import suppress
from typing import Final

from raftpay.errors import DiskFullError
from raftpay.storage.disk import Disk
from raftpay.storage.files import read_whole, run_steps, write_file

_LEASED_TARGETS_NAME: Final = "leased-targets"


def record_leased_target(disk: Disk, url: str) -> list[str]:
    """url: the one with a lease now, or "". Returns the others."""
    found = _read_leased_targets(disk)
    if url and url not in found:
        _write_leased_targets(disk, [*found, url])
    return [other for other in found if other != url]


def forget_leased_target(disk: Disk, url: str) -> None:
    _write_leased_targets(disk, [other for other in _read_leased_targets(disk) if other != url])


def _read_leased_targets(disk: Disk) -> list[str]:
    return (
        read_whole(disk, _LEASED_TARGETS_NAME).decode(errors="replace").splitlines()
        if disk.exists(_LEASED_TARGETS_NAME)
        else []
    )


def _write_leased_targets(disk: Disk, urls: list[str]) -> None:
    # A node must start on a full disk. The others have the note too.
    with suppress(DiskFullError):
        run_steps(write_file(disk, _LEASED_TARGETS_NAME, ["".join(f"{url}\n" for url in urls).encode()]))
