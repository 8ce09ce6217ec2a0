"""A mark in a data directory whose content must not be trusted, although no file in it is corrupt.

A node sets it when its books turn out to differ from those of a majority. Its journal and snapshots are intact as
files, so without the mark the next start would serve the same wrong books again, until they are compared.
"""

import logging
from typing import Final

from raftpay.errors import DiskFullError, DivergedLedgerError
from raftpay.storage.disk import Disk
from raftpay.storage.files import read_whole, save_durably
from raftpay.storage.records import REBUILD_ADVICE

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
