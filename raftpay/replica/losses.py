"""The record of each recovery that may have lost acknowledged payments, and of how an operator has closed it.

1. A loss begins when a ledger is opened under a new lineage. Its facts are those of that epoch (epochs.py), so nothing
   has to be written for it, and no crash can forget it.
2. It is open until a setting says that it was reconciled or waived. If a later recovery loses that setting, it may
   have lost the reconciled payments too, and the loss is open again.
3. A loss from before command version 6 is untracked instead of open, because nothing says whether it was reconciled.
4. Further settings hold the ids that an operator has told `raftpay reconcile` to skip.
"""

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Final

from msgspec import Struct, msgpack
from msgspec.structs import replace

from raftpay.ledger import AuditEvent, SetSetting
from raftpay.protocol.recovery import LossInfo, LossState
from raftpay.replica.epochs import Epoch

# Key prefixes in the ledger's settings. Skipped ids have their own, so they cannot use up the room for closing a loss.
_CLOSED: Final = "loss/"
_SKIPPED: Final = "loss-skipped/"


class _Closing(Struct, frozen=True):
    state: LossState
    by: str
    reason: str


def losses_of(epoch: Epoch, settings: Mapping[str, bytes]) -> list[LossInfo]:
    """Return the recoveries that may have lost payments of this ledger, oldest first, without their skipped ids."""
    losses = list[LossInfo]()
    # Track the last cluster that took payments. Standbys and restores that were never opened had none to lose.
    lost_id = 0
    lineage = epoch.line[0].lineage
    was_live = False
    for ancestor in epoch.line:
        if was_live:
            lost_id = ancestor.origin_id
        was_live = ancestor.is_open or ancestor.successor != 0
        if not was_live or ancestor.is_copy:
            continue
        if ancestor.lineage != lineage:
            state: LossState = "open" if ancestor.tracks_loss else "untracked"
            loss = LossInfo(lost_id, ancestor.index, ancestor.time, lineage, state, bypassed_id=ancestor.bypassed_id)
            if stored := settings.get(f"{_CLOSED}{lost_id:x}"):
                closing = msgpack.decode(stored, type=_Closing)
                loss = replace(loss, state=closing.state, closed_by=closing.by, reason=closing.reason)
            losses.append(loss)
        lineage = ancestor.lineage
    return losses


def with_skipped(loss: LossInfo, settings: Mapping[str, bytes]) -> LossInfo:
    prefix = f"{_SKIPPED}{loss.bootstrap_id:x}/"
    ids = set[str]()
    for key, value in settings.items():
        if key.startswith(prefix):
            ids.update(msgpack.decode(value, type=list[str]))
    return replace(loss, skipped=tuple(sorted(ids)))


def closing_event(by: str, bootstrap_id: int, state: LossState, reason: str) -> AuditEvent:
    """Return the audit event that marks the data loss of the cluster `bootstrap_id` as reconciled or waived."""
    action = "waive_loss" if state == "waived" else "close_loss"
    what = f"{action} {bootstrap_id:x} {reason}".rstrip()
    value = msgpack.encode(_Closing(state, by, reason))
    return AuditEvent(by, what, SetSetting(f"{_CLOSED}{bootstrap_id:x}", value))


def skipping_event(by: str, bootstrap_id: int, ids: Sequence[str]) -> AuditEvent:
    """Return the audit event that makes `raftpay reconcile` skip these ids. Applying it twice changes nothing more."""
    value = msgpack.encode(ids)
    key = f"{_SKIPPED}{bootstrap_id:x}/{blake2b(value, digest_size=12).hexdigest()}"
    return AuditEvent(by, f"skip_lost {bootstrap_id:x} {' '.join(ids)}", SetSetting(key, value))
