"""The messages between peers, as typed msgpack structs: decoding validates them, so nothing malformed reaches the
engine.

A message is an array whose first element is its kind. Stock PySyncObj unpickles whatever it receives.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from raftpay.errors import ProtocolError
from raftpay.wire.frames import FramePriority

# Incremented when a message changes its meaning; peers with another version are refused at the hello. A field
# may be added at the end with a default, since older releases skip it.
PROTOCOL_VERSION: Final = 4


# Terms and rounds start at 0, indexes at 1.
Count = Annotated[int, Meta(ge=0)]
Index = Annotated[int, Meta(ge=1)]
Measure = Annotated[float, Meta(ge=0)]


class Watermark(Struct, frozen=True, array_like=True):
    """How far a node is known to have been with that data directory: it spoke in this term, and had this entry."""

    incarnation: Count
    term: Count
    index: Count


class Hello(Struct, frozen=True, array_like=True, tag=1):
    """Opens a connection. The dialler says who it is and whom it wants; `sender` speaks on it, `receiver` listens.

    address: where to dial the sender. incarnation: of its data directory. is_fresh: the directory is empty.
    members_index: of the sender's configuration, 0 for none. command_version: the newest that it can apply.
    bootstrap_id: of the founding that its data directory belongs to, 0 for none yet. term, last_index: on its disk.
    known: what the sender knows of the receiver (membership.py). knows_pings: False in releases that cannot decode one.
    known_version: above command_version if it holds an upgrade (configurations.py); 0 in releases that cannot.
    """

    version: int
    cluster_id: str
    sender: str
    receiver: str
    address: str
    incarnation: Index
    is_fresh: bool
    members_index: Count
    command_version: Count
    bootstrap_id: Count
    term: Count
    last_index: Count
    known: Watermark = Watermark(0, 0, 0)
    knows_pings: bool = False
    known_version: Count = 0


class HelloReply(Struct, frozen=True, array_like=True, tag=2):
    """Accepts a connection (refusal empty) or says why not."""

    refusal: str


class RequestVote(Struct, frozen=True, array_like=True, tag=3):
    """Raft paper 5.2 and 5.4.1."""

    term: Count
    last_log_index: Index
    last_log_term: Count


class Vote(Struct, frozen=True, array_like=True, tag=4):
    """A granted vote. A refused one gets no reply."""

    term: Count


class PreVote(Struct, frozen=True, array_like=True, tag=5):
    """Raft thesis 9.6: would you vote for me in this term? Nothing is promised and no term changes."""

    term: Count
    last_log_index: Index
    last_log_term: Count


class PreVoteReply(Struct, frozen=True, array_like=True, tag=6):
    """term: the requested term if granted, else the voter's own, which a candidate that fell behind adopts."""

    term: Count
    granted: bool


class LogEntry(Struct, frozen=True, array_like=True, gc=False):
    index: Index
    term: Count
    payload: bytes


class AppendEntries(Struct, frozen=True, array_like=True, tag=7):
    """Raft paper 5.3. Without entries it asks whether the log reaches prev_index; Heartbeat is the sign of life."""

    term: Count
    commit_index: Index
    prev_index: Index
    prev_term: Count
    entries: list[LogEntry]


class AppendReply(Struct, frozen=True, array_like=True, tag=8):
    """The reply to AppendEntries, with the replying node's term, so that a late one cannot count in another term.

    matched: True: the log equals the leader's up to match_index, and is fsynced up to there.
             False: the log differs at prev_index of the request; match_index + 1 is where to try next.
    """

    term: Count
    matched: bool
    match_index: Count
    prev_index: Index


class LeaderCrossCheck(Struct, frozen=True, array_like=True, gc=False):
    """What a leader tells along with a heartbeat (cross_checks.py). time_ns: the cluster's time, 0 if unknown.

    sample_digest: of a majority's books after entry sample_index. is_in_doubt: members differ, and no majority agrees.
    """

    time_ns: Count = 0
    sample_index: Count = 0
    sample_digest: Count = 0
    is_in_doubt: bool = False


class FollowerCrossCheck(Struct, frozen=True, array_like=True, gc=False):
    """What a follower adds to its reply. clock_ns: its wall clock. sample_digest: of its books after entry
    sample_index.
    """

    clock_ns: Count = 0
    sample_index: Count = 0
    sample_digest: Count = 0


class Heartbeat(Struct, frozen=True, array_like=True, tag=18):
    """A leader's sign of life. Small, and never queued behind entries.

    round: grows with each requested confirmation of leadership. sent_us: microseconds on the leader's own clock. Both
        are returned in the reply. round_trip_us: determines the election times of all members (timing.py). held_index:
        the last committed entry that is fsynced on the leader's own disk. is_busy: the next heartbeat may be late.
    """

    term: Count
    commit_index: Index
    round: Count
    sent_us: Count
    note: LeaderCrossCheck = LeaderCrossCheck()
    round_trip_us: Count = 0
    held_index: Count = 0
    is_busy: bool = False


class HeartbeatReply(Struct, frozen=True, array_like=True, tag=19):
    """The reply to a Heartbeat, with the replying node's term. is_full: its disk is (full_disks.py)."""

    term: Count
    round: Count
    sent_us: Count
    note: FollowerCrossCheck = FollowerCrossCheck()
    is_full: bool = False


class LinkStats(Struct, frozen=True, array_like=True, gc=False):
    """The round trip to a peer (node_health.py).

    round_trip_s: the shortest recent one, which spent no time in either process. usual_s: the best that it has been.
    answer_s: three in four recent ones took no longer, with resent packets and the time in both processes.
    """

    round_trip_s: Measure
    usual_s: Measure
    answer_s: Measure


class HealthStats(Struct, frozen=True, array_like=True):
    """How well a node ran in the last second (node_health.py).

    late_s: the mean delay of its timer. stalled: the share of the time for which its loop was late although the process
    used no processor. busy: the share of a processor that it used. fsync_s: the recent median, 0 if
    unknown. links: to the peers that answer. aside_s: how long ago it last stepped aside as a sick leader.
    is_resting: it should not lead again yet (node_health.py). is_refusing: it leads, and takes no payments.
    has_seen_target: the backup target would not keep it from leading (spares.py); None if it has no target.
    """

    late_s: Measure = 0.0
    stalled: Measure = 0.0
    busy: Measure = 0.0
    fsync_s: Measure = 0.0
    sent_bytes_s: Count = 0
    links: dict[str, LinkStats] = {}
    aside_s: Measure | None = None
    is_resting: bool = False
    is_refusing: bool = False
    has_seen_target: bool | None = False


class Ping(Struct, frozen=True, array_like=True, tag=20):
    """From any node to any other whose hello allows it. sent_us: by the sender's clock; the pong returns it."""

    sent_us: Count
    health: HealthStats


class Pong(Struct, frozen=True, array_like=True, tag=21):
    sent_us: Count


class TimeoutNow(Struct, frozen=True, array_like=True, tag=9):
    """Raft thesis 3.10: the leader asks its successor to stand for election at once."""

    term: Count


class ReadIndex(Struct, frozen=True, array_like=True, tag=10):
    """A follower asks its leader from which index on its state is new enough for a read (Raft thesis 6.4)."""

    number: Count


class ReadIndexReply(Struct, frozen=True, array_like=True, tag=11):
    """read_index: the leader's commit index when asked, with its leadership confirmed since; 0: it does not lead.

    is_fenced: another cluster may have newer state than this one.
    """

    number: Count
    read_index: Count
    is_fenced: bool = False


# SHA-256.
Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]


class SnapshotOffer(Struct, frozen=True, array_like=True, tag=12):
    """Raft paper 7: the leader's log no longer reaches back to what the follower needs; this replaces the missing part.

    index, snapshot_term: of the last entry in it. size_bytes, digest: of the file, which lists what else belongs to it.
    """

    term: Count
    index: Index
    snapshot_term: Count
    size_bytes: Count
    digest: Digest


class BootstrapNotice(Struct, frozen=True, array_like=True, tag=15):
    """To a node with an empty directory: the cluster is founded with these members, and its incarnation is one of them.

    members: a configuration (configurations.py).
    """

    members: bytes


# A snapshot, a file of sealed history, or a log entry by index and term.
FileName = Annotated[
    str,
    Meta(pattern=r"^(archive/[0-9A-Za-z][0-9A-Za-z._-]*|snapshots/[0-9]+-[0-9]+\.snap|entry/[0-9]+-[0-9]+)$"),
]


class FileFetch(Struct, frozen=True, array_like=True, tag=13):
    """Asks any node for a piece of a file that is missing, or corrupt, on the sender's disk."""

    name: FileName
    offset: Count
    size_bytes: Annotated[int, Meta(ge=1, le=1 << 20)]


class FileChunk(Struct, frozen=True, array_like=True, tag=14):
    """The piece. total_bytes: of the whole file; 0 if the node does not have it.

    Only its frame has a crc. The requester knows how to verify the whole file.
    """

    name: FileName
    offset: Count
    total_bytes: Count
    data: bytes


class FileDamaged(Struct, frozen=True, array_like=True, tag=16):
    """The receiver's copy of this file, as it arrived here, was corrupt."""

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
    | Ping
    | Pong
    | TimeoutNow
    | ReadIndex
    | ReadIndexReply
    | SnapshotOffer
    | BootstrapNotice
    | FileFetch
    | FileChunk
    | FileDamaged
)

# Messages to send, in this order, each with its peer. Peers that are not connected miss theirs.
Outgoing = list[tuple[str, Message]]

# All others are small, and wait for neither. They may overtake, so Raft's rules here need no order between lanes.
_LANES: Final[dict[type, FramePriority]] = {AppendEntries: FramePriority.ENTRIES, FileChunk: FramePriority.FILES}

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Message)


def priority_of(message: Message) -> FramePriority:
    return _LANES.get(type(message), FramePriority.URGENT)


def encode(message: Message) -> bytes:
    """Return the message as the payload of a frame."""
    return _encoder.encode(message)


def decode(payload: bytes) -> Message:
    """Return the message in a frame's payload. Raises ProtocolError naming the invalid field."""
    try:
        message: Message = _decoder.decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ProtocolError(f"a peer message of {len(payload)} bytes cannot be read: {error}") from error
    return message
