"""Where backups are kept: a folder or an S3 bucket. Knows names and bytes, not what they mean.

An object is written once and never replaced, whoever tries: so nodes, clusters and promotions can share a store without
locks. That rests on writes that fail if the object exists, and `check_put_new` finds stores that only pretend to have
them.
"""

import errno
import heapq
import os
import re
import secrets
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Final, Protocol, TypeVar
from urllib.parse import unquote, urlsplit

from raftpay.backup.stores.bucket import BucketStore
from raftpay.backup.stores.threads import parallel_map
from raftpay.errors import ConfigError, StorageError
from raftpay.storage.disk import RealDisk, storage_error

# Unfinished files, by the time of their beginning. `abandoned_parts` names those that nobody will finish.
_PARTS: Final = "parts"
_PART: Final = re.compile(r"([0-9]+)-[0-9a-f]+")
_PART_AGE_MAX_NS: Final = 86_400 * 10**9
# One object for all probes, which stays: nodes may lack the right to remove it.
_PROBE: Final = "probe/create-only"
# Writers of one object at once, when a store is probed.
_RIVALS: Final = 4
# An empty folder may be removed or replaced just before a writer uses it.
_ATTEMPTS_MAX: Final = 8

T = TypeVar("T")


class ObjectStore(Protocol):
    """Objects by name: "folder/name", or "folder/12/345/name" with subfolders named by digits.

    An object is there completely or not at all, and never changes. An object counts as missing only if the store itself
    says so. All methods raise StorageError otherwise: S3 within seconds unless much is written, while a mounted folder
    may hang for ever.
    """

    def put_new(self, name: str, data: bytes) -> bool:
        """Store an object durably, unless there is one of that name.

        True: this call has created it. False: it is there, from another writer or from an attempt of this call whose
        reply was lost; read it to know whose it is. After an error it may be there all the same.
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

    def identity(self) -> str:
        """Changes if something else takes the store's place, as the mount point does for a volume. "" for a bucket."""


class FolderStore:
    """A folder on another disk, best on another machine. What it creates is open to all who may write to `root`."""

    def __init__(self, root: Path) -> None:
        self._root, self._disk = root, RealDisk(root)

    def put_new(self, name: str, data: bytes) -> bool:
        with self._mapped(f"writing {name}"):
            is_new = not _is_file(self._root / name) and self._create(name, data)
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
        root, part = os.stat(self._root), part_name(time.time_ns(), secrets.token_hex(8))
        file = self._in_folders(part, root, lambda: self._disk.create(part))
        try:
            _share(self._root / part, root)
            file.pwrite(data, 0)
            file.fdatasync()
            return self._in_folders(name, root, lambda: _link(self._root / part, self._root / name))
        finally:
            file.close()
            with suppress(StorageError):
                self._disk.remove(part)

    def _in_folders(self, name: str, root: os.stat_result, create: Callable[[], T]) -> T:
        """Make the folders of a name, then create it."""
        for attempts_left in reversed(range(_ATTEMPTS_MAX)):
            try:
                for folder in _folders(name):
                    _make_folder(self._root / folder, root)
                return create()
            except (FileNotFoundError, StorageError) as error:
                if not (attempts_left and isinstance(error.__cause__ or error, FileNotFoundError)):
                    raise
        raise AssertionError("the last attempt returns or raises")

    def get(self, name: str) -> bytes | None:
        return self._look(name, Path.read_bytes)

    def has(self, name: str) -> bool:
        return self._look(name, lambda file: stat.S_ISREG(file.stat().st_mode)) or False

    def _look(self, name: str, read: Callable[[Path], T]) -> T | None:
        file = self._root / name
        with self._mapped(f"reading {name}"), suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            with suppress(FileNotFoundError):
                return read(file)
            # An NFS client remembers for up to a minute what was missing, and does not ask the server, unless somebody
            # opens the folder (nfs(5), "Close-to-open cache consistency"). A leader must not miss its heir so long.
            for folder in ("", *_folders(name)):
                os.close(os.open(self._root / folder, os.O_RDONLY | os.O_DIRECTORY))
            return read(file)
        self.check()
        return None

    def list(self, folder: str, *, after: str = "", limit: int | None = None) -> dict[str, int]:
        with self._mapped(f"listing {folder}"), suppress(FileNotFoundError):
            return dict(islice(_walk(f"{self._root}/{folder}/", "", after, limit), limit))
        self.check()
        return {}

    def remove(self, name: str) -> None:
        with self._mapped(f"removing {name}"):
            (self._root / name).unlink(missing_ok=True)
        # Only an empty folder can be removed, so this never takes another writer's object along.
        with suppress(OSError):
            for folder in reversed(_folders(name)[1:]):
                os.rmdir(self._root / folder)

    def check(self) -> None:
        with self._mapped("looking for backups"):
            if not self._root.is_dir():
                # Creating it could fill the disk that an unmounted volume hides.
                raise ConfigError(
                    f"there is no folder {self._root}. Check the path, and that its volume is mounted. Only for a new "
                    "backup target, create it"
                )

    def identity(self) -> str:
        self.check()
        # Not the device: its number differs between machines and mounts.
        with self._mapped("looking for backups"):
            return str(self._root.stat().st_ino)

    @contextmanager
    def _mapped(self, doing: str) -> Iterator[None]:
        try:
            yield
        except (OSError, StorageError) as error:
            cause = error if isinstance(error, OSError) else error.__cause__
            if isinstance(cause, PermissionError) and cause.errno == errno.EACCES:
                raise StorageError(
                    f"{doing} in {self._root}: user {os.geteuid()} has no access to {cause.filename}. Give the folder "
                    "and all in it to the nodes' user, or to a group of all who use it: see "
                    "docs/guides/backup-targets.md"
                ) from error
            if isinstance(error, OSError):
                raise storage_error(error, f"{doing} in {self._root}") from error
            raise


def _is_file(path: Path) -> bool:
    with suppress(FileNotFoundError, NotADirectoryError):
        return stat.S_ISREG(path.stat().st_mode)
    return False


def _link(part: Path, file: Path) -> bool:
    """Whether the file is now the part. Unlike a rename, a link fails if another writer was faster."""
    try:
        os.link(part, file)
    except OSError as error:
        # On NFS a link may be made and reported as failed: link(2), BUGS.
        with suppress(OSError):
            if part.samefile(file):
                return True
        if error.errno in (errno.EPERM, errno.ENOTSUP):
            raise StorageError(f"linking {file}: {error.strerror}. Use a file system that has hard links") from error
        if error.errno != errno.EEXIST:
            raise
        if not stat.S_ISREG(file.lstat().st_mode) and not _is_file(file):
            raise StorageError(f"{file} is not a file, and a backup needs its name: move it away") from error
        return False
    return True


def _make_folder(path: Path, root: os.stat_result) -> None:
    """Under another name first: whoever is killed half way must not leave a folder that locks others out."""
    if path.is_dir():
        return
    new = path.with_name(f".{path.name}-{secrets.token_hex(8)}")
    new.mkdir(0o700)
    try:
        _share(new, root)
        new.rename(path)
    except OSError as error:
        with suppress(OSError):
            new.rmdir()
        if error.errno == errno.ENOTDIR:
            raise StorageError(f"{path} is not a folder, and a backup needs its name: move it away") from error
        # Unless another writer was faster.
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST) and not path.is_dir():
            raise


def _share(path: Path, root: os.stat_result) -> None:
    """Give a new file or folder the owner, group and permissions of the root folder, as far as this user can.

    Backups may be unencrypted, and most folders are made with mode 755 without a thought. So the group gets its
    permissions only if it may write or the root is setgid, and others only if they may write.
    """
    fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        mode = stat.S_IRWXU | root.st_mode & (stat.S_ISGID | stat.S_ISVTX)
        is_public = root.st_mode & stat.S_IWOTH
        # Some file systems have no owners or modes, and NFS may not trust the superuser.
        with suppress(OSError):
            os.fchown(fd, root.st_uid if os.geteuid() == 0 else -1, root.st_gid)
        found = os.fstat(fd)
        if is_public:
            mode |= root.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
        elif found.st_gid == root.st_gid and root.st_mode & (stat.S_IWGRP | stat.S_ISGID):
            mode |= root.st_mode & stat.S_IRWXG
        with suppress(OSError):
            try:
                os.fchmod(fd, mode if stat.S_ISDIR(found.st_mode) else mode & 0o644)
            except PermissionError:
                # systemd's RestrictSUIDSGID forbids the setgid bit. New files get their group from fchown anyway.
                if stat.S_ISDIR(found.st_mode):
                    os.fchmod(fd, mode & ~stat.S_ISGID)
    finally:
        os.close(fd)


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


def open_store(url: str) -> ObjectStore:
    """The store at a URL such as file:///mnt/backup or s3://bucket/prefix. Raises ConfigError."""
    parts = urlsplit(url)
    if parts.scheme == "s3" and parts.netloc:
        from raftpay.backup.stores.s3 import S3Requests  # noqa: PLC0415 - only those who use S3 need its library

        prefix = unquote(parts.path).strip("/")
        return BucketStore(S3Requests(parts.netloc, prefix), f"s3://{parts.netloc}/{prefix}")
    if parts.scheme != "file" or parts.netloc or not parts.path.startswith("/"):
        raise ConfigError(
            f"found {url!r} as the backup target, expected file:///FOLDER with the whole path, or s3://BUCKET/PREFIX"
        )
    store = FolderStore(Path(unquote(parts.path)))
    store.check()
    return store


def check_put_new(store: ObjectStore) -> None:
    """Raises ConfigError if several writers of one object can all succeed. Only the first probe adds an object."""
    writers = 1 if store.has(_PROBE) else _RIVALS
    # Nobody may be told that they won: another node was faster, or the winner's reply was lost.
    created = sum(parallel_map(lambda _: store.put_new(_PROBE, b"probe"), range(writers)))
    if created:
        created += store.put_new(_PROBE, b"probe")
    if created > 1:
        # A store that fails only under a race must face one the next time, too.
        if created <= writers:
            with suppress(StorageError):
                store.remove(_PROBE)
        raise ConfigError(
            f"{created} of {writers + 1} writers of one object were told that they had created it, expected 1. This "
            "store ignores `If-None-Match: *`, so two nodes could replace each other's backups: upgrade it, or use "
            "another"
        )


def part_name(now_ns: int, writer: str) -> str:
    """Of an object that is needed only for a moment. writer: in hex."""
    return f"{_PARTS}/{now_ns}-{writer}"


def abandoned_parts(store: ObjectStore, now_ns: int) -> list[str]:
    """What writers that were killed left behind."""
    parts = filter(None, map(_PART.fullmatch, store.list(_PARTS)))
    return [f"{_PARTS}/{part[0]}" for part in parts if int(part[1]) < now_ns - _PART_AGE_MAX_NS]
