"""Keeps two commands from rewriting the same local files at once. Data directories have a lock of their own.

The lock is a `flock`, which the kernel releases when its process ends. So a killed command leaves no stale lock.
"""

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from raftpay.errors import NotCommitted

_PAUSE_S: Final = 0.05


@contextmanager
def locked(path: Path, *, wait_s: float) -> Iterator[None]:
    """Hold the lock of a folder, or of a file that need not exist. Take it before the first read.

    Raises NotCommitted if another holder keeps the lock for `wait_s`. Where no lock can be had, as in a read-only
    folder, the block runs without one, and reports its own errors.
    """
    deadline_s = time.monotonic() + wait_s
    while True:
        with ExitStack() as held:
            if _try_lock(Path(os.path.realpath(path)), held):
                yield
                return
        if time.monotonic() >= deadline_s:
            raise NotCommitted(
                f"another raftpay command is using {path.absolute()}. Nothing was changed: run this again once that "
                "one has ended"
            )
        time.sleep(_PAUSE_S)


def _try_lock(path: Path, held: ExitStack) -> bool:
    """Return False if another holder has the lock. Closing `held` releases it."""
    try:
        # Lock a hidden file, not `path`. An atomic write replaces a file and so drops its lock, and raftpay.sh already
        # holds the lock of its folder when it calls us.
        target = path / ".raftpay.lock" if path.is_dir() else path.with_name(f".raftpay-{path.name}.lock")
        descriptor = os.open(target, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o666)
        held.callback(os.close, descriptor)
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return True  # No lock can be had here, so go on without one.
    # The last holder removes the hidden file, possibly after we have opened it.
    with suppress(FileNotFoundError):
        if os.path.samestat(os.fstat(descriptor), target.stat()):
            held.callback(_remove, target)
            return True
    return False


def _remove(path: Path) -> None:
    with suppress(OSError):
        path.unlink()
