"""The reply types that describe backups, restores and standbys."""

from typing import Final, Literal

from msgspec import Struct

# These bound how long the primary must be silent before a standby promotes itself. The minimum allows for an idle
# cluster, which logs only every ten seconds and may change its leader meanwhile.
SILENCE_S_MIN: Final = 20.0
# With a synchronous backup an idle cluster logs every two seconds, and a needless promotion loses nothing.
SYNCHRONOUS_SILENCE_S_MIN: Final = 6.0
SILENCE_S_DEFAULT: Final = 60.0
SILENCE_S_MAX: Final = 86_400.0


class ShippingInfo(Struct, frozen=True):
    """The state of the continuous backup, as one node sees it."""

    # True if uploading the backup is currently this node's task.
    is_shipping: bool
    # This long ago, the backup last contained everything that the node had applied.
    behind_s: float
    # This says why the backup is stalled, or is "".
    problem: str
    # False if the backup has not been complete since the node started. `behind_s` then counts from the start.
    has_caught_up: bool = True
    # This describes a damaged backup object that this node has found and cannot replace, or is "".
    damage: str = ""
    # This says why this node has been unable to back up for some seconds, even if that is not its task, or is "".
    failure: str = ""
    # This is when `backup verify` last rebuilt this ledger: 0 for never, or None if the node does not know.
    verified_ns: int | None = None


class EpochInfo(Struct, frozen=True):
    """The ledger's current epoch, which is its life between two recoveries. `number` grows by one with each restore."""

    number: int = 1
    # True if the ledger accepts writes.
    is_open: bool = True
    # This is the time of the last event that was restored, or 0 if the ledger began empty.
    time: int = 0
    # The lineage starts at 0, and changes whenever a recovery may have lost payments.
    lineage: int = 0
    # True if another cluster has taken over.
    is_ended: bool = False
    # This is the bootstrap id of the cluster that the ledger was restored from. It is 0 if the ledger began empty, or
    # if the node runs an older release.
    origin_id: int = 0
    # True for a test copy (`restore --copy`), in which payments are not real.
    is_copy: bool = False
    # True if gateways may write: the lineage is 0, or `raftpay admit` has been run. It is None in a greeting, while a
    # member runs an older release, or if an older release made the recovery.
    is_admitted: bool | None = None


LossState = Literal["open", "reconciled", "waived", "untracked"]


class LossInfo(Struct, frozen=True):
    """A recovery that may have lost acknowledged payments.

    bootstrap_id: the bootstrap id of the cluster that was lost, which also names the loss.
    index, time: the last log entry that was kept, and its time. What was acknowledged after that may be missing.
    lineage_before: the lineage that the loss ended.
    state: "open" until it is "reconciled" or "waived". A loss from before release 0.5.0 begins as "untracked".
    closed_by, reason: who closed it, and why it was waived.
    skipped: the ids and prefixes that `raftpay reconcile --remember` has skipped. The status leaves them out.
    """

    bootstrap_id: int
    index: int
    time: int
    lineage_before: int
    state: LossState
    closed_by: str = ""
    reason: str = ""
    skipped: tuple[str, ...] = ()

    @property
    def is_open(self) -> bool:
        return self.state == "open"

    @property
    def is_closed(self) -> bool:
        return self.state in ("reconciled", "waived")


class Welcome(EpochInfo, frozen=True):
    """The reply to a greeting: the fields of EpochInfo, and what a client needs to find the live ledger.

    `standing`, `founding_id` and `members_index` mean the same as in NodeStatus. Older releases omit all fields below.
    """

    standing: str = ""
    founding_id: int = 0
    # These are the bootstrap ids of the clusters that this ledger descends from.
    ancestors: tuple[int, ...] = ()
    members_index: int = 0
    # These are the client addresses of the cluster's members.
    members: tuple[str, ...] = ()
    # The caller may call the operations of these roles.
    roles: tuple[str, ...] = ()


class Predecessor(Struct, frozen=True, kw_only=True):
    """The cluster that will be closed permanently when a restored ledger is opened."""

    # This is the bootstrap id of that cluster.
    founding_id: int
    # This maps its nodes' names to their peer addresses, if its backup lists them.
    nodes: dict[str, str]
    # This is the time of its last backup, or 0 if there is none.
    time: int
    # True if that cluster watches this backup target. Otherwise opening the restored ledger cannot stop it.
    is_fenced: bool


class Opening(Struct, frozen=True):
    """A preview of what opening a restored ledger will do."""

    epoch: EpochInfo
    # This many holds will expire at once. `due` has the ids of the first thousand, earliest first.
    due_count: int
    due: list[str]
    # No cluster is replaced (None) if the ledger is a test copy or has no backup target.
    predecessor: Predecessor | None = None


class ArmingInfo(Struct, frozen=True, kw_only=True):
    """The state of a standby that is armed, meaning that it may promote itself when the primary is gone."""

    # The state is `armed`, `paused` or `promoting`, and `by` names the caller who armed the standby.
    state: str
    by: str
    # True if the standby also admits gateways' writes when it promotes itself.
    admits: bool
    # The primary must be silent for `silence_s`, and has been silent for `silent_s` so far.
    silence_s: float
    silent_s: float
    # This says what else keeps the standby from taking over, or is "".
    held_back: str


class FollowingInfo(Struct, frozen=True):
    """The progress of a standby that follows the primary's backup at the URL `source`."""

    source: str
    # This is the last entry of the primary's log that the standby has applied.
    index: int
    # This is when that entry was backed up, or 0 if unknown. Only the standby's leader knows it.
    time: int
    # This says why the standby is making no progress, or is "".
    problem: str
    # True if another cluster has replaced the primary that this standby follows.
    is_orphaned: bool = False
    # True if this standby trusts different certificate authorities than the primary.
    has_other_cas: bool = False
    # This is None if the standby is not armed to promote itself. Only the standby's leader knows it.
    arming: ArmingInfo | None = None


class RejoinState(Struct, frozen=True, kw_only=True):
    """One node's progress in `raftpay standby rejoin`, which turns its cluster into a standby of the live one."""

    # These two are the bootstrap ids of the node's current data, and of the new data prepared next to it.
    founding_id: int
    ready: int
    source: str
    # `live` is the bootstrap id of the live ledger, and `index` its last entry in the backup at `source`.
    live: int
    index: int
    # True if the node's data was restored from the live ledger.
    is_standby: bool
    # True if the node also knows which backup to follow.
    follows: bool
    # This is where the node's old data was moved, or "".
    aside: str
