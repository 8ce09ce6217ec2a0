"""Reads what a process uses from Linux's /proc."""

import os
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path


def status_of(pid: int, field: str) -> int:
    """Return a number from the process's status, such as "Threads". It is 0 once the process has ended."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except FileNotFoundError, ProcessLookupError:
        return 0
    return next((int(line.split()[1]) for line in lines if line.startswith(f"{field}:")), 0)


def memory_of(pid: int, field: str = "VmHWM") -> int:
    """Return the process's memory in MB: VmHWM is the most that it has had, and VmRSS what it has now."""
    return round(status_of(pid, field) * 1024 / 1e6)


@dataclass(frozen=True, slots=True)
class Cost:
    peak_mb: int
    seconds: float
    processor_s: float

    def __str__(self) -> str:
        return f"{self.peak_mb} MB and {self.seconds:.1f} s, with {self.processor_s:.1f} s of CPU"


def _children_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


def run_command(folder: Path, *words: object, code: int = 0) -> Cost:
    """Run a command of raftpay, which must exit with `code`."""
    log = folder / "command.log"
    began_s = time.monotonic()
    children_before_s = _children_s()
    peak_mb = 0
    command = [sys.executable, "-P", "-m", "raftpay_cli", *map(str, words)]
    with log.open("wb") as output, subprocess.Popen(command, cwd=folder, stdout=output, stderr=output) as process:
        # The peak that wait4 reports would include the memory of this process at the fork.
        while process.poll() is None:
            peak_mb = max(peak_mb, memory_of(process.pid))
            time.sleep(0.02)
    if process.returncode != code:
        raise RuntimeError(f"`{' '.join(command[4:])}` exited with {process.returncode}:\n{log.read_text()[-2000:]}")
    return Cost(peak_mb, time.monotonic() - began_s, _children_s() - children_before_s)
