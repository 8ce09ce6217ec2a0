"""`python -m raftpay.outbox MODULE:NAME COMMAND`: the commands of commands.py, for an application without Django."""

import sys
from argparse import ArgumentParser

from raftpay.outbox.commands import add_commands, execute

if __name__ == "__main__":
    parser = ArgumentParser(prog="python -m raftpay.outbox", description="Run or look after an application's outbox.")
    parser.add_argument("outbox", help="The module and the name of the outbox, such as shop.payments:outbox.")
    add_commands(parser)
    options = parser.parse_args()
    sys.exit(execute(options.outbox, vars(options), print))
