"""What the cluster knows of each endpoint of a relay. server/relay_positions.py keeps it, and has the rules."""

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

# Another relay may take over an endpoint whose relay has not reported for so long.
LEASE_S: Final = 20.0
WORD_LENGTH_MAX: Final = 100
ERROR_LENGTH_MAX: Final = 300

# Relays report these, and operators see them in terminals: so they are printable ASCII.
Word = Annotated[str, Meta(pattern=r"^[!-~]*\Z", max_length=WORD_LENGTH_MAX)]
Sentence = Annotated[str, Meta(pattern=r"^[ -~]*\Z", max_length=ERROR_LENGTH_MAX)]
Nanoseconds = Annotated[int, Meta(ge=0, le=2**63 - 1)]
RelayAction = Literal["skip", "replay", "resume", "forget"]


class RelayProgress(Struct):
    """cursor: the endpoint has confirmed all events up to it. lineage: it has been told of all losses before that one.

    replayed: the `replay_time` that was last carried out. waiting_since: of the oldest unconfirmed event, or 0.
    error, error_time: the last failure. event: the oldest one that is failing now, or "".
    is_stopped: it is not retried until an operator acts.
    """

    cursor: Word = ""
    lineage: Word | None = None
    replayed: Nanoseconds = 0
    waiting_since: Nanoseconds = 0
    error: Sentence = ""
    error_time: Nanoseconds = 0
    event: Word = ""
    is_stopped: bool = False


class RelayReport(Struct, frozen=True):
    """name: of the endpoint. target: a hash of what it gets, and where. holder: the relay, as HOST/ID.

    progress: None only asks. known: the `time` of the record that the relay has last seen.
    is_leaving: another relay may take over at once. replaces: an earlier target of this endpoint, to be forgotten.
    """

    name: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_.-]+\Z", max_length=WORD_LENGTH_MAX)]
    target: Annotated[str, Meta(pattern=r"^[0-9a-f]+\Z", max_length=32)]
    holder: Word
    progress: RelayProgress | None = None
    known: Nanoseconds = 0
    is_leaving: bool = False
    replaces: Word = ""


class RelayOrders(Struct, frozen=True):
    """What operators have asked for. time: of the last order. skips: the cursors of events not to send.

    replay_time: when the last replay was asked for. replay_from: the time of its first event.
    """

    time: int = 0
    skips: tuple[str, ...] = ()
    replay_time: int = 0
    replay_from: int = 0


class RelayRecord(Struct, frozen=True):
    """The last report that was accepted. owner: the name of its caller. is_held: its relay has the lease."""

    owner: str
    name: str
    target: str
    holder: str
    time: int
    is_held: bool
    progress: RelayProgress
    orders: RelayOrders = RelayOrders()


class ClusterLease(Struct, frozen=True):
    """The cluster's lease from its backup target. length_s: as configured. left_s: no successor opens sooner."""

    length_s: float
    left_s: float


class RelayReply(Struct, frozen=True):
    """lineage: of the ledger. is_kept: False if the cluster does not store this endpoint, or not yet.

    namesake: if there is no record, that of the same endpoint with another token or target, or one that is not stored.
    cluster_lease: None if the cluster runs without one.
    """

    lineage: int = 0
    is_kept: bool = True
    record: RelayRecord | None = None
    namesake: RelayRecord | None = None
    cluster_lease: ClusterLease | None = None


class EndpointInfo(Struct, frozen=True, kw_only=True):
    """An endpoint of a relay. id: unique, unlike its name. owner: the relay's token. host: where that last ran.

    state: "ok", "failing" (it is retried), "stopped" (it needs an operator) or "absent" (no relay serves it).
    lag_events: in the ledger after its cursor, of all kinds. lag_s: the age of the oldest one that it waits for.
    silent_s: since a relay last reported. error, error_time: its last failure. event: the one that is failing, or "".
    """

    id: str
    name: str
    owner: str = ""
    host: str = ""
    state: str = "ok"
    cursor: str = ""
    lag_events: int = 0
    lag_s: float = 0.0
    silent_s: float = 0.0
    error: str = ""
    error_time: int = 0
    event: str = ""
