"""The advice that ends the errors of a damaged data directory."""

from typing import Final

REBUILD_ADVICE: Final = (
    "This node does not start. `raftpay node rebuild` moves its data aside; started again, the node fetches everything "
    "from its peers, and `raftpay node ready` succeeds once it has it"
)
# Files of history, and table files of accounts and details, are the same on every node and in the backup.
COPY_ADVICE: Final = "copy each such file from a data directory that `raftpay restore --copy` makes from the backup"
