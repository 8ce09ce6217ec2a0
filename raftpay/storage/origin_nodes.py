"""The note that a restore leaves in each data directory: where the nodes of the cluster that was backed up listen.

`raftpay open` asks them whether they are down. Backups of format 1 name them only inside their encrypted objects.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from raftpay.storage.disk import Disk
from raftpay.storage.files import read_whole, save_durably

_ORIGIN_NODES_NAME: Final = "origin-nodes"


def save_origin_nodes(disk: Disk, peers: Mapping[str, str]) -> None:
    """peers: their peer addresses by name."""
    save_durably(disk, _ORIGIN_NODES_NAME, msgspec.json.encode(peers))


def read_origin_nodes(disk: Disk) -> dict[str, str]:
    """Empty if there is no note, or it is damaged. Raises StorageError."""
    try:
        return (
            msgspec.json.decode(read_whole(disk, _ORIGIN_NODES_NAME), type=dict[str, str])
            if disk.exists(_ORIGIN_NODES_NAME)
            else {}
        )
    except ValueError:
        return {}
