"""Whether a standby may promote itself. That is kept in the backup target, which works while all nodes are stopped.

promotion-CLUSTER/NUMBER     the whole record; the highest number is in force

A writer creates the next number, which only one can. A standby's decision is such a write too. So a pause, a disarming
or a restore either comes first and prevents the decision, or comes second and learns of it.
"""

import hmac
import re
from collections.abc import Callable
from typing import Annotated, Final
from zlib import crc32

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from raftpay.config import ClusterConfig
from raftpay.errors import CorruptionError, StorageError
from raftpay.operations.relays import Nanoseconds
from raftpay.recovery.keys import BackupKeys
from raftpay.recovery.stores.store import ObjectStore, open_store
from raftpay.recovery.timelines import STATES

_NUMBER: Final = re.compile("[0-9]{10}")
_ATTEMPTS_MAX: Final = 8
# It goes into the ledger, and onto terminals.
_Text = Annotated[str, Meta(pattern=r"^[^\x00-\x1f\x7f-\x9f]*\Z", max_length=300)]


class ArmingState(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """standby, origin: the foundings of the armed standby and of the cluster that it follows; 0 if none is armed.

    silence_s, admits, by: as it was armed. cancelled_by: the recovery that has disarmed it, or "".
    evidence: on which it has decided to take over; "" until then. A decision is final.
    """

    standby: int = 0
    origin: int = 0
    silence_s: float = 0.0
    admits: bool = False
    by: _Text = ""
    cancelled_by: _Text = ""
    evidence: _Text = ""
    paused_until_ns: Nanoseconds = 0
    seal: str = ""

    def sealed(self, keys: BackupKeys) -> "ArmingState":
        """With proof that the standby wrote it: whoever can only write to the target may hold it back, not arm it."""
        if keys.identity is None:
            return self
        said = msgspec.json.encode(
            (self.standby, self.origin, float(self.silence_s), self.admits, self.by, self.evidence)
        )
        return replace(self, seal=hmac.digest(str(keys.identity).encode(), said, "sha256").hex())

    @property
    def decision(self) -> str:
        """For an operator; "" if there is none."""
        return self.evidence and (
            f"the standby with the bootstrap id {self.standby:x} has promoted itself, or is doing so: {self.evidence}"
        )


class ArmingRecord:
    """That of one cluster id. All methods raise StorageError."""

    def __init__(self, store: ObjectStore, cluster_id: str) -> None:
        self._store, self._folder = store, f"promotion-{cluster_id}"

    def read(self) -> tuple[int, ArmingState]:
        """Its number, and the record. Raises CorruptionError if that is damaged."""
        number = self._last()
        return number, self._get(number)

    def try_follow(self, number: int, new: ArmingState) -> bool:
        """Write the record after that one. False if somebody else has."""
        name, data = self._name(number + 1), _checked(msgspec.json.encode(new))
        return self._store.put_new(name, data) or self._store.get(name) == data

    def change(self, changed: Callable[[ArmingState], ArmingState]) -> ArmingState:
        """Returns the record before the change. A damaged one counts as disarmed, as it does for the standby."""
        for _ in range(_ATTEMPTS_MAX):
            number = self._last()
            try:
                found = self._get(number)
            except CorruptionError:
                found = ArmingState()
            if (new := changed(found)) == found or self.try_follow(number, new):
                return found
        raise StorageError(f"{self._folder} in the backup target keeps changing. Try again")

    def cancel(self, by: str) -> ArmingState:
        """Disarm for a recovery, unless it is too late. Returns the record before. Writes only if one is armed."""
        return self.change(lambda old: replace(old, cancelled_by=by) if old.standby and not old.evidence else old)

    def _name(self, number: int) -> str:
        return f"{self._folder}/{number:010d}"

    def _last(self) -> int:
        return max(map(int, filter(_NUMBER.fullmatch, self._store.list(self._folder))), default=0)

    def _get(self, number: int) -> ArmingState:
        if not number:
            return ArmingState()
        data = self._store.get(self._name(number)) or b""
        if (text := data.rpartition(b" ")[0]) and data == _checked(text):
            try:
                return msgspec.json.decode(text, type=ArmingState)
            except ValueError:
                pass
        raise CorruptionError(f"{self._name(number)} in the backup target is damaged. Run `raftpay standby arm` again")


def pause_promotion(config: ClusterConfig, until_ns: int) -> str:
    """Keep any standby from promoting itself until then; 0 ends that. Needs no node, and no key.

    Returns a warning if one has decided to already, or "". Raises StorageError, ConfigError.
    """
    places = [config.backup.target if config.backup else "", config.standby.source if config.standby else ""]
    urls = [url for url in dict.fromkeys(places) if url]
    # A mount point without its volume would take the record, and no standby would see it.
    stores = [store for store in map(open_store, urls) if store.list(STATES, limit=1)]
    if urls and not stores:
        raise StorageError(f"{urls[0]} has no backup, as this machine sees it. Is it mounted here?")
    records = [ArmingRecord(store, config.cluster_id) for store in stores]
    before = [record.change(lambda old: replace(old, paused_until_ns=until_ns)) for record in records]
    return next(
        (f"Before this, {old.decision}. No pause undoes that." for old in before if old.decision and until_ns), ""
    )


def _checked(text: bytes) -> bytes:
    return b"%s %08x" % (text, crc32(text))
