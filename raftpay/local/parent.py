"""Ensures that a node of a local cluster does not outlive its supervisor, however that one ends. Called by `raftpay
node run`.

Linux signals the death of a parent with a signal of the child's choice (prctl PR_SET_PDEATHSIG). This uses SIGKILL,
because that also reaches a node paused with SIGSTOP, which no pipe or socket would. For the node it is no worse than a
power failure, and it survives that. Elsewhere a thread watches the parent, so a paused node ends only once it resumes.
"""

import ctypes
import os
import signal
import threading
import time
from typing import Final

from raftpay.errors import LocalClusterError

_PR_SET_PDEATHSIG: Final = 1
_LOOK_S: Final = 0.1


def die_with_parent(parent_pid: int, guarded: int) -> None:
    """Have the kernel kill this process when the thread that started it ends. Call this from the main thread.

    guarded: the inherited end of a pipe, closed here to tell the parent that this is done.
    Raises LocalClusterError if the parent is gone already: nobody watched between the start and this call.
    """
    prctl = getattr(ctypes.CDLL(None, use_errno=True), "prctl", None)
    if prctl is None:
        threading.Thread(target=_watch, args=(parent_pid,), name="raftpay parent", daemon=True).start()
    elif prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        raise LocalClusterError(f"prctl(PR_SET_PDEATHSIG) failed: {os.strerror(ctypes.get_errno())}")
    if os.getppid() != parent_pid:
        raise LocalClusterError(f"the supervisor (process {parent_pid}) has gone: not starting without it")
    os.close(guarded)


def _watch(parent_pid: int) -> None:
    while os.getppid() == parent_pid:
        time.sleep(_LOOK_S)
    os.kill(os.getpid(), signal.SIGKILL)
