"""Lets a small machine play a large one. All clocks run k times more slowly, and each node gets a k-th of a core.

A node then sees one whole core, and the clients see many. This needs root, a C compiler and a cgroup for the processor.
"""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_GROUPS: Final = Path("/sys/fs/cgroup")
_PERIOD_US: Final = 25_000


def slow_environment(folder: Path, factor: int) -> dict[str, str]:
    library = folder / "slow_clock.so"
    definitions = [f"-DFACTOR={factor}", f"-DORIGIN_NS={time.time_ns()}LL"]
    source = Path(__file__).with_name("slow_clock.c")
    subprocess.run(["cc", "-O1", "-shared", "-fPIC", *definitions, "-o", library, source], check=True)
    return {"LD_PRELOAD": str(library)}


@contextlib.contextmanager
def limited(pid: int, cores: float) -> Iterator[None]:
    """Give a process this share of a core. It must have ended before the block does."""
    is_version_1 = (_GROUPS / "cpu/cpu.cfs_quota_us").exists()
    group = _GROUPS / ("cpu" if is_version_1 else "") / f"raftpay-bench-{pid}"
    if not os.access(group.parent, os.W_OK):
        sys.exit(f"{group.parent} is not writable: run this benchmark as root")
    group.mkdir()
    try:
        quota_us = round(cores * _PERIOD_US)
        if is_version_1:
            (group / "cpu.cfs_period_us").write_text(str(_PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(quota_us))
        else:
            (group / "cpu.max").write_text(f"{quota_us} {_PERIOD_US}")
        (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        group.rmdir()
