"""Which CAs a cluster trusts, noted in its backup so that a standby can tell whether the same clients could use it.

trust-CLUSTER-FOUNDING/NUMBER-FINGERPRINT     empty; the highest number is in force

The notes are not signed: they only raise a warning, and nothing is trusted because of them.
"""

import re
from typing import Final

from raftpay.recovery.stores.store import ObjectStore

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
