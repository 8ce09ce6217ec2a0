"""A mark in a data directory whose content must not be trusted, although no file in it is corrupt.

A node sets it when its books turn out to differ from those of a majority. Its journal and snapshots are intact as
files, so without the mark the next start would serve the same wrong books again, until they are compared.
"""

import logging
from typing import Final

from raftpay.errors import DiskFullError, WrongBooksError
from raftpay.storage.disk import Disk
from raftpay.storage.files import read_whole, save_durably
from raftpay.storage.records import REBUILD_ADVICE

logger = logging.getLogger("raftpay.node")

DISTRUST_NAME: Final = "wrong-books"


def distrust_if_wrong(disk: Disk, error: Exception) -> None:
    """Set the mark, durably, if the node stopped because of wrong books. Raises StorageError."""
    if isinstance(error, WrongBooksError):
        try:
            save_durably(disk, DISTRUST_NAME, str(error).encode())
        except DiskFullError:
            logger.critical("disk full, ledger not marked as diverged: run `raftpay node rebuild` before a start")


def check_trusted(disk: Disk) -> None:
    """Raise WrongBooksError if the mark is set."""
    if disk.exists(DISTRUST_NAME):
        why = read_whole(disk, DISTRUST_NAME).decode(errors="replace")
        raise WrongBooksError(f"{DISTRUST_NAME}: {why}. {REBUILD_ADVICE}")
