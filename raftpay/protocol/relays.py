"""The messages with which relays report their progress to the cluster, which server/relay_positions.py stores.

A relay delivers the ledger's events to endpoints such as webhooks.
"""

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

# If an endpoint's relay has not reported for this long, another relay may take over.
LEASE_S: Final = 20.0
WORD_LENGTH_MAX: Final = 100
ERROR_LENGTH_MAX: Final = 300

# Texts from relays must be printable ASCII, because they are shown in operators' terminals.
Word = Annotated[str, Meta(pattern=r"^[!-~]*\Z", max_length=WORD_LENGTH_MAX)]
Sentence = Annotated[str, Meta(pattern=r"^[ -~]*\Z", max_length=ERROR_LENGTH_MAX)]
Nanoseconds = Annotated[int, Meta(ge=0, le=2**63 - 1)]
RelayAction = Literal["skip", "replay", "resume", "forget"]


class RelayProgress(Struct):
    """How far a relay has got in delivering events to one endpoint."""

    # The endpoint has confirmed all events up to this cursor.
    cursor: Word = ""
    # The endpoint has been told of all data losses before this lineage.
    lineage: Word | None = None
    # This is the `replay_time` of the last replay order that the relay carried out.
    replayed: Nanoseconds = 0
    # This is the time of the oldest unconfirmed event, or 0 if there is none.
    waiting_since: Nanoseconds = 0
    # `error` and `error_time` describe the last failed delivery.
    error: Sentence = ""
    error_time: Nanoseconds = 0
    # This is the cursor of the oldest event whose delivery is failing now, or "".
    event: Word = ""
    # True if delivery is not retried until an operator steps in.
    is_stopped: bool = False


class RelayReport(Struct, frozen=True):
    """A relay's periodic report about the endpoint `name`."""

    name: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_.-]+\Z", max_length=WORD_LENGTH_MAX)]
    # This hash identifies which events the endpoint gets, and where they are sent.
    target: Annotated[str, Meta(pattern=r"^[0-9a-f]+\Z", max_length=32)]
    # This identifies the reporting relay, as HOST/ID.
    holder: Word
    # If this is None, the relay only asks for the stored record.
    progress: RelayProgress | None = None
    # This is the `time` of the last stored record that the relay has seen.
    known: Nanoseconds = 0
    # True if the relay is stopping, so that another relay may take over at once.
    is_leaving: bool = False
    # This is an earlier `target` of the same endpoint, whose record should be deleted.
    replaces: Word = ""


class RelayOrders(Struct, frozen=True):
    """What operators have told the relay of an endpoint to do. `time` is when the last order was given."""

    time: int = 0
    # These are the cursors of events that must not be sent.
    skips: tuple[str, ...] = ()
    # At `replay_time`, an operator last asked to resend all events from the time `replay_from` on.
    replay_time: int = 0
    replay_from: int = 0


class RelayRecord(Struct, frozen=True):
    """An endpoint's last accepted report, as stored. `owner` names its caller; `is_held` means its lease is active."""

    owner: str
    name: str
    target: str
    holder: str
    time: int
    is_held: bool
    progress: RelayProgress
    orders: RelayOrders = RelayOrders()


class ClusterLease(Struct, frozen=True):
    """The cluster's lease from its backup target. It lasts `length_s`, and no successor can open within `left_s`."""

    length_s: float
    left_s: float


class RelayReply(Struct, frozen=True):
    """The cluster's reply to a relay's report, with the ledger's current lineage."""

    lineage: int = 0
    # False if the cluster does not store this endpoint's position, or not yet.
    is_kept: bool = True
    record: RelayRecord | None = None
    # If there is no record, this may be the same endpoint's record under another token or target, or one that is kept
    # only in memory.
    namesake: RelayRecord | None = None
    # This is None if the cluster runs without a lease.
    cluster_lease: ClusterLease | None = None


class EndpointInfo(Struct, frozen=True, kw_only=True):
    """The state of one endpoint of a relay. Its `id` is unique, unlike its `name`.

    `owner` names the relay's token, and `host` is where the relay last ran. `state` is "ok", "failing" (delivery is
    retried), "stopped" (it needs an operator) or "absent" (no relay serves it).

    `lag_events` counts the ledger's events of all kinds after `cursor`, and `lag_s` is the age of the oldest
    undelivered one. `silent_s` is the time since the last report. `error` and `error_time` describe the last failure,
    and `event` is the cursor of the failing event, or "".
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
