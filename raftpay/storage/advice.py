"""The advice that ends the errors of a damaged data directory."""

from typing import Final

REBUILD_ADVICE: Final = (
    "This node does not start. `raftpay node rebuild` moves its data aside; started again, the node fetches everything "
    "from its peers, and `raftpay node ready` succeeds once it has it"
)


def without_advice(error: object) -> str:
    """Return an error's text without the advice to rebuild the node, for cases where a rebuild could lose data."""
    return str(error).removesuffix(f". {REBUILD_ADVICE}")
