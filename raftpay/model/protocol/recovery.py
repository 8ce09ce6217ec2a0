"""The reply types that describe backups, restores and standbys, and `Welcome`, a node's reply to a client's handshake.

Nodes fill them in, and clients, the gateway and the command line read them. Times are in nanoseconds since 1970, unless
a name ends in `_s`. A field named `bootstrap_id` is a founding id.
"""

from collections.abc import Sequence
from typing import Final, Literal

from msgspec import Struct

# The range and default of the time for which a primary must be silent before its standby promotes itself. An idle
# primary writes to its log only every ten seconds, and the minimum leaves room for an election on top of that.
SILENCE_S_MIN: Final = 20.0
# The minimum silence is shorter with a synchronous backup: an idle primary logs every two seconds, and a needless
# promotion loses nothing.
SYNCHRONOUS_SILENCE_S_MIN: Final = 6.0
SILENCE_S_DEFAULT: Final = 60.0
SILENCE_S_MAX: Final = 86_400.0


class ShippingInfo(Struct, frozen=True):
    """The state of the continuous backup, as one node sees it."""

    # True if this is the node that currently uploads the backup.
    is_shipping: bool
    # The seconds since the backup last contained everything that this node had applied.
    behind_s: float
    # Why the backup is stalled, or "".
    problem: str
    # False if the backup has lagged ever since the node started. `behind_s` is then the time since that start.
    has_caught_up: bool = True
    # A description of a damaged backup object that this node has found and cannot replace, or "".
    damage: str = ""
    # Why this node has been unable to use the backup target for some seconds, or "". Any node can report this.
    failure: str = ""
    # The time at which `backup verify` last rebuilt this ledger from the backup: 0 for never, None if unknown.
    verified_ns: int | None = None


class EpochInfo(Struct, frozen=True):
    """The ledger's current epoch. An epoch begins at bootstrap and with each restore, which adds one to `number`."""

    number: int = 1
    # True if the ledger accepts writes.
    is_open: bool = True
    # The time of the last item that was restored, or 0 if the ledger began empty.
    time: int = 0
    # An id by which clients notice a loss of data. It starts at 0, and changes if a recovery may have lost payments.
    lineage: int = 0
    # True if another cluster has taken over.
    is_ended: bool = False
    # The founding id of the cluster that the ledger was restored from. It is 0 if the ledger began empty.
    origin_id: int = 0
    # True for a test copy (`restore --copy`), in which payments are not real.
    is_copy: bool = False
    # Whether payers may write. After a recovery that may have lost payments, it is False until `raftpay admit`. It is
    # None in a handshake reply, and if a release without that command made the recovery.
    is_admitted: bool | None = None


LossState = Literal["open", "reconciled", "waived", "untracked"]
Omission = Literal["none", "deliberate", "unknown"]
# In a `skip_lost` request, this mark comes before the name of a mistake. The mark alone says only that something is
# left out on purpose. No id has a space, so a node that does not know the mark stores it, and skips nothing for it.
MISTAKE_MARK: Final = " "
# This mark comes before a name that stands for an account, cut to fit. Limited tokens are not told such a name.
ACCOUNT_MARK: Final = "  "


class LossInfo(Struct, frozen=True):
    """A recovery that may have lost acknowledged payments.

    bootstrap_id: the founding id of the cluster that was lost, which also names the loss.
    index, time: the last log entry that was kept, and the time after which acknowledged writes may be missing. The
        time is 0 if the recovery could not tell when the loss began.
    lineage_before: the lineage that the loss ended.
    state: "open" until it is "reconciled" or "waived". A loss from before command version 6 begins as "untracked".
    closed_by, reason: who closed it, and why it was waived.
    skipped: the ids and prefixes that `raftpay reconcile --remember` has skipped. The status leaves them out.
    bypassed_id: the founding id of a successor of the lost cluster whose payments are missing too, or 0.
    omission: "deliberate" if the recovery left something out on purpose, by a chosen restore point, a named mistake or
        a skip. It is "none" if the ledger has recorded that it did not, and otherwise "unknown".
    mistakes: the ids, prefixes and accounts that were named as mistakes. The status leaves them out.
    """

    bootstrap_id: int
    index: int
    time: int
    lineage_before: int
    state: LossState
    closed_by: str = ""
    reason: str = ""
    skipped: tuple[str, ...] = ()
    bypassed_id: int = 0
    omission: Omission = "unknown"
    mistakes: tuple[str, ...] = ()

    @property
    def is_open(self) -> bool:
        return self.state == "open"

    @property
    def is_closed(self) -> bool:
        return self.state in ("reconciled", "waived")


class LineageInfo(Struct, frozen=True):
    """What a sender needs to know to notice a loss, and to decide what to repeat.

    ledger_id: names the ledger. It stays the same through recoveries and switchovers. A test copy has its own.
    lineage: changes whenever a ledger is opened that may have lost payments.
    is_admitted: True if the ledger is open, and does not wait for `raftpay admit`.
    losses: the recoveries that may have lost payments, oldest first.
    """

    ledger_id: int
    lineage: int
    is_admitted: bool
    losses: list[LossInfo]


class Turn(Struct, frozen=True):
    """Whether a sender may go on after a loss, so that the lost requests of all senders come back in their order.

    is_due: True if it may repeat its next request or, if it has none, send new ones.
    until: it may repeat its requests up to this time of the old ledger. The next one is another sender's.
    now: the ledger's present time.
    is_gathering: True in the first seconds, in which no turn is due, because not all senders may have asked yet.
    """

    is_due: bool
    until: int
    now: int
    is_gathering: bool = False


def earliest_loss_time(losses: Sequence[LossInfo], lineage: int | None) -> int | None:
    """Return the time after which a caller's payments may be missing, or None if the ledger has had no loss.

    `losses` are oldest first. Open losses and the latest loss count for every caller. `lineage` is the last lineage
    that the caller knows, or None. The loss that ended this lineage counts too, and so do all later losses.
    """
    first_unseen = next((index for index, loss in enumerate(losses) if loss.lineage_before == lineage), len(losses) - 1)
    return min((loss.time for index, loss in enumerate(losses) if loss.is_open or index >= first_unseen), default=None)


# A method's name can carry a deadline, such as "create_transfers@950" for 950 ms that are left.
TIME_LEFT_SEPARATOR: Final = "@"


class Welcome(EpochInfo, frozen=True):
    """A node's handshake reply: the fields of EpochInfo, and what a client needs to find the live ledger.

    `standing`, `founding_id` and `members_index` mean the same as in NodeStatus.
    """

    # The state of the node's ledger, such as "live", "standby" or "closed". ledger_state.py lists the states.
    standing: str = ""
    # The founding id of the node's data, or 0 if it has none yet.
    founding_id: int = 0
    # The founding ids of the clusters that this ledger was restored from, directly or through other clusters.
    ancestors: tuple[int, ...] = ()
    # The index of the log entry that set the current members. Of two replies from one cluster, the one with the higher
    # index has the newer `members`.
    members_index: int = 0
    # The client addresses of the cluster's members.
    members: tuple[str, ...] = ()
    # The names of the roles whose operations the caller is allowed to use.
    roles: tuple[str, ...] = ()
    # The leader's client address, or "" if the node knows none.
    leader_address: str = ""
    # True if this node leads, and is ready for requests.
    is_ready: bool = False
    # The id in the node's cluster file.
    cluster_id: str = ""
    # True if the node accepts a PartedChangesRequest. Those of 0.14.0 do not.
    cuts_chains: bool = False


class Predecessor(Struct, frozen=True, kw_only=True):
    """The cluster that will be closed permanently when a restored ledger is opened."""

    # The founding id of the cluster that will be closed.
    founding_id: int
    # The peer address of each of that cluster's nodes, by name. Empty if its backup does not list them.
    nodes: dict[str, str]
    # The time of that cluster's last backup, or 0 if there is none.
    time: int
    # True if that cluster checks the backup target for a successor. If it does not, it could keep taking payments after
    # the restored ledger is opened.
    is_fenced: bool


class Opening(Struct, frozen=True):
    """A preview of what opening a restored ledger will do."""

    epoch: EpochInfo
    # How many overdue holds will expire as soon as the ledger opens. `due` has the first 1,000 ids, earliest first.
    due_count: int
    due: list[str]
    # The cluster that opening will close. None if the ledger is a test copy or has no backup target.
    predecessor: Predecessor | None = None


class ArmingInfo(Struct, frozen=True, kw_only=True):
    """The state of a standby that is armed, meaning that it may promote itself when the primary is gone."""

    # The state is `armed`, `paused` or `promoting`, and `by` names the caller who armed the standby.
    state: str
    by: str
    # True if payers may write right after the promotion, without `raftpay admit`.
    admits: bool
    # The standby takes over after the primary has been silent for `silence_s`. `silent_s` is the silence so far.
    silence_s: float
    silent_s: float
    # What keeps the standby from taking over, apart from waiting for the primary's silence, or "".
    held_back: str


class FollowingInfo(Struct, frozen=True):
    """The progress of a standby that follows the primary's backup at the URL `source`."""

    source: str
    # The index of the last entry of the primary's log that the standby has applied.
    index: int
    # The time at which the primary backed up the entry `index`, or 0 if unknown. Only the standby's leader knows it.
    time: int
    # Why the standby is making no progress, or "".
    problem: str
    # True if another cluster has replaced the primary that this standby follows.
    is_orphaned: bool = False
    # True if this standby trusts different certificate authorities than the primary.
    has_other_cas: bool = False
    # The state of automatic promotion, or None if that is off. Only the standby's leader reports it.
    arming: ArmingInfo | None = None
    # True if this standby is recorded as the primary's successor, but has not opened yet. `problem` then says so.
    is_taking_over: bool = False


class RejoinState(Struct, frozen=True, kw_only=True):
    """One node's progress in `raftpay standby rejoin`, which turns its cluster into a standby of the live one."""

    # The founding id of the node's current data.
    founding_id: int
    # The founding id of the new data that has been restored beside the current data, or 0 if none is ready.
    ready: int
    # The URL of the live cluster's backup.
    source: str
    # `live` is the founding id of the live cluster. `index` is that cluster's last log entry in the backup `source`.
    live: int
    index: int
    # True if the node's data was restored from the live ledger.
    is_standby: bool
    # True if the node's data was restored from the live ledger, and the node knows which backup to follow.
    follows: bool
    # The path to which the node's old data was moved, or "".
    aside: str
