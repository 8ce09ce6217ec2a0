"""Tracks the process of one node of a local cluster: its state, its pipes, and how it ends."""

import contextlib
import os
import signal
import subprocess
import threading
import time
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final

from raftpay.local.sickness import HEALTHY, Sickness

_LOG_TAIL_BYTES: Final = 16 * 1024


class NodeState(StrEnum):
    RUNNING = "running"
    PAUSED = "paused"
    # STOPPED and KILLED mean that the process was ended on request.
    STOPPED = "stopped"
    KILLED = "killed"
    # The process ended without being asked to.
    DIED = "died"


@dataclass(slots=True)
class ProcessHandle:
    """Controls the current process of one node, through its `subprocess.Popen` object."""

    name: str
    log: Path
    # The node's latest process, which may have ended. It is None until the node is first started.
    process: subprocess.Popen[bytes] | None = None
    state: NodeState = NodeState.STOPPED
    # The offset in the log file at which the output of the current process begins.
    log_start: int = 0
    # The read end of a pipe, or None once it is closed. The node closes the other end when it has arranged to die with
    # its parent (parent.py), so this end then becomes readable.
    guard: int | None = None
    # The injected slowness, which lasts until `LocalCluster.cure`, even across restarts of the process.
    sickness: Sickness = HEALTHY
    lock: threading.RLock = field(default_factory=threading.RLock)

    def poll(self) -> None:
        """Mark the node as died if its process has exited unexpectedly."""
        with self.lock:
            has_ended = self.process is not None and self.process.poll() is not None
            if has_ended and self.state in (NodeState.RUNNING, NodeState.PAUSED):
                self.state = NodeState.DIED

    def log_tail(self, lines: int) -> list[str]:
        """Return the last lines that the latest process has written to the log."""
        with contextlib.suppress(FileNotFoundError), self.log.open("rb") as log:
            size = log.seek(0, os.SEEK_END)
            log.seek(max(self.log_start, size - _LOG_TAIL_BYTES))
            return log.read().decode(errors="replace").splitlines()[-lines:]
        return []

    def ended(self) -> str:
        """Describe how the process ended, such as "exit code 3" or "signal SIGSEGV"."""
        if self.process is None or self.process.returncode is None:
            return "has not ended"
        if self.process.returncode < 0:
            return f"signal {signal.Signals(-self.process.returncode).name}"
        return f"exit code {self.process.returncode}"

    def send_signal(self, number: signal.Signals, state: NodeState) -> None:
        """Send a signal to the process, and record the `state` in which that leaves the node."""
        with self.lock:
            assert self.process is not None
            self.process.send_signal(number)
            self.state = state

    def ask_to_stop(self) -> bool:
        """Send SIGTERM. Returns False if the node has no live process."""
        with self.lock:
            self.poll()
            if self.process is None or self.state not in (NodeState.RUNNING, NodeState.PAUSED):
                return False
            # Closing the node's stdin removes any injected slowness, so that the node stops in time.
            self.close_pipes()
            self.process.terminate()
            # Resume the process too, because a paused process would never handle SIGTERM.
            self.process.send_signal(signal.SIGCONT)
            self.state = NodeState.STOPPED
            return True

    def wait_stopped(self, deadline: float) -> bool:
        """Wait for a node that was asked to stop, and kill it at the deadline. Returns False if it had to be killed."""
        assert self.process is not None
        try:
            self.process.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            self.state = NodeState.KILLED
            self.process.kill()
            self.process.wait()
        # An unexpected exit code means that the node died. Being ended by SIGTERM itself counts as a clean stop,
        # because a node that has only just started has no signal handler yet.
        if self.state is NodeState.STOPPED and self.process.returncode not in (0, -signal.SIGTERM):
            self.state = NodeState.DIED
        return self.state is not NodeState.KILLED

    def close_pipes(self) -> None:
        self.close_guard()
        if self.process is not None and self.process.stdin is not None:
            self.process.stdin.close()

    def close_guard(self) -> None:
        if self.guard is not None:
            os.close(self.guard)
            self.guard = None
