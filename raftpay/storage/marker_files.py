"""A mark in a data directory whose content must not be trusted, although no file in it is corrupt.

A node sets it when its books turn out to differ from those of a majority. Its journal and snapshots are intact as
files, so without the mark the next start would serve the same wrong books again, until they are compared.

The notes that a point-in-time restore or `raftpay recover` leaves in each data directory.

`raftpay reconcile` learns from the first that later payments were left out on purpose, and a node from either that it
is no standby. They are not replicated, because nodes of all releases must agree on the replicated state. A node that is
rebuilt from its peers has no note.

The note that a restore leaves in each data directory: where the nodes of the cluster that was backed up listen.

`raftpay open` asks them whether they are down. Backups of format 1 name them only inside their encrypted objects.

What `raftpay standby rejoin` leaves in the data directory of a node whose cluster file has no [standby].

A node may not write its cluster file. The note counts while [backup] names the same target, so naming another one ends
it, as removing the section would.

The backup targets in which this node may have promised a lease: a URL on each line. See failover/fence.py.
"""

import logging
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from raftpay.errors import DiskFullError, DivergedLedgerError
from raftpay.storage.atomic_files import read_whole, run_steps, save_durably, write_file
from raftpay.storage.disk import Disk, RealDisk
from raftpay.storage.journal_format import REBUILD_ADVICE

logger = logging.getLogger("raftpay.node")

DIVERGED_NAME: Final = "wrong-books"


def mark_if_diverged(disk: Disk, error: Exception) -> None:
    """Set the mark, durably, if the node stopped because of wrong books. Raises StorageError."""
    if isinstance(error, DivergedLedgerError):
        try:
            save_durably(disk, DIVERGED_NAME, str(error).encode())
        except DiskFullError:
            logger.critical("disk full, ledger not marked as diverged: run `raftpay node rebuild` before a start")


def check_not_diverged(disk: Disk) -> None:
    """Raise DivergedLedgerError if the mark is set."""
    if disk.exists(DIVERGED_NAME):
        why = read_whole(disk, DIVERGED_NAME).decode(errors="replace")
        raise DivergedLedgerError(f"{DIVERGED_NAME}: {why}. {REBUILD_ADVICE}")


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


_ORIGIN_NODES_NAME: Final = "origin-nodes"


def save_origin_nodes(disk: Disk, peers: Mapping[str, str]) -> None:
    """peers: their peer addresses by name."""
    save_durably(disk, _ORIGIN_NODES_NAME, msgspec.json.encode(peers))


def read_origin_nodes(disk: Disk) -> dict[str, str]:
    """Empty if there is no note, or it is damaged. Raises StorageError."""
    try:
        return (
            msgspec.json.decode(read_whole(disk, _ORIGIN_NODES_NAME), type=dict[str, str])
            if disk.exists(_ORIGIN_NODES_NAME)
            else {}
        )
    except ValueError:
        return {}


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
