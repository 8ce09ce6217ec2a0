"""Where backups are kept: a folder or an S3 bucket. Knows names and bytes, not what they mean.

An object is written once and never replaced, whoever tries: so nodes, clusters and promotions can share a store without
locks. That rests on writes that fail if the object exists, and `check_put_new` finds stores that only pretend to have
them.
"""

import heapq
import os
import secrets
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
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
# Expiry may remove an empty subfolder just before a writer uses it.
_LINK_ATTEMPTS_MAX: Final = 8


class Store(Protocol):
    """Objects by name: "folder/name", or "folder/12/345/name" with subfolders named by digits.

    An object is there completely or not at all, and never changes.

    All methods raise StorageError if the store does not answer, within minutes.
    """

    def put_new(self, name: str, data: bytes) -> bool:
        """Store an object durably, unless there is one of that name. Returns whether this call has created it.

        After an error it may be there all the same.
        """

    def get(self, name: str) -> bytes | None:
        """None if there is none."""

    def has(self, name: str) -> bool: ...

    def list(self, folder: str, *, after: str = "", limit: int | None = None) -> dict[str, int]:
        """The objects below the folder at any depth, by their path relative to it, with their sizes in bytes.

        Sorted as strings, which is S3's order. Only paths greater than `after`, and the first `limit` of them: fewer
        means that there are no more. With a limit, the cost does not depend on how many come before or after. Other
        people's files may be among them.
        """

    def remove(self, name: str) -> None:
        """Nothing happens if there is none."""

    def check(self) -> None:
        """Raises ConfigError or StorageError if the store cannot be reached."""


class FolderStore:
    """A folder on another disk, best on another machine."""

    def __init__(self, root: Path) -> None:
        self._root, self._disk = root, RealDisk(root)

    def put_new(self, name: str, data: bytes) -> bool:
        is_new = not self.has(name) and self._create(name, data)
        # Also for an object or folder of another writer, who may have been killed before this.
        for folder in (*reversed(_folders(name)), ""):
            try:
                self._disk.fsync_folder(folder)
            except StorageError as error:
                # Unless the object has expired already, and its folder with it.
                if not (folder and isinstance(error.__cause__, FileNotFoundError)):
                    raise
        return is_new

    def _create(self, name: str, data: bytes) -> bool:
        part = _part()
        self._disk.make_folder(_PARTS)
        file = self._disk.create(part)
        try:
            file.pwrite(data, 0)
            file.fdatasync()
            for _ in range(_LINK_ATTEMPTS_MAX - 1):
                with suppress(FileNotFoundError):
                    return self._link(part, name)
            return self._link(part, name)
        except OSError as error:
            raise storage_error(error, f"linking {name} in {self._root}") from error
        finally:
            file.close()
            with suppress(StorageError):
                self._disk.remove(part)

    def _link(self, part: str, name: str) -> bool:
        for folder in _folders(name):
            with suppress(FileExistsError):
                os.mkdir(self._root / folder, 0o700)
        try:
            # Unlike a rename, this fails if another writer was faster.
            os.link(self._root / part, self._root / name)
        except FileExistsError:
            return False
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

    def list(self, folder: str, *, after: str = "", limit: int | None = None) -> dict[str, int]:
        try:
            return dict(islice(_walk(f"{self._root}/{folder}/", "", after, limit), limit))
        except FileNotFoundError:
            self.check()
            return {}
        except OSError as error:
            raise storage_error(error, f"listing {error.filename or self._root / folder}") from error

    def remove(self, name: str) -> None:
        try:
            (self._root / name).unlink(missing_ok=True)
        except OSError as error:
            raise storage_error(error, f"removing {name} from {self._root}") from error
        # Only an empty folder can be removed, so this never takes another writer's object along.
        with suppress(OSError):
            for folder in reversed(_folders(name)[1:]):
                os.rmdir(self._root / folder)

    def check(self) -> None:
        if not self._root.is_dir():
            # Creating it could fill the disk that an unmounted volume hides.
            raise ConfigError(
                f"there is no folder {self._root}. If it is a volume, mount it; otherwise create the folder first"
            )


def _folders(name: str) -> list[str]:
    """The folders that contain an object, the outermost first."""
    return [name[:end] for end, character in enumerate(name) if character == "/"]


def _walk(top: str, below: str, after: str, batch: int | None) -> Iterator[tuple[str, int]]:
    """The files in the subfolder `below` of `top`, in order, with their sizes. Holds `batch` names of each folder."""
    done = ""
    while True:
        keys = (key for key in _keys(top, below) if key > done and (key > after or _is_inside(after, key)))
        found = sorted(keys) if batch is None else heapq.nsmallest(batch, keys)
        for key in found:
            try:
                if key.endswith("/"):
                    yield from _walk(top, key, after, batch)
                else:
                    yield key, os.stat(top + key).st_size
            except FileNotFoundError:
                continue  # It has just expired.
            except PermissionError:
                # Skipping one of our own would make a backup look shorter than it is.
                if all(folder.isdigit() for folder in key.split("/")[:-1]):
                    raise
        if batch is None or len(found) < batch:
            return
        done = found[-1]


def _is_inside(path: str, key: str) -> bool:
    return key.endswith("/") and path.startswith(key)


def _keys(top: str, below: str) -> Iterator[str]:
    """The paths of the files and subfolders in one folder. A subfolder ends with "/", and so sorts as its files do."""
    with os.scandir(top + below) as entries:
        for entry in entries:
            # Hidden names are those of file managers, editors and NFS. Unprintable ones may not even be UTF-8.
            if entry.name.startswith(".") or not entry.name.isprintable():
                continue
            if entry.is_symlink():
                if os.path.isfile(entry):
                    yield below + entry.name
                elif entry.name.isdigit() and os.path.isdir(entry):
                    yield f"{below}{entry.name}/"
            elif entry.is_dir():
                yield f"{below}{entry.name}/"
            elif entry.is_file():
                yield below + entry.name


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
