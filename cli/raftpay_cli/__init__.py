"""The `raftpay` command line, whose console script is `main`.

The commands are in four packages that match the sections of `raftpay --help`, and each is imported only when it is
called. The modules at this level are shared by all commands.
"""

from raftpay_cli.root import main

__all__ = ["main"]
