"""The record of each recovery that may have lost acknowledged payments, and of how an operator has closed it.

The server reads the losses from the ledger's epochs and its *settings*, a small replicated map of keys to bytes. It
changes those settings by proposing the audit events that this module builds. A loss is named by the founding id of the
cluster that was lost.

1. A loss begins when a ledger is opened under a new lineage. Its facts are those of that epoch (epochs.py), so nothing
   has to be written for it, and no crash can forget it.
2. It is open until a setting says that it was reconciled or waived. If a later recovery loses that setting, it may
   have lost the reconciled payments too, and the loss is open again.
3. A loss from before command version 6 is untracked instead of open, because nothing says whether it was reconciled.
4. Further settings hold the ids that an operator has told `raftpay reconcile` to skip, and the named mistakes.
5. The entry that opens the ledger records whether a restore point was chosen, if that is known. Only this record can
   show that nothing was left out on purpose. Settings are never removed, so a skip or a mistake overrules it for good.
"""

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Final

from msgspec import Struct, msgpack
from msgspec.structs import replace

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.replica.epochs import Epoch
from raftpay.model import AuditEvent, SetSetting
from raftpay.model.protocol.recovery import ACCOUNT_MARK, MISTAKE_MARK, LossInfo, LossState, Omission

# Key prefixes in the ledger's settings. The room for settings is limited by prefix. Skipped ids have a prefix of their
# own, so that they cannot use up the room that is needed to close a loss.
_CLOSED_PREFIX: Final = "loss/"
_SKIPPED_PREFIX: Final = "loss-skipped/"
_OPENED_PREFIX: Final = "loss-opened/"
# The setting that has the lineage for which writes were last admitted.
_ADMITTED_KEY: Final = "recovery/admitted"


class _Closing(Struct, frozen=True):
    """The value of the setting that closes a loss: whether it was reconciled or waived, by whom, and why."""

    state: LossState
    by: str
    reason: str


class _Opening(Struct, frozen=True):
    """The value of the setting that says how a ledger was restored, and which ids `restore --before` has undone."""

    has_chosen_point: bool
    mistakes: tuple[str, ...]


def losses_of(epoch: Epoch, settings: Mapping[str, bytes]) -> list[LossInfo]:
    """Return the recoveries that may have lost payments of this ledger, oldest first.

    This is cheap, and leaves out what `with_omissions` and `with_names` add.
    """
    losses = list[LossInfo]()
    # Walk through the epochs, oldest first. An epoch was *live* if it took payments: it is open, or was until a
    # successor closed it. Standbys and restores that were never opened had no payments to lose, and are skipped.
    # `lost_id` and `lineage` are the founding id and the lineage of the last live epoch before the current one.
    lost_id = 0
    lineage = epoch.line[0].lineage
    was_live = False
    for ancestor in epoch.line:
        if was_live:
            lost_id = ancestor.origin_id  # An epoch's own founding id is recorded only in the next epoch.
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


def with_omissions(losses: Sequence[LossInfo], settings: Mapping[str, bytes]) -> list[LossInfo]:
    """Return all of a ledger's losses with `omission` set."""
    return [replace(loss, omission=_omission(loss, settings, is_latest=loss is losses[-1])) for loss in losses]


def _omission(loss: LossInfo, settings: Mapping[str, bytes], *, is_latest: bool) -> Omission:
    opening = _opening_of(loss, settings)
    prefix = _skipped_prefix(loss.bootstrap_id)
    if (opening is not None and opening.has_chosen_point) or any(key.startswith(prefix) for key in settings):
        return "deliberate"
    # A mistake may have been named in a bypassed cluster, or in the entries that a later recovery has lost.
    may_lack_records = loss.bypassed_id != 0 or (not is_latest and loss.state != "reconciled")
    return "unknown" if opening is None or may_lack_records else "none"


def with_names(loss: LossInfo, settings: Mapping[str, bytes]) -> LossInfo:
    """Return the loss with all that is recorded as `skipped`, or as one of its `mistakes`."""
    names = {name for name in _names_of(loss, settings) if not name.startswith(ACCOUNT_MARK)}
    marked = {name for name in names if name.startswith(MISTAKE_MARK)}
    mistakes = {name.removeprefix(MISTAKE_MARK) for name in marked if name != MISTAKE_MARK}
    if (opening := _opening_of(loss, settings)) is not None:
        mistakes.update(opening.mistakes)
    return replace(loss, skipped=tuple(sorted(names - marked)), mistakes=tuple(sorted(mistakes)))


def account_names(loss: LossInfo, settings: Mapping[str, bytes]) -> set[str]:
    """Return those of the loss's names that are recorded as standing for accounts. A long one lacks its last letter."""
    return {name.removeprefix(ACCOUNT_MARK) for name in _names_of(loss, settings) if name.startswith(ACCOUNT_MARK)}


def _names_of(loss: LossInfo, settings: Mapping[str, bytes]) -> set[str]:
    prefix = _skipped_prefix(loss.bootstrap_id)
    lists = (msgpack.decode(value, type=list[str]) for key, value in settings.items() if key.startswith(prefix))
    return {name for names in lists for name in names}


def described_losses(epoch: Epoch, settings: Mapping[str, bytes]) -> list[LossInfo]:
    """Return the losses with everything that is recorded about them, oldest first."""
    return [with_names(loss, settings) for loss in with_omissions(losses_of(epoch, settings), settings)]


def _skipped_prefix(founding_id: int) -> str:
    return f"{_SKIPPED_PREFIX}{founding_id:x}/"


def _opening_of(loss: LossInfo, settings: Mapping[str, bytes]) -> _Opening | None:
    stored = settings.get(f"{_OPENED_PREFIX}{loss.bootstrap_id:x}")
    return msgpack.decode(stored, type=_Opening) if stored else None


def opening_setting(opened: Epoch, *, has_followed: bool) -> SetSetting | None:
    """Return the setting that records how the ledger of the new epoch `opened` was restored.

    Return None if its opening begins no loss, or if nothing is known. `has_followed` says that the cluster is a standby
    that has followed its primary's backup as far as it could, and so stops at no chosen point.
    """
    if opened.origin is None or opened.is_copy or opened.lineage == opened.origin.last_live.lineage:
        return None
    # A ledger can be restored from one that was never opened, and then also lacks what that one has left out.
    restores = opened.line[len(opened.origin.last_live.line) :]
    points = [epoch.chosen_point for epoch in restores]
    if has_followed:
        points[-1] = ""
    chosen = [point.partition(" ") for point in points if point]
    if None in points and not chosen:
        return None
    opening = _Opening(bool(chosen), tuple(value for option, _, value in chosen if option == "--before"))
    return SetSetting(f"{_OPENED_PREFIX}{losses_of(opened, {})[-1].bootstrap_id:x}", msgpack.encode(opening))


def closing_event(by: str, founding_id: int, state: LossState, reason: str) -> AuditEvent:
    """Return the audit event that marks the data loss of the cluster `founding_id` as reconciled or waived."""
    action = "waive_loss" if state == "waived" else "close_loss"
    what = f"{action} {founding_id:x} {reason}".rstrip()
    value = msgpack.encode(_Closing(state, by, reason))
    return AuditEvent(by, what, SetSetting(f"{_CLOSED_PREFIX}{founding_id:x}", value))


def skipping_event(by: str, founding_id: int, ids: Sequence[str]) -> AuditEvent:
    """Return the audit event that makes `raftpay reconcile` skip these ids. Applying it twice changes nothing more."""
    value = msgpack.encode(ids)
    # Each list of ids gets a setting of its own, which is named after the list's hash.
    key = _skipped_prefix(founding_id) + blake2b(value, digest_size=12).hexdigest()
    action = "leave_out" if all(id_.startswith(MISTAKE_MARK) for id_ in ids) else "skip_lost"
    names = " ".join(id_.removeprefix(MISTAKE_MARK) for id_ in ids)
    return AuditEvent(by, f"{action} {founding_id:x} {names}".rstrip(), SetSetting(key, value))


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
