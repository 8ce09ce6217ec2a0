"""Scrubbing sealed history: whether files still have the bytes that were read back when they were sealed.

The expected hash of each segment file is in memory (catalog.py); derived files have a crc
in each page. The work comes in steps, for a thread off the event loop.
"""

import hashlib

from raftpay.archive.index.pages import check_pages
from raftpay.errors import CorruptionError
from raftpay.storage.background import STEP_BYTES, Steps
from raftpay.storage.snapshots import OpenFile
from raftpay.storage.state_files import LIST_SUFFIX, StateFile, decode_list


def check_file(known: StateFile, open_file: OpenFile) -> Steps:
    """Check a segment's file. Raises CorruptionError if it differs from what was sealed, StorageError if it is
    missing.
    """
    file, digest = open_file(known.name), hashlib.sha256()
    try:
        size = file.size()
        for offset in range(0, size, STEP_BYTES):
            digest.update(file.pread(STEP_BYTES, offset))
            yield
    finally:
        file.close()
    if (size, digest.digest()) != (known.size_bytes, known.digest):
        raise CorruptionError(f"{known.name}: its bytes differ from those sealed")


def check_derived(name: str, open_file: OpenFile) -> Steps:
    """Check a derived file. Raises like `check_file`."""
    file = open_file(name)
    try:
        if name.endswith(LIST_SUFFIX):
            decode_list(name, file.pread(file.size(), 0))
        else:
            yield from check_pages(file)
    finally:
        file.close()
