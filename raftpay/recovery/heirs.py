"""Which cluster goes on with the books of another: one at most, because only one can create the object that names the
heir. It lies in the backup of the other cluster.
"""

from typing import Final
from zlib import crc32

from raftpay.errors import CorruptionError
from raftpay.recovery.store import Store

# In the names of objects.
_LEASE: Final = "lease-"
# Monotonic clocks of different machines.
_CLOCK_RATE_MAX: Final = 1.05


class Succession:
    """The objects about the end of one founding of a cluster. All methods raise StorageError."""

    def __init__(self, store: Store, cluster_id: str, founding_id: int) -> None:
        self._store, self._folder = store, f"end-{cluster_id}-{founding_id:x}"

    def claim(self, heir: int) -> None:
        """Make the cluster of that founding the heir if there is none."""
        self._store.put_new(f"{self._folder}/heir", _checked(f"{heir:x}".encode()))

    def heir(self) -> int:
        """0 for none. Raises CorruptionError if there is one whose name cannot be read."""
        found = self._store.get(f"{self._folder}/heir")
        if found is None:
            return 0
        name = found.partition(b" ")[0]
        if found != _checked(name):
            raise CorruptionError(
                f"{self._folder}/heir in the backup is damaged: it names the cluster that has taken over these books. "
                "Stop their old nodes for good, then remove it, and restore with --founding"
            )
        return int(name, 16)

    def promise(self, lease_s: float) -> None:
        """Tell any heir how long a leader may go on without looking."""
        self._store.put_new(f"{self._folder}/{_LEASE}{lease_s:g}", b"")

    def lease_s(self) -> float:
        """The longest one promised, by any clock; 0 for none."""
        names = self._store.list(self._folder, after=_LEASE)
        return _CLOCK_RATE_MAX * max((float(name.removeprefix(_LEASE)) for name in names), default=0.0)


def _checked(name: bytes) -> bytes:
    return b"%s %08x" % (name, crc32(name))
