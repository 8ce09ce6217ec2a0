"""Loaded by a node's Python before anything else (it is on its PYTHONPATH): its wall clock is off by what a file says.

The file bears the node's name and holds nanoseconds; it is read at every look at the clock, which so can jump. Only the
clock that a leader stamps commands with is shifted: no other clock takes part in the ledger.
"""

import os
import sys
import time
from pathlib import Path

_real_ns = time.time_ns


def _offset_file() -> Path | None:
    folder = os.environ.get("RAFTPAY_DRILL_CLOCKS")
    if folder is None or "--name" not in sys.argv[:-1]:
        return None
    return Path(folder) / sys.argv[sys.argv.index("--name") + 1]


def _shifted_ns() -> int:
    try:
        return _real_ns() + int((_offset_file() or Path(os.devnull)).read_text() or 0)
    except FileNotFoundError:
        return _real_ns()


time.time_ns = _shifted_ns
