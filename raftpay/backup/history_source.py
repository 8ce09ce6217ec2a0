"""Fetches the history that `raftpay restore --lazy` has left in the backup, for the running node.

The restore leaves the backup's URL and its decryption key in the data directory (storage/marker_files.py). The node
removes both as soon as its history is complete, or at its next start if it is killed in between. It takes the store's
credentials from its environment, and only reads, so a test copy needs no right to write.

Nothing has to be reserved in the backup. Sealed files are in `history/`, from which expiry never removes anything.
"""

import logging
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Final

from raftpay.backup.environment import BackupEnvironment
from raftpay.backup.keys import BackupKeys
from raftpay.backup.objects import BackupObjects
from raftpay.backup.repository import HISTORY
from raftpay.backup.stores.store import open_store
from raftpay.backup.worker import StoreWorker
from raftpay.errors import ConfigError, CorruptionError, StorageError
from raftpay.log import log_line
from raftpay.replica.replica import Replica
from raftpay.storage.disk import Disk
from raftpay.storage.marker_files import (
    HISTORY_KEY_NAME,
    HISTORY_SOURCE_NAME,
    forget_history_source,
    read_history_key,
    read_history_source,
)
from raftpay.storage.snapshots import StateFile

logger = logging.getLogger("raftpay.node")

_DAMAGE_ADVICE: Final = (
    "Put that object back from a copy or an earlier version of the backup, or copy {name} from a disk of the old "
    "cluster into this node's data directory. The node then goes on by itself"
)


def read_missing_history(disk: Disk, identity: Path | None) -> Callable[[StateFile], bytes]:
    """Return a function that downloads what a stopped node's directory lacks. It opens the backup on first use.

    `identity` is the key file to use if the directory has none. The function raises ConfigError and StorageError.
    """

    @cache
    def objects() -> BackupObjects:
        key = read_history_key(disk)
        keys = BackupKeys.parse(key, HISTORY_KEY_NAME) if key else BackupKeys.load(identity)
        return BackupObjects(open_store(read_history_source(disk)), keys)

    return lambda file: _content(objects(), file)


def _content(objects: BackupObjects, file: StateFile) -> bytes:
    return b"".join(objects.file(f"{HISTORY}/{file.digest.hex()}"))


class BackupSource:
    """A `HistorySource` that downloads sealed files from the backup. It runs on the event loop."""

    def __init__(self, replica: Replica, environment: BackupEnvironment) -> None:
        self._replica, self._environment = replica, environment
        self._url = read_history_source(replica.disk)
        # The opened backup. After a failure it is opened again, because the operator may have corrected its files.
        self._objects: BackupObjects | None = None
        # Each download has its own thread, so that one request's latency does not delay the others.
        self._workers: list[StoreWorker] = []
        self._idle: list[StoreWorker] = []

    @property
    def name(self) -> str:
        return f"the backup in {self._url}"

    def start(self) -> None:
        if self._replica.archive.is_partial:
            self._replica.fetcher.sources.append(self)
            self._replica.fetcher.on_complete.append(self._finish)
        else:
            self._finish()

    async def stop(self) -> None:
        for worker in self._workers:
            await worker.stop()

    async def fetch(self, file: StateFile) -> bytes:
        if not self._idle:
            self._workers.append(StoreWorker(self._replica, self._environment.threads))
            self._idle.append(self._workers[-1])
        worker = self._idle.pop()
        try:
            return await worker.run(partial(self._download, file))
        except StorageError:
            self._objects = None
            raise
        finally:
            self._idle.append(worker)

    def note_damaged(self, file: StateFile) -> None:
        """Do nothing. The file had the digest that the snapshot names, so another download would give the same."""

    def _download(self, file: StateFile) -> bytes:
        objects = self._objects = self._objects or self._open()
        try:
            return _content(objects, file)
        except CorruptionError as error:
            raise StorageError(f"{error}. {_DAMAGE_ADVICE.format(name=file.name)}") from error
        except ConfigError as error:
            if objects.keys.identity is None and "encrypted" in str(error):
                raise StorageError(
                    f"it is encrypted. Copy backup.identity into this node's data directory, as {HISTORY_KEY_NAME}"
                ) from error
            raise

    def _open(self) -> BackupObjects:
        disk = self._replica.disk
        self._url, key = read_history_source(disk), read_history_key(disk)
        try:
            store = self._environment.open_store(self._url)
        except ConfigError as error:
            raise StorageError(
                f"{error}. If the backup has moved, write its URL into the file {HISTORY_SOURCE_NAME} in this node's "
                "data directory"
            ) from error
        return BackupObjects(store, BackupKeys.parse(key, HISTORY_KEY_NAME) if key else BackupKeys())

    def _finish(self) -> None:
        if self in self._replica.fetcher.sources:
            self._replica.fetcher.sources.remove(self)
        self._objects = None
        try:
            forget_history_source(self._replica.disk)
        except StorageError as error:
            log_line(logger, logging.ERROR, f"remove {HISTORY_KEY_NAME} from the data directory", error=str(error))
