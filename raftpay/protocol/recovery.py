"""The replies about backups, restores and standbys."""

from typing import Final, Literal

from msgspec import Struct

# How far a node speaks for the live ledger, the best first. Replies have it as a string: later releases may add some.
Standing = Literal["live", "unconfirmed", "unopened", "fenced", "leaderless", "standby", "closed"]
# Before a standby promotes itself. An idle cluster logs every ten seconds, and may change its leader meanwhile.
SILENCE_S_MIN: Final = 20.0
SILENCE_S_DEFAULT: Final = 60.0
SILENCE_S_MAX: Final = 86_400.0


class ShippingInfo(Struct, frozen=True):
    """The continuous backup. is_shipping: whether it is this node's task at present.

    behind_s: how long ago the backup could restore everything that the node had applied.
    problem: why it is stalled, or "".
    has_caught_up: False if that has not been so since the node started; behind_s then counts from its start.
    damage: a damaged object that this node has found there and cannot replace, or "".
    failure: why this node has been unable to back up for some seconds, even if that is not its task; or "".
    verified_ns: when `backup verify` last rebuilt this ledger; 0 for never, None if the node does not know.
    """

    is_shipping: bool
    behind_s: float
    problem: str
    has_caught_up: bool = True
    damage: str = ""
    failure: str = ""
    verified_ns: int | None = None


class EpochInfo(Struct, frozen=True):
    """The ledger between two recoveries. number: grows by one with each restore.

    is_open: whether it takes writes. time: of the last event that was restored, 0 if the ledger began empty.
    lineage: changes whenever payments may have been lost, 0 at first. is_ended: another cluster has taken over.
    origin_id: the bootstrap id of the cluster that it was restored from; 0 if it began empty, or an older release
        answers.
    is_copy: it is a test copy (`restore --copy`), and payments made in it are not real.
    is_admitted: whether gateways write to this lineage unasked: it is 0, or `raftpay admit` has said so. None while a
        node of an older release is a member, if such a release made the recovery, and in a greeting.
    """

    number: int = 1
    is_open: bool = True
    time: int = 0
    lineage: int = 0
    is_ended: bool = False
    origin_id: int = 0
    is_copy: bool = False
    is_admitted: bool | None = None


class Welcome(EpochInfo, frozen=True):
    """The reply to a greeting: the fields of EpochInfo, and what a client needs to find the live ledger.

    standing, bootstrap_id, members_index: as in NodeStatus. members: their client addresses.
    roles: those whose operations the caller may call.
    ancestors: the bootstrap ids of the clusters that its ledger comes from. An older release sends none of these.
    """

    standing: str = ""
    founding_id: int = 0
    ancestors: tuple[int, ...] = ()
    members_index: int = 0
    members: tuple[str, ...] = ()
    roles: tuple[str, ...] = ()


class Predecessor(Struct, frozen=True, kw_only=True):
    """The cluster that opening a restored ledger closes for good. bootstrap_id: its bootstrap id.

    nodes: their peer addresses by name, if its backup names them. time: of its last backup, 0 if there is none.
    is_fenced: whether it watches this backup target; if not, opening cannot stop it.
    """

    founding_id: int
    nodes: dict[str, str]
    time: int
    is_fenced: bool


class Opening(Struct, frozen=True):
    """What opening the ledger will do. due_count: how many pending transfers expire at once; due: the ids of the first
    thousand, the earliest first. predecessor: None for a copy, or without a backup target.
    """

    epoch: EpochInfo
    due_count: int
    due: list[str]
    predecessor: Predecessor | None = None


class ArmingInfo(Struct, frozen=True, kw_only=True):
    """A standby that may promote itself. state: `armed`, `paused` or `promoting`. by: who armed it.

    admits: whether it then admits writes. silence_s: how long the first cluster must be silent. silent_s: so far.
    held_back: what else keeps it from taking over, or "".
    """

    state: str
    by: str
    admits: bool
    silence_s: float
    silent_s: float
    held_back: str


class FollowingInfo(Struct, frozen=True):
    """A standby. source: the backup that it follows. index: the last entry of that log in its books.

    time: when that was backed up, 0 if unknown: only the leader knows. problem: why it stands still, or "".
    is_orphaned: another cluster has replaced the one that it follows. has_other_cas: than that cluster trusts.
    arming: None if it is not armed; only the leader knows.
    """

    source: str
    index: int
    time: int
    problem: str
    is_orphaned: bool = False
    has_other_cas: bool = False
    arming: ArmingInfo | None = None


class RejoinState(Struct, frozen=True, kw_only=True):
    """A node in `raftpay standby rejoin`. bootstrap_id, ready: the bootstrap ids of its data and of new data beside it.

    live, index: the bootstrap id of the live ledger, and its last entry in the backup at `source`.
    is_standby: its data was restored from that ledger. follows: it also knows the source. aside: its old data, or "".
    """

    founding_id: int
    ready: int
    source: str
    live: int
    index: int
    is_standby: bool
    follows: bool
    aside: str
