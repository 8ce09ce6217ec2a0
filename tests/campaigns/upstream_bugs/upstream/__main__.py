"""Runs one reproduction, in a folder that it may fill.

    python -m tests.campaigns.upstream_bugs.upstream MODULE FUNCTION

A reproduction asserts the harm itself, so that it fails where stock PySyncObj does none. One that ends well says so in
its last line: a process that merely ended would look the same.
"""

import importlib
import os
import sys

from tests.campaigns.upstream_bugs.upstream import DONE


def main() -> None:
    module, reproduction = sys.argv[1:]
    getattr(importlib.import_module(f"tests.campaigns.upstream_bugs.upstream.{module}"), reproduction)()
    assert "raftpay" not in sys.modules
    sys.stdout.write(f"\n{DONE}\n")
    sys.stdout.flush()
    # Without the interpreter's own end: what a reproduction left behind (sockets, maps) is none of its business.
    os._exit(0)


main()
