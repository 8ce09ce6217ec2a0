"""The `raftpay` command line, whose entry point is `main`.

The commands are in four packages, one for each section of `raftpay --help`. A command's module is imported only when
the command is called. The modules directly in this package are shared by all commands.
"""

from raftpay_cli.root import main

__all__ = ["main"]
