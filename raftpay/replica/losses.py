"""The record of each recovery that may have lost acknowledged payments, and of how an operator has closed it.

The server reads the losses from the ledger's epochs and its *settings*, a small replicated map of keys to bytes. It
changes those settings by proposing the audit events that this module builds. A loss is named by the bootstrap id of the
cluster that was lost.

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

from raftpay.ledger import AuditEvent, Ledger, SetSetting
from raftpay.protocol.recovery import LossInfo, LossState
from raftpay.replica.epochs import Epoch

# Key prefixes in the ledger's settings. The room for settings is limited by prefix. Skipped ids have a prefix of their
# own, so that they cannot use up the room that is needed to close a loss.
_CLOSED_PREFIX: Final = "loss/"
_SKIPPED_PREFIX: Final = "loss-skipped/"
# The setting that has the lineage for which writes were last admitted.
_ADMITTED_KEY: Final = "recovery/admitted"


class _Closing(Struct, frozen=True):
    """The value of the setting that closes a loss: whether it was reconciled or waived, by whom, and why."""

    state: LossState
    by: str
    reason: str


def losses_of(epoch: Epoch, settings: Mapping[str, bytes]) -> list[LossInfo]:
    """Return the recoveries that may have lost payments of this ledger, oldest first, without their skipped ids."""
    losses = list[LossInfo]()
    # Walk through the epochs, oldest first. An epoch was *live* if it took payments: it is open, or was until a
    # successor closed it. Standbys and restores that were never opened had no payments to lose, and are skipped.
    # `lost_id` and `lineage` are the bootstrap id and the lineage of the last live epoch before the current one.
    lost_id = 0
    lineage = epoch.line[0].lineage
    was_live = False
    for ancestor in epoch.line:
        if was_live:
            lost_id = ancestor.origin_id  # An epoch's own bootstrap id is recorded only in the next epoch.
        was_live = ancestor.is_open or ancestor.successor != 0
        if not was_live or ancestor.is_copy:
            continue
        if ancestor.lineage != lineage:
            state: LossState = "open" if ancestor.tracks_loss else "untracked"
            # `index` and `time` say how far the ledger was restored. `bypassed_id` names a cluster that had taken over
            # before, and that `raftpay open --replace` abandoned for this one, or is 0.
            loss = LossInfo(lost_id, ancestor.index, ancestor.time, lineage, state, bypassed_id=ancestor.bypassed_id)
            if stored := settings.get(f"{_CLOSED_PREFIX}{lost_id:x}"):
                closing = msgpack.decode(stored, type=_Closing)
                loss = replace(loss, state=closing.state, closed_by=closing.by, reason=closing.reason)
            losses.append(loss)
        lineage = ancestor.lineage
    return losses


def with_names(loss: LossInfo, settings: Mapping[str, bytes]) -> LossInfo:
    """Return the loss with `skipped` set to all ids that `skipping_event` has recorded for it."""
    prefix = f"{_SKIPPED_PREFIX}{loss.bootstrap_id:x}/"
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
    return AuditEvent(by, what, SetSetting(f"{_CLOSED_PREFIX}{bootstrap_id:x}", value))


def skipping_event(by: str, bootstrap_id: int, ids: Sequence[str]) -> AuditEvent:
    """Return the audit event that makes `raftpay reconcile` skip these ids. Applying it twice changes nothing more."""
    value = msgpack.encode(ids)
    # Each list of ids gets a setting of its own, which is named after the list's hash.
    key = f"{_SKIPPED_PREFIX}{bootstrap_id:x}/{blake2b(value, digest_size=12).hexdigest()}"
    return AuditEvent(by, f"skip_lost {bootstrap_id:x} {' '.join(ids)}", SetSetting(key, value))


def is_admitted(epoch: Epoch, ledger: Ledger) -> bool | None:
    """Return whether payers may write: either no data was ever lost, or an operator has allowed it since the loss.

    Return None if a release without this feature did the recovery.
    """
    if not epoch.lineage or ledger.settings.get(_ADMITTED_KEY) == b"%d" % epoch.lineage:
        return True
    # `line` has all epochs, oldest first. So this is the epoch in which the current lineage began.
    loss = next(recovery for recovery in epoch.line if recovery.lineage == epoch.lineage)
    # `fork` is the position in the change feed up to which a recovered ledger matches the old one. Recoveries record it
    # since command version 5, which also brought `admit_writes`, so its absence is taken as the sign of an older
    # release. A test copy never has a `fork`. With the result None, no health check asks for `raftpay admit`.
    is_from_old_release = loss.fork is None and not loss.is_copy
    if is_from_old_release:
        return None
    return False


def takes_payers_writes(epoch: Epoch, ledger: Ledger) -> bool:
    """Return False between a loss and `raftpay admit`. A test copy has no real money to spend, and does not wait."""
    return is_admitted(epoch, ledger) is not False or epoch.is_copy


def admission_event(by: str, lineage: int) -> AuditEvent:
    """Return the audit event by which the caller `by` admits writes in this lineage."""
    return AuditEvent(by, f"admit lineage {lineage}", SetSetting(_ADMITTED_KEY, b"%d" % lineage))
