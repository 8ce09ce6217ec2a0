"""Makes `python -m raftpay_cli` run `raftpay`, so that a local cluster can start nodes with its own interpreter."""

import sys

from raftpay_cli import main

if __name__ == "__main__":
    sys.exit(main())
