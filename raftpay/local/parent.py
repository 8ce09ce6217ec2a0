"""Ensures that a node of a local cluster never outlives its supervisor. `raftpay node run` calls this module.

On Linux, a child can choose a signal to receive when its parent dies (prctl PR_SET_PDEATHSIG). This module chooses
SIGKILL, which ends even a node that is paused with SIGSTOP. That is safe, because a node must survive a power failure
anyway. On other systems a thread watches the parent, so a paused node ends only once it resumes.
"""

import ctypes
import os
import signal
import threading
import time
from typing import Final

from raftpay.errors import LocalClusterError

# The number of this prctl operation, from <linux/prctl.h>.
_PR_SET_PDEATHSIG: Final = 1
_POLL_S: Final = 0.1


def die_with_parent(parent_pid: int, guarded: int) -> None:
    """Have the kernel kill this process when the thread that started it ends. Call this from the main thread.

    `guarded` is the inherited end of a pipe, which is closed here to tell the parent that the setup is done. Raises
    LocalClusterError if the parent has died already, before this call could take effect.
    """
    prctl = getattr(ctypes.CDLL(None, use_errno=True), "prctl", None)
    if prctl is None:
        threading.Thread(target=_watch, args=(parent_pid,), name="raftpay parent", daemon=True).start()
    elif prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        raise LocalClusterError(f"prctl(PR_SET_PDEATHSIG) failed: {os.strerror(ctypes.get_errno())}")
    if os.getppid() != parent_pid:
        raise LocalClusterError(f"the supervisor (process {parent_pid}) has gone: not starting without it")
    # The parent waits for this before it pauses the node, because a node that is paused earlier could outlive it.
    os.close(guarded)


def _watch(parent_pid: int) -> None:
    while os.getppid() == parent_pid:
        time.sleep(_POLL_S)
    os.kill(os.getpid(), signal.SIGKILL)
