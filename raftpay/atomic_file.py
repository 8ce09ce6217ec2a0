"""Replaces a file whole or not at all. For files outside a data directory, which has storage/."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO


@contextmanager
def replace_atomically(path: Path, *, mode: int = 0o666) -> Iterator[BinaryIO]:
    """Yields a draft, which takes the path if the body succeeds. Several may write at once. Raises OSError."""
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
