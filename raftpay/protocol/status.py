"""The reply to `status`: how a node sees itself and the cluster."""

import msgspec
from msgspec import Struct

from raftpay.protocol.recovery import EpochInfo, FollowingInfo, ShippingInfo
from raftpay.protocol.relays import EndpointInfo


class PeerInfo(Struct, frozen=True):
    """Another node, as seen by the one that was asked. match_index: how far its log is known to agree.

    clock_offset_s: how far its clock is ahead of the cluster's time; None if the node that was asked has not led.
    is_voter: whether its vote and its acknowledgements count; if not, it is a spare or a learner.
    """

    name: str
    connected: bool
    match_index: int | None = None
    is_voter: bool = True
    clock_offset_s: float | None = None
    is_spare: bool = False


class PauseInfo(Struct, frozen=True):
    """A pause of automatic steps, for maintenance. until_ns: by the cluster's clock. by: who asked for it."""

    until_ns: int
    left_s: float
    by: str
    reason: str


class AutomaticStep(Struct, frozen=True, order=True):
    """Something that the cluster did unasked, such as `promote_spare n4`. evidence: why, in words."""

    time_ns: int
    step: str
    evidence: str


class ScrubInfo(Struct, kw_only=True):
    """What a node has found by rereading its disk since its start.

    passes: over everything. last_pass_ended: nanoseconds since the epoch, 0 for never; last_pass_bytes: how much it
        read.
    found, repaired: the number of damaged files. damaged: those not repaired yet, each with the reason.
    """

    passes: int = 0
    last_pass_ended: int = 0
    last_pass_bytes: int = 0
    found: int = 0
    repaired: int = 0
    damaged: list[str] = []


class UsageInfo(Struct, frozen=True):
    """What a node has used since its start. processor_s: on all cores together.

    sent_bytes: in messages to the other nodes. written_bytes: to files; a disk writes whole blocks.
    """

    processor_s: float
    sent_bytes: int
    written_bytes: int


class ExpiringClient(Struct, frozen=True):
    """A client whose certificate, as the node saw it last, has less than 30 days left."""

    client: str
    left_s: float


class NodeStatus(Struct, frozen=True, kw_only=True):
    """How a node sees itself and the cluster. The indexes are log indexes; see the Raft paper for their meaning.

    leader, leader_address: the name and client address of the leader, as far as this node knows.
    is_ready: whether it leads and serves; writes are taken if the ledger is open (`epoch`). is_voter: whether it counts
        for majorities; if not, it is a spare (is_spare), a learner or no member.
    snapshot_index: the last entry in the newest snapshot on its disk; 0 for none.
    command_version: of new log entries: the newest that every member can apply.
    members_index: of the entry with the current members; 0 while the node knows none, because it is new or being
        rebuilt.
    ledger_time: of the last event applied, nanoseconds since the epoch.
    clock_offset_s: how far its machine's clock is ahead of the cluster's time; None if unknown.
    ledger_ahead_s: how far ledger_time is ahead of the cluster's time; 0 if it is not, or that is unknown.
    clock_error_max_s: from the cluster file; a clock that is off by more than half of it is wrong.
    scrub: the damage found on its disk. bootstrap_id: the bootstrap id of its data, 0 for none.
    standing: of its ledger: `live`, `unconfirmed` (the backup target may name a successor), `unopened`, `fenced` (its
        lease has ended), `leaderless`, `standby` or `closed`; "" from a node of an older release.
    waits_for: what keeps it from taking part and what to do, "" if nothing does.
    refusal: why it takes no payments although it leads an open ledger, and what to do; "" if it does, or does not lead.
    certificate_expires_s: when its certificate or its CA expires, in seconds since the epoch; None without TLS.
    shipping: None if the cluster file names no backup target. following: None if this is no standby.
    is_compiled: whether it runs the compiled ledger; if not, the same in Python, several times slower.
    usage: None from a node of an older release. relays: the endpoints that relays have reported.
    restored_to: the option with which a restore to an earlier point filled its disk, such as "--before ID"; or "".
    upgrade_held_by: the members that it knows to keep command_version from rising (RAFTPAY_HOLD_UPGRADE).
    is_disk_full: its journal has no room but its reserve, or it has none for a snapshot that it needs.
    ancestors: as in Welcome.
    pause: the one in force, if any. automatic: the latest steps that the cluster took unasked, the oldest first.
    spare_problem: from a leader: which spares could not take over, and why; otherwise "".
    replacement: from a leader with spares: when a silent voter will be replaced, or why not; otherwise "".
    failed_entry: the log entry at which its last run stopped, and why, until it is past that; or "".
    """

    name: str
    cluster_id: str
    version: str
    role: str
    is_ready: bool = False
    is_voter: bool = True
    leader: str | None
    leader_address: str | None
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    synced_index: int
    snapshot_index: int = 0
    command_version: int = 0
    members_index: int = 1
    ledger_time: int
    clock_offset_s: float | None = None
    clock_error_max_s: float = 10.0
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
    upgrade_held_by: list[str] = []
    expiring_clients: list[ExpiringClient] = []
    ancestors: tuple[int, ...] = ()
    is_spare: bool = False
    pause: PauseInfo | None = None
    automatic: list[AutomaticStep] = []
    replacement: str = ""
    spare_problem: str = ""
    ledger_ahead_s: float = 0.0
    data_directory: str
    pid: int

    @property
    def leads(self) -> bool:
        """Whether it leads with a majority behind it: an isolated node may still believe that it leads."""
        return self.is_ready and self.has_quorum
