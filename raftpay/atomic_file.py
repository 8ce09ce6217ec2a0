"""Replaces a file atomically. Files inside a node's data directory are written by raftpay.storage instead."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO


@contextmanager
def replace_atomically(path: Path, *, mode: int = 0o666) -> Iterator[BinaryIO]:
    """Yield a temporary file that replaces `path` if the block succeeds. Of concurrent writers, the last one wins.

    Raises OSError if the file cannot be written.
    """
    draft = path.with_name(f".raftpay-{os.urandom(8).hex()}.part")
    try:
        with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        draft.replace(path)
    finally:
        with suppress(OSError):
            draft.unlink()
