"""The messages between Raft peers, as typed msgpack structs. Decoding validates them before they reach the engine.

On the wire, a message is an array whose first element is its tag. Unlike in PySyncObj, nothing is ever unpickled.

Some words that recur below:
- A *configuration* is the list of the cluster's members, which is stored in the log (configurations.py).
- A node's *incarnation* is the random id of its data directory. A new disk gets a new one, and so does a disk that is
  found to be rolled back.
- Two logs have *forked* if they have committed different entries, which a rolled-back disk can cause (forks.py).
- A leader *steps aside* when it hands over because it is unhealthy (node_health.py).
"""

from typing import Annotated, Final, Self

import msgspec
from msgspec import Meta, Struct

from raftpay.errors import ProtocolError
from raftpay.support.wire.frames import FramePriority

# Increment this when a message changes its meaning: peers with another version are refused at the hello. Adding a field
# with a default at the end needs no new version, because older releases skip it. Never remove a field, even the last:
# fields are sent by position, so older releases would mistake the next new field for it.
PROTOCOL_VERSION: Final = 4


# These types give the ranges that decoding checks. A `Count`, such as a term, starts at 0. An `Index`, such as a log
# index, starts at 1. A `Measure` is a duration or a share.
Count = Annotated[int, Meta(ge=0)]
Index = Annotated[int, Meta(ge=1)]
Measure = Annotated[float, Meta(ge=0)]


class Watermark(Struct, frozen=True, array_like=True):
    """The highest term and committed index seen on one node's disk. `incarnation` is the id of its data directory."""

    incarnation: Count
    term: Count
    index: Count
    # The index at which that node's log was found to have forked (forks.py), or 0 if it was not.
    fork_index: Count = 0


# The watermark of a peer that has never connected.
NO_WATERMARK: Final = Watermark(incarnation=0, term=0, index=0)


class TermStart(Struct, frozen=True, array_like=True):
    """Says where a term begins in a log."""

    term: Count
    first_index: Index
    # The index and crc of the term's first command. Both are 0 while the term has no command. If the log does not reach
    # back to the beginning of the term, the crc is 0 and both indexes are that of the first known entry.
    command_index: Count = 0
    command_crc: Count = 0


class LogOutline(Struct, frozen=True, array_like=True):
    """Describes a node's log briefly, so that a peer can tell whether it has forked from its own (outline.py)."""

    # The node's current term.
    term: Count
    committed_index: Count
    last_index: Count
    starts: Annotated[tuple[TermStart, ...], Meta(min_length=1)]
    # The time of the last committed command. It is 0 if unknown, and in heartbeats.
    committed_ns: Count = 0


class Hello(Struct, frozen=True, array_like=True, tag=1):
    """The first message on a connection, in which the dialling node identifies itself and names the peer it expects."""

    version: int
    cluster_id: str
    sender: str
    receiver: str
    # The address at which the sender can be dialled.
    address: str
    # The random id of the sender's data directory.
    incarnation: Index
    # True if the sender's data directory is empty.
    is_fresh: bool
    # The log index of the sender's configuration, or 0 if it has none.
    members_index: Count
    # The newest command version that the sender agrees to apply.
    command_version: Count
    # The id of the cluster bootstrap that the sender's data belongs to, or 0 if it has none yet.
    founding_id: Count
    term: Count
    last_index: Count
    # The highest term and index that the sender has seen on the receiver's disk. If that disk now holds less, it was
    # restored from an old copy.
    watermark: Watermark = NO_WATERMARK
    # These two only keep the positions of the later fields.
    unused_flag: bool = False
    unused_count: Count = 0
    # None from a node that is repairing its log.
    outline: LogOutline | None = None
    # These two only keep the positions of the later fields.
    another_unused_flag: bool = False
    third_unused_flag: bool = False
    # The members whose logs have forked from the sender's, each with an index from which the logs differ.
    forked_members: dict[str, Count] = {}
    # The sender's release, such as "0.14.0", by which a later release can refuse it. Older ones leave this empty.
    release: str = ""


class HelloReply(Struct, frozen=True, array_like=True, tag=2):
    """Answers a `Hello`. `refusal` is empty if the connection is accepted, and otherwise says why it is not."""

    refusal: str


class RequestVote(Struct, frozen=True, array_like=True, tag=3):
    """A candidate asks a peer for its vote (Raft paper 5.2 and 5.4.1)."""

    term: Count
    last_log_index: Index
    last_log_term: Count


class Vote(Struct, frozen=True, array_like=True, tag=4):
    """Grants a vote to a candidate. A refused request gets no reply."""

    term: Count


class PreVote(Struct, frozen=True, array_like=True, tag=5):
    """Asks whether a peer would vote for the sender in `term`, without changing any state (Raft thesis 9.6)."""

    term: Count
    last_log_index: Index
    last_log_term: Count


class PreVoteReply(Struct, frozen=True, array_like=True, tag=6):
    """Answers a `PreVote`. If granted, `term` repeats the requested term. Otherwise it is the voter's current term."""

    term: Count
    granted: bool


class LogEntry(Struct, frozen=True, array_like=True, gc=False):
    """One entry in an `AppendEntries`. The first byte of `payload` is the entry's type."""

    index: Index
    term: Count
    payload: bytes


class AppendEntries(Struct, frozen=True, array_like=True, tag=7):
    """Replicates entries to a follower (Raft paper 5.3). Without entries it probes whether the logs match."""

    term: Count
    commit_index: Index
    prev_index: Index
    prev_term: Count
    entries: list[LogEntry]


class AppendReply(Struct, frozen=True, array_like=True, tag=8):
    """Answers `AppendEntries`. It carries the follower's term, so that a late reply cannot count in another term."""

    term: Count
    # If true, the follower's log matches the leader's and is fsynced up to `match_index`, and `prev_index` is unused.
    # If false, the logs differ at `prev_index`, and the leader should retry from `match_index + 1`.
    matched: bool
    match_index: Count
    prev_index: Index


class LeaderCrossCheck(Struct, frozen=True, array_like=True, gc=False):
    """The part of a heartbeat that carries the cluster's time and the majority's ledger digest (cross_checks.py)."""

    # The cluster's time, or 0 if the leader does not know it.
    time_ns: Count = 0
    # The ledger digest that a majority has after the entry at `sample_index`. Both are 0 if none is known yet.
    sample_index: Count = 0
    sample_digest: Count = 0
    # True if the members' digests differ and none has a majority.
    is_in_doubt: bool = False


class FollowerCrossCheck(Struct, frozen=True, array_like=True, gc=False):
    """The part of a heartbeat reply that carries the follower's wall clock, and its ledger digest at `sample_index`."""

    clock_ns: Count = 0
    sample_index: Count = 0
    sample_digest: Count = 0


class Heartbeat(Struct, frozen=True, array_like=True, tag=18):
    """Tells a follower that the leader is alive. It is small, and is never queued behind entries."""

    term: Count
    commit_index: Index
    # The leader starts a new round to confirm its leadership for reads. The follower echoes the number in its reply.
    round: Count
    # When the leader sent this, by its monotonic clock. The follower echoes it, which gives the round trip.
    sent_us: Count
    cross_check: LeaderCrossCheck = LeaderCrossCheck()
    # The leader's round trip to a majority, to which all members adapt their timeouts (timing.py). 0 if not measured.
    round_trip_us: Count = 0
    # The last committed entry that is fsynced on the leader's own disk. The follower notes it in its `Watermark` of the
    # leader, so that a later rollback of that disk can be noticed.
    synced_commit_index: Count = 0
    # This only keeps the position of the next field.
    unused_flag: bool = False
    # The outline of the leader's log. It is sent only until the follower's log is known to match.
    outline: LogOutline | None = None


class HeartbeatReply(Struct, frozen=True, array_like=True, tag=19):
    """Answers a `Heartbeat` with the follower's term. `is_full` reports that the follower's disk is full.

    A follower may also send one unasked, as a keep-alive. `round` and `sent_us` are 0 then.
    """

    term: Count
    round: Count
    sent_us: Count
    cross_check: FollowerCrossCheck = FollowerCrossCheck()
    is_full: bool = False

    @classmethod
    def keep_alive(cls, term: int, *, is_full: bool) -> Self:
        return cls(term=term, round=0, sent_us=0, is_full=is_full)

    @property
    def is_keep_alive(self) -> bool:
        return self.sent_us == 0


class Confirm(Struct, frozen=True, array_like=True, tag=23):
    """Asks a follower only whether it is still in the leader's term, for a read (read_index.py)."""

    term: Count
    round: Count


class ConfirmReply(Struct, frozen=True, array_like=True, tag=24):
    """Answers a `Confirm`. A node that is in another term sends no reply."""

    term: Count
    round: Count


class LinkStats(Struct, frozen=True, array_like=True, gc=False):
    """Summarizes the recent ping round trips from a node to one peer (node_health.py)."""

    # The shortest recent round trip, which is taken as the pure network delay.
    round_trip_s: Measure
    # The link's normal round trip. It starts as the shortest ever seen, and rises slowly while the link stays slow.
    usual_s: Measure
    # The 75th percentile of recent round trips, which includes retransmissions and delays in both processes.
    answer_s: Measure


class TargetAccess(Struct, frozen=True, array_like=True):
    """Reports the results of a node's probes of the backup target (failover/target_probe.py)."""

    # True if the node leads, and its payments wait for the target. All nodes probe the target then.
    are_payments_waiting: bool = False
    # True from the start of a probe until one has passed.
    is_probing_or_failed: bool = False
    # The number of probes that have passed in a row.
    passed_count: Count = 0


class HealthStats(Struct, frozen=True, array_like=True):
    """Reports how well a node ran in the last second (node_health.py)."""

    # How late the node's periodic timer fired, on average.
    late_s: Measure = 0.0
    # The share of the time in which the process should have run but used no CPU.
    stalled: Measure = 0.0
    # The share of one CPU that the process used.
    busy: Measure = 0.0
    # The median duration of recent fsyncs, or 0 if it is unknown.
    fsync_s: Measure = 0.0
    # The bytes per second that the node sent to all its peers.
    sent_bytes_s: Count = 0
    # The round trips to each peer that answers pings.
    links: dict[str, LinkStats] = {}
    # How long ago the node last stepped aside, or None if it has not since its start.
    aside_s: Measure | None = None
    # True if the node gave up leadership for bad health so recently that it should not lead again yet.
    is_resting: bool = False
    # True if the node leads but refuses payments.
    is_refusing: bool = False
    # True if the node has checked the backup target for a takeover, as a leader must. None if there is no backup.
    has_seen_target: bool | None = False
    # None only in the blank report that stands for a peer which has sent none.
    target: TargetAccess | None = None
    # True if files that the node needs for a start were deleted, and it has not been able to replace them.
    has_lost_files: bool = False
    # The last entry that the node has applied.
    applied_index: Count = 0
    # How many requests the node has redirected to a leader since its start (client_traffic.py).
    redirect_count: Count = 0
    # How long ago the node last asked a preferred leader to take over, or None if it has not since its start.
    since_asked_preferred_s: Measure | None = None
    # True if the node leads, and has not committed in time (stalled_leader.py).
    is_late: bool = False


class Ping(Struct, frozen=True, array_like=True, tag=20):
    """Carries a node's health to a peer, and measures the round trip: the `Pong` returns `sent_us`."""

    sent_us: Count
    health: HealthStats
    # The sender has all sealed history up to this entry (history_copies.py). This is its applied index, or 0 while it
    # lacks some history.
    has_history_up_to: Count = 0


class Pong(Struct, frozen=True, array_like=True, tag=21):
    """Answers a `Ping`, and echoes its `sent_us`."""

    sent_us: Count


class TimeoutNow(Struct, frozen=True, array_like=True, tag=9):
    """The leader asks its chosen next leader to start an election at once (Raft thesis 3.10)."""

    term: Count


class LeadRequest(Struct, frozen=True, array_like=True, tag=25):
    """A follower passes on an admin's request that `next_leader` lead (lead_requests.py)."""

    term: Count
    # Identifies the request. The reply repeats it.
    number: Count
    next_leader: str
    # The admin's name, or "" in a cluster without TLS.
    caller: str


class LeadReply(Struct, frozen=True, array_like=True, tag=26):
    """Answers a `LeadRequest`. With neither a new term nor a refusal, the request should be repeated."""

    number: Count
    # The next leader's term, or 0 if it has not taken over.
    new_term: Count = 0
    # Why the next leader cannot lead, or "" if the request was not refused.
    refusal: str = ""


class ReadIndex(Struct, frozen=True, array_like=True, tag=10):
    """A follower asks its leader which index it must apply before it may serve a read (Raft thesis 6.4)."""

    # Identifies the request. The reply repeats it.
    number: Count
    # The follower's term. If it is the leader's, and the two nodes are a majority, the leader knows that it still leads
    # without asking anyone (read_index.py). The default 0 is no leader's term.
    term: Count = 0
    # What the follower has applied. If that is too little for the read, the leader sends a heartbeat at once, which
    # tells the follower what it may apply.
    applied_index: Count = 0


class ReadIndexReply(Struct, frozen=True, array_like=True, tag=11):
    """Answers a `ReadIndex` request, after the leader has confirmed its leadership."""

    number: Count
    # The leader's commit index when it was asked, not counting entries that still wait for a synchronous backup. It is
    # 0 if the node does not lead.
    read_index: Count
    # True if a standby cluster may have taken over, and so may have newer state.
    is_fenced: bool = False


# With a synchronous backup, a committed entry may be applied only once the backup target has it. The leader learns that
# from its backup. Every other node learns it from this message: what one node was allowed to apply, all may apply.
class Applied(Struct, frozen=True, array_like=True, tag=22):
    """Lets a peer apply the entries up to `index`, because the sender has applied them or begun to.

    It is sent only in a cluster that has used a synchronous backup (release_gate.py), whose members can all decode it.
    """

    index: Count


# A SHA-256 hash.
Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]


class SnapshotOffer(Struct, frozen=True, array_like=True, tag=12):
    """Offers a snapshot to a follower that needs entries which the leader has compacted away (Raft paper 7).

    `index` and `snapshot_term` identify the snapshot's last entry. `size_bytes` and `digest` describe its file.
    """

    term: Count
    index: Index
    snapshot_term: Count
    size_bytes: Count
    digest: Digest


class BootstrapNotice(Struct, frozen=True, array_like=True, tag=15):
    """Tells an initial member that the cluster was bootstrapped. `members` is the encoded first configuration."""

    members: bytes


# The names that a peer can request: a history file, a table file, a snapshot, or a log entry by index and term.
FileName = Annotated[
    str,
    Meta(pattern=r"^((archive|tables)/[0-9A-Za-z][0-9A-Za-z._-]*|snapshots/[0-9]+-[0-9]+\.snap|entry/[0-9]+-[0-9]+)$"),
]


class FileFetch(Struct, frozen=True, array_like=True, tag=13):
    """Asks a peer for a chunk of a file that is missing or corrupt on the sender's disk."""

    name: FileName
    offset: Count
    size_bytes: Annotated[int, Meta(ge=1, le=1 << 20)]
    # With an entry, the peer may also send this many later entries of the same term, as far as they fit into
    # `following_bytes`.
    following_count: Count = 0
    following_bytes: Count = 0


class FileChunk(Struct, frozen=True, array_like=True, tag=14):
    """Answers a `FileFetch`. `total_bytes` is the size of the whole file, or 0 if the node does not have it.

    A chunk has no checksum beyond its frame's. The requester verifies the whole file.
    """

    name: FileName
    offset: Count
    total_bytes: Count
    data: bytes
    # The payloads of the entries that follow the requested one. They come with its first chunk.
    following: tuple[bytes, ...] = ()


class FileDamaged(Struct, frozen=True, array_like=True, tag=16):
    """Tells a peer that a file from it arrived corrupt, so that the peer checks its own copy."""

    name: FileName


Message = (
    Hello
    | HelloReply
    | RequestVote
    | Vote
    | PreVote
    | PreVoteReply
    | AppendEntries
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | Confirm
    | ConfirmReply
    | Ping
    | Pong
    | TimeoutNow
    | LeadRequest
    | LeadReply
    | ReadIndex
    | ReadIndexReply
    | Applied
    | SnapshotOffer
    | BootstrapNotice
    | FileFetch
    | FileChunk
    | FileDamaged
)

# A list of (peer, message) to send in order. Messages to peers that are not connected are dropped.
Outgoing = list[tuple[str, Message]]

# Entries and file chunks have a low priority. All other messages are small, and can safely be sent ahead of them.
_PRIORITIES: Final[dict[type, FramePriority]] = {AppendEntries: FramePriority.ENTRIES, FileChunk: FramePriority.FILES}

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Message)


def priority_of(message: Message) -> FramePriority:
    return _PRIORITIES.get(type(message), FramePriority.URGENT)


def encode(message: Message) -> bytes:
    return _encoder.encode(message)


def decode(payload: bytes) -> Message:
    """Return the message in a frame's payload. Raises ProtocolError naming the invalid field."""
    try:
        message: Message = _decoder.decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ProtocolError(f"a peer message of {len(payload)} bytes cannot be read: {error}") from error
    return message
