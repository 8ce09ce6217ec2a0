"""Who owns new files: what root creates belongs to the owner of the folder it is created in.

Data files are private to their owner. If a command run with sudo left one to root, the service's user could no longer
start the node. Only what was just created is given away, and no symbolic link is followed.
"""

import os
from contextlib import suppress
from pathlib import Path


def inherit_owner(created: int | Path, folder: Path) -> None:
    """Under root, give a file or folder that was just created (a descriptor, or its path) to the owner of `folder`."""
    if os.geteuid() != 0:
        return
    # Some file systems have no owners, or do not let root change them.
    with suppress(OSError):
        owner = folder.stat()
        if owner.st_uid != 0:
            os.chown(created, owner.st_uid, owner.st_gid, follow_symlinks=isinstance(created, int))


def inherit_owner_below(folder: Path) -> None:
    """The same for all files in a folder that was just filled, including those linked into it from elsewhere."""
    if os.geteuid() != 0:
        return
    with suppress(OSError):
        owner = folder.stat()
        for _, _, names, parent in os.fwalk(folder) if owner.st_uid != 0 else ():
            for name in names:
                os.chown(name, owner.st_uid, owner.st_gid, dir_fd=parent, follow_symlinks=False)


def open_or_create(path: Path, flags: int, mode: int = 0o600) -> int:
    """`os.open` with O_CREAT. A new file gets its owner as above; an existing one keeps it. Raises OSError."""
    try:
        fd = os.open(path, flags | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    except FileExistsError:
        return os.open(path, flags | os.O_CLOEXEC)
    inherit_owner(fd, path.parent)
    return fd


def make_folders(path: Path, mode: int = 0o700) -> list[Path]:
    """Create a folder and its missing parents, owned as above. Returns those created. Raises OSError."""
    created = []
    for folder in reversed([folder for folder in (path, *path.parents) if not folder.exists()]):
        # Another process may be quicker.
        with suppress(FileExistsError):
            folder.mkdir(mode=mode)
            inherit_owner(folder, folder.parent)
            created.append(folder)
    return created
