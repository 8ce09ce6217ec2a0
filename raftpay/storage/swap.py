"""Replaces what a data directory holds, for `raftpay standby rejoin`. All happens inside it: it may be a volume.

| folder | has |
| --- | --- |
| rejoin-draft | new data being written |
| rejoin-ready-FOUNDING | complete new data. No node has run with it, so it may be discarded |
| rejoin-next | the same, decided: the next start moves the old data into rejoin-old, then into aside-TIME |
| rejoin-last | the same, once the old data is aside: it is moved up |

Each step is a rename, so a start after a crash goes on where it stopped. Old data is never removed.
"""

import os
import shutil
import time
from itertools import count
from pathlib import Path
from typing import Final

from raftpay.storage.directory import ASIDE_PREFIX, IDENTITY_NAME, contents, take_lock
from raftpay.storage.disk import RealDisk, storage_error

_PREFIX: Final = "rejoin-"
_DRAFT, _READY, _NEXT, _OLD, _LAST = (_PREFIX + name for name in ("draft", "ready-", "next", "old", "last"))


class DirectorySwap:
    """All methods raise StorageError."""

    def __init__(self, path: Path) -> None:
        self._path, self._disk = path, RealDisk(path)

    @property
    def ready(self) -> int:
        """The founding of the complete new data; 0 for none."""
        return next((int(name.removeprefix(_READY), 16) for name in self._disk.list() if name.startswith(_READY)), 0)

    @property
    def aside(self) -> Path | None:
        """What was moved aside last."""
        return max((self._path / name for name in self._disk.list() if name.startswith(ASIDE_PREFIX)), default=None)

    def begin(self) -> Path:
        """Discard earlier new data. Returns where to write the next."""
        self._discard(_DRAFT)
        if self.ready:
            # Half of it must not count as complete.
            self._move(f"{_READY}{self.ready:x}", _DRAFT)
            self._discard(_DRAFT)
        return self._path / _DRAFT

    def complete(self, bootstrap_id: int) -> None:
        self._move(_DRAFT, f"{_READY}{bootstrap_id:x}")

    def decide(self) -> None:
        self._move(f"{_READY}{self.ready:x}", _NEXT)

    def finish(self) -> None:
        """Before a node starts: carry out what was decided, if anything."""
        if not any(os.path.isdir(self._path / name) for name in (_NEXT, _LAST)):
            return
        lock = take_lock(self._path)
        try:
            if self._disk.exists(_NEXT):
                self._put_aside()
                self._move(_NEXT, _LAST)
            # The identity comes last, and goes first: nothing takes half of the files for a data directory.
            for name in sorted(contents(self._path / _LAST), key=lambda name: name == IDENTITY_NAME):
                self._move(f"{_LAST}/{name}", name)
            self._discard(_LAST)
        finally:
            os.close(lock)

    def _put_aside(self) -> None:
        for name in sorted(contents(self._path), key=lambda name: name != IDENTITY_NAME):
            if not name.startswith(_PREFIX):
                self._disk.make_folder(_OLD)
                self._move(name, f"{_OLD}/{name}")
        if self._disk.exists(_OLD):
            names = (time.strftime(f"{ASIDE_PREFIX}%Y%m%dT%H%M%SZ", time.gmtime(at)) for at in count(time.time()))
            self._move(_OLD, next(name for name in names if not self._disk.exists(name)))

    def _move(self, old: str, new: str) -> None:
        self._disk.rename(old, new)
        for name in (new, old):
            self._disk.fsync_folder(name.rpartition("/")[0])

    def _discard(self, name: str) -> None:
        try:
            if self._disk.exists(name):
                shutil.rmtree(self._path / name)
        except OSError as error:
            raise storage_error(error, f"removing {self._path / name}") from error
