"""Reads from a data directory whether its node has seen a fork of the log."""

from pathlib import Path

from raftpay.errors import StorageError
from raftpay.raft.log import saved_watermarks
from raftpay.storage.hard_state import HardStateFile
from raftpay.storage.overlay import OverlayDisk


def forked_peers(path: Path, cluster_id: str) -> list[str]:
    """Return the peers whose logs this node has found to differ from its own. A damaged record names none."""
    try:
        watermarks = saved_watermarks(HardStateFile.open(OverlayDisk(path), cluster_id))
    except StorageError:
        return []
    return [peer for peer, known in sorted(watermarks.items()) if known.fork_index]
