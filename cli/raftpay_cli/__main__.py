"""Makes `python -m raftpay_cli` run `raftpay`. A local cluster starts its nodes this way, to use the same Python."""

import sys

from raftpay_cli import main

if __name__ == "__main__":
    sys.exit(main())
