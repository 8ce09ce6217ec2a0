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
    """Hold the lock of a folder, or of a file that need not exist. Take it before reading what you will rewrite.

    Raises NotCommitted if another holder keeps the lock for `wait_s`. If no lock can be taken at all, as in a read-only
    folder, the block runs without one. Its own reads and writes then report whatever is wrong.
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
    """Try once to take the lock, and return whether the caller may go on. Closing `held` releases the lock."""
    try:
        # Lock a hidden file, not `path` itself. An atomic write would replace a locked file, and so drop the lock. And
        # raftpay.sh, the operator's script for Kubernetes, already holds a lock on its folder when it runs a command.
        lock_path = path / ".raftpay.lock" if path.is_dir() else path.with_name(f".raftpay-{path.name}.lock")
        descriptor = os.open(lock_path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o666)
        held.callback(os.close, descriptor)
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return True  # No lock can be had here, so go on without one.
    # Each holder removes the hidden file when it is done, possibly just after we have opened it. So our lock counts
    # only if the file that we locked is still the file at that path. Otherwise the caller tries again.
    with suppress(FileNotFoundError):
        if os.path.samestat(os.fstat(descriptor), lock_path.stat()):
            held.callback(_remove, lock_path)
            return True
    return False


def _remove(path: Path) -> None:
    with suppress(OSError):
        path.unlink()
