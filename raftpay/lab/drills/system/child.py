"""`python -m raftpay.lab.drills.system.child PID WORD…` is `raftpay WORD…` in a process that dies with the drill."""

import os
import runpy
import sys

from raftpay.local.parent import die_with_parent

if __name__ == "__main__":
    # Nobody waits for the descriptor to be closed.
    die_with_parent(int(sys.argv.pop(1)), os.dup(0))
    runpy.run_module("raftpay_cli", run_name="__main__")
