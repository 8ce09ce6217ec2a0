"""The reply to the `status` operation, in which a node describes itself and its view of the cluster.

`NodeStatus`, at the end, is the reply, and the other types are its parts. server/operations/status_reporter.py fills it
in. The command line, the health checks and the gateway read it.
"""

from typing import Final

import msgspec
from msgspec import Struct

from raftpay.model.protocol.recovery import EpochInfo, FollowingInfo, LossInfo, ShippingInfo
from raftpay.model.protocol.relays import EndpointInfo
from raftpay.support.indicators import CatchUpInfo


class PeerInfo(Struct, frozen=True):
    """Another node of the cluster, as seen by the node that was asked."""

    name: str
    connected: bool
    # The peer's log is known to match the leader's up to this index. None unless the node that was asked leads.
    match_index: int | None = None
    # True if the peer's vote and acknowledgements count. Otherwise it is a spare or a learner.
    is_voter: bool = True
    # How far the peer's clock is ahead of the time that a majority agrees on. None if this node has never been leader.
    clock_offset_s: float | None = None
    is_spare: bool = False


class PauseInfo(Struct, frozen=True):
    """A maintenance pause of automatic failover. `by` names who ordered it, and it ends at the time `until_ns`."""

    until_ns: int
    left_s: float
    by: str
    reason: str


class AutomaticStep(Struct, frozen=True, order=True):
    """An action that the cluster took by itself, such as `promote_spare n4`. `evidence` explains why, in words."""

    time_ns: int
    step: str
    evidence: str


class ScrubInfo(Struct, kw_only=True):
    """What a node has found since its start by rereading its disk to check for damage."""

    # The number of complete passes over all files.
    passes: int = 0
    # The time at which the last pass ended, in nanoseconds since the epoch (0 for never), and the bytes that it read.
    last_pass_ended: int = 0
    last_pass_bytes: int = 0
    # How many damaged files were found, and how many were repaired.
    found: int = 0
    repaired: int = 0
    # The damaged files that are not repaired yet, each with the reason.
    damaged: list[str] = []


class HistoryInfo(Struct, frozen=True):
    """The progress of a node that runs while it still fetches sealed history, and so has no full copy of it yet."""

    # How many segments the history has, and how many of them the node lacks.
    segments: int
    missing: int
    # Why no segment can be fetched at the moment, or "".
    problem: str = ""
    # True if the node cannot apply the next entry of the log until a segment has arrived.
    is_holding_up_log: bool = False
    # The peer or the backup from which the last segment came, or "".
    source: str = ""

    @property
    def progress(self) -> str:
        return f"{self.segments - self.missing:,} of {self.segments:,} segments"


class UsageInfo(Struct, frozen=True):
    """The resources that a node has used since its start."""

    # The CPU time, summed over all cores.
    processor_s: float
    # The bytes sent to the other nodes.
    sent_bytes: int
    # The bytes written to files. The disk writes more, because it writes whole blocks.
    written_bytes: int


# A token is reported at most this long before it expires.
TOKEN_WARNING_S: Final = 14 * 86_400


class ExpiringClient(Struct, frozen=True):
    """A client whose token expires soon, or whose certificate had less than 30 days left when the node last saw it."""

    client: str
    left_s: float


class NodeStatus(Struct, frozen=True, kw_only=True):
    """How a node sees itself and the cluster. The indexes are log indexes; see the Raft paper for their meaning.

    leader, leader_address: the name and client address of the leader, as far as this node knows.
    is_ready: whether the node is the leader and serves requests. It accepts writes if the ledger is open (`epoch`).
    is_voter: whether the node counts for majorities. If not, it is a spare (is_spare), a learner or not a member.
    snapshot_index: the last entry in the node's newest snapshot; 0 if it has none.
    command_version: the format of new log entries.
    members_index: the log entry with the current members; 0 while the node is new or being rebuilt, and knows none.
    ledger_time: the time of the last item applied, in nanoseconds since the epoch.
    clock_offset_s: how far the machine's clock is ahead of the cluster's time; None if unknown.
    ledger_ahead_s: how far ledger_time is ahead of the cluster's time; 0 if it is not, or that is unknown.
    clock_error_max_s: the setting of that name. A clock that is off by more than half this value counts as wrong.
    scrub: the damage found on the node's disk.
    founding_id: the founding id of the node's data; 0 if it has none.
    standing: the state of the node's ledger, which is `live`, `unconfirmed` (the backup target may name a successor),
        `unopened`, `fenced` (its lease has ended), `leaderless`, `standby` or `closed`.
    waits_for: what keeps the node from taking part in the cluster, and what to do; "" if nothing does.
    refusal: why the node refuses payments although it leads an open ledger, and what to do; otherwise "".
    certificate_expires_s: when the node's certificate or CA expires, in seconds since the epoch; None without TLS.
    certificate_lifetime_s: the lifetime of the certificate or CA to be renewed first; None without TLS.
    shipping: the state of the continuous backup; None if the cluster file names no backup target.
    following: the progress of a standby; None if this cluster is not a standby.
    is_compiled: whether the node runs the compiled ledger, rather than the several times slower one in Python.
    usage: the resources that the node has used since its start.
    relays: the endpoints that relays have reported.
    restored_to: the option of the point-in-time restore that created the node's data, such as "--before ID"; or "".
    is_disk_full: whether the journal has only its reserve left, or a needed snapshot does not fit on the disk.
    ancestors: the founding ids of the clusters that this ledger descends from.
    losses: the recoveries that may have lost payments of this ledger, oldest first.
    pause: the maintenance pause that is in force, if any.
    automatic: the latest actions that the cluster took by itself, oldest first.
    spare_problem: on a leader, which spares could not take over, and why; otherwise "".
    replacement: on a leader with spares, when a silent voter will be replaced, or why not; otherwise "".
    is_synchronous: whether entries are applied only once they are in the backup target. On a standby, or in a restored
        ledger that is not open yet, this describes the cluster that the ledger comes from.
    accounts_max, open_holds_max: the quotas in the node's file, or 0 for none. Those of the leader apply.
    failed_entry: the log entry that stopped the node's last run, and why, until the node has got past it; or "".
    history: the progress of fetching sealed history; None if the node has all of it.
    catch_up: the progress of a node that is behind its leader; None if it is not, or has no leader.
    connections: how many clients are connected.
    is_refusing_connections: whether `connections_max` has turned a client away within the last minute.
    fork: which members' committed logs the node knows to differ, after a disk was rolled back; otherwise "".
    file_error: why the node cannot create a file in its data directory, as it must to store a vote; otherwise "".
    leader_zone: the zone that should lead, by the node's file; or "".
    unopened_successor: on the leader of a closed ledger, the founding id of its successor while the backup target
        shows no sign that this has opened; otherwise 0.
    caller_accounts: the prefix of the accounts to which the caller is limited; "" for all.
    """

    name: str
    cluster_id: str
    # The release of raftpay that the node runs.
    version: str
    # The node's role in Raft, such as "leader" or "follower".
    role: str
    is_ready: bool = False
    is_voter: bool = True
    leader: str | None
    leader_address: str | None
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    # The last entry that the node has fsynced.
    synced_index: int
    snapshot_index: int = 0
    command_version: int = 0
    # With this default, a reply that lacks the field counts as one from a node that knows its members.
    members_index: int = 1
    ledger_time: int
    clock_offset_s: float | None = None
    clock_error_max_s: float = 10.0
    # How many accounts, transfers and open holds (`pendings`) the node's ledger has.
    accounts: int
    transfers: int
    pendings: int
    uptime_s: float
    has_quorum: bool
    peers: list[PeerInfo]
    scrub: ScrubInfo = msgspec.field(default_factory=ScrubInfo)
    founding_id: int = 0
    epoch: EpochInfo = EpochInfo()
    standing: str = ""
    waits_for: str = ""
    refusal: str = ""
    certificate_expires_s: float | None = None
    shipping: ShippingInfo | None = None
    following: FollowingInfo | None = None
    is_compiled: bool = False
    usage: UsageInfo | None = None
    restored_to: str = ""
    relays: list[EndpointInfo] = []
    failed_entry: str = ""
    is_disk_full: bool = False
    # The clients whose certificates expire soon, and those whose tokens do.
    expiring_clients: list[ExpiringClient] = []
    expiring_tokens: list[ExpiringClient] = []
    ancestors: tuple[int, ...] = ()
    is_spare: bool = False
    pause: PauseInfo | None = None
    automatic: list[AutomaticStep] = []
    replacement: str = ""
    spare_problem: str = ""
    ledger_ahead_s: float = 0.0
    is_synchronous: bool = False
    losses: list[LossInfo] = []
    accounts_max: int = 0
    open_holds_max: int = 0
    history: HistoryInfo | None = None
    fork: str = ""
    file_error: str = ""
    leader_zone: str = ""
    connections: int = 0
    is_refusing_connections: bool = False
    catch_up: CatchUpInfo | None = None
    certificate_lifetime_s: float | None = None
    unopened_successor: int = 0
    caller_accounts: str = ""
    data_directory: str
    pid: int

    @property
    def leads(self) -> bool:
        """Whether the node is the leader and is in contact with a majority. `role` alone can be out of date."""
        return self.is_ready and self.has_quorum
