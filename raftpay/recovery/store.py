"""Where backups are kept: a folder or an S3 bucket. Knows names and bytes, not what they mean.

An object is written once and never replaced, whoever tries: so nodes, clusters and promotions can share a store without
locks. That rests on writes that fail if the object exists, and `check_put_new` finds stores that only pretend to have
them.
"""

import os
import secrets
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol
from urllib.parse import unquote, urlsplit

from raftpay.errors import ConfigError, StorageError
from raftpay.recovery.threads import side_by_side
from raftpay.storage.disk import RealDisk, storage_error

# Unfinished files and probes, by the time of their beginning. `left_over` names those that nobody will finish.
_PARTS: Final = "parts"
_PART_AGE_MAX_NS: Final = 86_400 * 10**9
# Writers of one object at once, when a store is probed.
_RIVALS: Final = 4


class Store(Protocol):
    """Objects by name, "folder/name". One is there completely or not at all, and never changes.

    All methods raise StorageError if the store does not answer, within minutes.
    """

    def put_new(self, name: str, data: bytes) -> bool:
        """Store an object durably, unless there is one of that name. Returns whether this call has created it.

        After an error it may be there all the same.
        """

    def get(self, name: str) -> bytes | None:
        """None if there is none."""

    def has(self, name: str) -> bool: ...

    def list(self, folder: str, *, after: str = "") -> dict[str, int]:
        """The names in the folder that follow `after`, without its path, sorted; with their sizes in bytes."""

    def remove(self, name: str) -> None:
        """Nothing happens if there is none."""

    def check(self) -> None:
        """Raises ConfigError or StorageError if the store cannot be reached."""


class FolderStore:
    """A folder on another disk, best on another machine."""

    def __init__(self, root: Path) -> None:
        self._root, self._disk = root, RealDisk(root)

    def put_new(self, name: str, data: bytes) -> bool:
        folder = name.rpartition("/")[0]
        for each in (_PARTS, folder):
            self._disk.make_folder(each)
        is_new = not self.has(name) and self._link(name, data)
        # Also for an object of another writer, who may have been killed before this.
        self._disk.fsync_folder(folder)
        return is_new

    def _link(self, name: str, data: bytes) -> bool:
        part = _part()
        file = self._disk.create(part)
        try:
            file.pwrite(data, 0)
            file.fdatasync()
            # Unlike a rename, this fails if another writer was faster.
            os.link(self._root / part, self._root / name)
        except FileExistsError:
            return False
        except OSError as error:
            raise storage_error(error, f"linking {name} in {self._root}") from error
        finally:
            file.close()
            with suppress(StorageError):
                self._disk.remove(part)
        return True

    def get(self, name: str) -> bytes | None:
        file = self._root / name
        try:
            with suppress(FileNotFoundError):
                return file.read_bytes()
            # An NFS client remembers for up to a minute what was missing, and does not ask the server, unless somebody
            # opens the folder (nfs(5), "Close-to-open cache consistency"). A leader must not miss its heir so long.
            for folder in (self._root, file.parent):
                os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))
            return file.read_bytes()
        except FileNotFoundError:
            self.check()
            return None
        except OSError as error:
            raise storage_error(error, f"reading {name} in {self._root}") from error

    def has(self, name: str) -> bool:
        return self._disk.exists(name)

    def list(self, folder: str, *, after: str = "") -> dict[str, int]:
        sizes = {}
        try:
            for name in sorted(name for name in os.listdir(self._root / folder) if name > after):
                with suppress(FileNotFoundError):  # It has just expired.
                    sizes[name] = os.stat(f"{self._root}/{folder}/{name}").st_size
            return sizes
        except FileNotFoundError:
            self.check()
            return {}
        except OSError as error:
            raise storage_error(error, f"listing {self._root / folder}") from error

    def remove(self, name: str) -> None:
        if self._disk.exists(name):
            self._disk.remove(name)

    def check(self) -> None:
        if not self._root.is_dir():
            # Creating it could fill the disk that an unmounted volume hides.
            raise ConfigError(
                f"there is no folder {self._root}. If it is a volume, mount it; otherwise create the folder first"
            )


def open_store(url: str) -> Store:
    """The store at a URL such as file:///mnt/backup or s3://bucket/prefix. Raises ConfigError."""
    parts = urlsplit(url)
    if parts.scheme == "s3" and parts.netloc:
        from raftpay.recovery.s3 import BucketStore  # noqa: PLC0415 - only those who use S3 need its library

        return BucketStore(parts.netloc, unquote(parts.path).strip("/"))
    if parts.scheme != "file" or parts.netloc or not parts.path.startswith("/"):
        raise ConfigError(
            f"found {url!r} as the place of backups, expected file:///FOLDER with the whole path, or s3://BUCKET/PREFIX"
        )
    store = FolderStore(Path(unquote(parts.path)))
    store.check()
    return store


def check_put_new(store: Store) -> None:
    """Raises ConfigError if several writers of one object can all succeed."""
    name = _part()
    created = sum(side_by_side(lambda _: store.put_new(name, b"probe"), range(_RIVALS)))
    created += store.put_new(name, b"again")
    with suppress(StorageError):  # Not everybody who may write may remove.
        store.remove(name)
    if created != 1:
        raise ConfigError(
            f"{created} of {_RIVALS + 1} writers of one object were told that they had created it, expected 1. This "
            "store ignores `If-None-Match: *`, and two nodes could replace each other's backups: use another, or a "
            "newer release of it"
        )


def left_over(store: Store, now_ns: int) -> list[str]:
    """What writers that were killed left behind."""
    return [
        f"{_PARTS}/{name}" for name in store.list(_PARTS) if int(name.partition("-")[0]) < now_ns - _PART_AGE_MAX_NS
    ]


def _part() -> str:
    return f"{_PARTS}/{time.time_ns()}-{secrets.token_hex(8)}"
