"""The demo's folder: used by one demo at a time, and cleared only of what a demo created. Called by the drill."""

import contextlib
import fcntl
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftpay.errors import ConfigError

MARKER_NAME: Final = ".raftpay-demo"
_MARKER_TEXT: Final = "This folder belongs to `raftpay demo`, which clears away what it made here before.\n"
CLUSTER_NAME: Final = "cluster"
RESULT_NAME: Final = "result.json"
PICTURE_NAME: Final = "throughput.svg"
REFUSED_NAME: Final = "refused.csv"
# What a demo creates, and the next one may therefore remove, including the sample and unfinished reports.
MADE: Final = (
    CLUSTER_NAME,
    RESULT_NAME,
    PICTURE_NAME,
    "accounts.csv",
    "payments.csv",
    *(f"{kind}{REFUSED_NAME}{ending}" for kind in ("", "accounts-") for ending in ("", ".partial", ".new")),
)


@contextlib.contextmanager
def locked_folder(folder: Path) -> Iterator[Path]:
    """Create the folder or take over an earlier demo's, clear it, and hold it within the context.

    Raises ConfigError if another demo is running there, or if no demo created the folder.
    """
    marker = folder / MARKER_NAME
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if not marker.exists() and any(folder.iterdir()):
            raise ConfigError(
                f"{folder} is not empty, and no demo created it: nothing was touched. Name another with --out"
            )
        handle = os.open(marker, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    except OSError as error:
        raise ConfigError(f"{folder} cannot be used for the demo: {error.strerror}") from error
    try:
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise ConfigError(f"a demo is running in {folder}: wait for it, or name another with --out") from error
        os.truncate(handle, 0)
        os.write(handle, _MARKER_TEXT.encode())
        clear(folder)
        yield folder
    finally:
        os.close(handle)


def clear(folder: Path) -> None:
    """Remove what a demo created in its folder, and nothing else."""
    for name in MADE:
        path = folder / name
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
