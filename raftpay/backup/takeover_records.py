"""Which cluster takes over from another: one at most, because only one can create the object that names the successor.

end-CLUSTER-FOUNDING/heir       the founding of the successor
end-CLUSTER-FOUNDING/lease-N    its leaders watch this folder, and stop N seconds after their last look; 0: never

Which CAs a cluster trusts, noted in its backup so that a standby can tell whether the same clients could use it.

trust-CLUSTER-FOUNDING/NUMBER-FINGERPRINT     empty; the highest number is in force

The notes are not signed: they only raise a warning, and nothing is trusted because of them.
"""

import re
from typing import Final
from zlib import crc32

from raftpay.backup.stores.store import ObjectStore
from raftpay.errors import CorruptionError, StorageError

_SUCCESSOR: Final = "heir"
_LEASE: Final = re.compile(r"lease-([0-9]+(\.[0-9]+)?)")
# Monotonic clocks of different machines.
CLOCK_RATE_MAX: Final = 1.05


class SuccessorRecord:
    """The objects about the end of one founding of a cluster. All methods raise StorageError."""

    def __init__(self, store: ObjectStore, cluster_id: str, bootstrap_id: int) -> None:
        self._store, self._folder = store, f"end-{cluster_id}-{bootstrap_id:x}"

    def claim(self, successor: int) -> None:
        """Make the cluster of that founding the heir if there is none."""
        self._store.put_new(f"{self._folder}/{_SUCCESSOR}", _checked(f"{successor:x}".encode()))

    def successor(self) -> int:
        """0 for none. Raises CorruptionError if there is one whose name cannot be read."""
        found = self._store.get(f"{self._folder}/{_SUCCESSOR}")
        if found is None:
            return 0
        name = found.partition(b" ")[0]
        if found != _checked(name):
            raise CorruptionError(
                f"{self._folder}/{_SUCCESSOR} in the backup is damaged: it names the cluster that has taken over this "
                "ledger. Use that cluster or its backup (`raftpay backup list`). Remove the object only if all nodes "
                "of both clusters are stopped for good"
            )
        return int(name, 16)

    def watch(self, lease_s: float) -> int:
        """The heir, like `heir`, but 0 only on positive evidence: the target shows this lease, and no heir beside it.

        So whoever claims later finds the lease. One that has vanished is written again.
        """
        lease = f"lease-{lease_s:g}"
        if lease not in (names := self._store.list(self._folder)):
            self._store.put_new(f"{self._folder}/{lease}", b"")
            names = self._store.list(self._folder)
        successor = self.successor()
        if not successor and (_SUCCESSOR in names or lease not in names):
            raise StorageError(f"the backup target gives contradictory answers about {self._folder}")
        return successor

    def leases_s(self) -> list[float]:
        """Those of all leaders that have watched; none if no leader has."""
        return [float(found[1]) for found in map(_LEASE.fullmatch, self._store.list(self._folder)) if found]


def successor_chain(store: ObjectStore, cluster_id: str, bootstrap_id: int) -> list[int]:
    """That founding, its heir, the heir of that one, and so on. Raises like `SuccessorRecord.heir`."""
    line = [bootstrap_id]
    while (successor := SuccessorRecord(store, cluster_id, line[-1]).successor()) and successor not in line:
        line.append(successor)
    return line


def _checked(name: bytes) -> bytes:
    return b"%s %08x" % (name, crc32(name))


_NOTE: Final = re.compile("([0-9]{10})-([0-9a-f]{64})")


class TrustRecord:
    """The notes of one founding of a cluster. All methods raise StorageError."""

    def __init__(self, store: ObjectStore, cluster_id: str, bootstrap_id: int) -> None:
        self._store, self._folder = store, f"trust-{cluster_id}-{bootstrap_id:x}"

    def note(self, fingerprint: str) -> None:
        number, last = self._last()
        if last != fingerprint:
            self._store.put_new(f"{self._folder}/{number + 1:010d}-{fingerprint}", b"")

    def differs_from(self, fingerprint: str) -> bool:
        """False if nothing is noted: that cluster has no TLS, or runs an older release."""
        return self._last()[1] not in ("", fingerprint)

    def _last(self) -> tuple[int, str]:
        notes = map(_NOTE.fullmatch, self._store.list(self._folder))
        return max(((int(note[1]), note[2]) for note in notes if note), default=(0, ""))
