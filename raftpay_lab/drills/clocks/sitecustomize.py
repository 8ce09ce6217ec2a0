"""Shifts a node's wall clock by an offset read from a file, for the `clock` fault of `raftpay drill faults`.

The drill puts this folder on the node's PYTHONPATH, so Python loads this module first. The file is named after the node
and holds nanoseconds. It is read on every clock reading, so the clock can jump. Only `time.time_ns` is shifted, because
that is the only clock whose values enter the ledger.
"""

import os
import sys
import time
from pathlib import Path

_real_ns = time.time_ns


def _offset_file() -> Path | None:
    """Return the file with this node's offset, or None if the process is not a node of the drill."""
    folder = os.environ.get("RAFTPAY_DRILL_CLOCKS")
    if folder is None or "--name" not in sys.argv[:-1]:
        return None
    return Path(folder) / sys.argv[sys.argv.index("--name") + 1]


def _shifted_ns() -> int:
    """Return the real time plus the offset. A missing or empty file means an offset of 0."""
    try:
        return _real_ns() + int((_offset_file() or Path(os.devnull)).read_text() or 0)
    except FileNotFoundError:
        return _real_ns()


time.time_ns = _shifted_ns
