"""Runs `raftpay ARGS…` in a process that dies with the drill: `python -m raftpay_lab.drills.system.child PID ARGS…`."""

import os
import runpy
import sys

from raftpay.local.parent import die_with_parent

if __name__ == "__main__":
    # `die_with_parent` closes a descriptor to signal that it is done. Nobody listens here, so pass a copy of stdin.
    die_with_parent(int(sys.argv.pop(1)), os.dup(0))
    runpy.run_module("raftpay_cli", run_name="__main__")
