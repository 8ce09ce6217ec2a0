"""Requests."""

from datetime import date
from enum import Enum
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from raftpay.ledger import (
    BATCH_EVENTS_MAX,
    QUERY_LIMIT_MAX,
    Account,
    AccountQuery,
    AccountsQuery,
    HoldsQuery,
    OperatorAction,
    Transaction,
    Transfer,
    TransferQuery,
)
from raftpay.ledger.days import OFFSET_MINUTES_MAX
from raftpay.ledger.reports import PART_WORK_MAX, BalancesQuery, Name, SumProgress, ValueQuery
from raftpay.ledger.types import ExtraRight, Right, Step, Unsigned
from raftpay.protocol.recovery import (
    SILENCE_S_MAX,
    SILENCE_S_MIN,
)
from raftpay.protocol.relays import Nanoseconds, RelayAction, RelayReport, Word

# Linearizable reads see every write that was answered before they were sent; local ones see what the node knows. A
# number of seconds: the answer may lack only writes that were answered less than so long before.
Read = Literal["linearizable", "local"] | Annotated[float, Meta(ge=0)]

PAUSE_S_MAX: Final = 7 * 86_400
PAUSE_REASON_LENGTH_MAX: Final = 80


class Role(Enum):
    """What a caller may do."""

    MONITOR = "monitor"
    """Watches the nodes; sees no accounts."""
    READER = "reader"
    """Reads the ledger."""
    PAYER = "payer"
    """Opens accounts and moves money."""
    CONTROLLER = "controller"
    """Freezes accounts and sets their limits; moves no money."""
    ADMIN = "admin"
    """Decides which nodes belong to the cluster, and who has access; moves no money."""


class Request(Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The parameters of an operation, by position. This one has none."""


class ReadRequest(Request, kw_only=True, frozen=True):
    """A query on the books. read: always the last parameter."""

    read: Read = "linearizable"


class NewAccounts(Request, frozen=True):
    """after: as in NewTransfers."""

    events: Annotated[list[Account], Meta(min_length=1, max_length=BATCH_EVENTS_MAX)]
    after: Unsigned | None = None


class NewTransfers(Request, frozen=True):
    """after: the number of the last write on the same connection. This one takes effect after it, or not at all."""

    events: Annotated[list[Transfer], Meta(min_length=1, max_length=BATCH_EVENTS_MAX)]
    after: Unsigned | None = None


class ReplayRequest(Request, frozen=True):
    """planned_at: ledger time. All steps together may have 8,190 events."""

    steps: Annotated[list[Step], Meta(min_length=1, max_length=BATCH_EVENTS_MAX)]
    planned_at: Unsigned


class NewTransactions(Request, frozen=True):
    """after: as in NewTransfers. All events together may have 8,190 legs."""

    events: Annotated[list[Transaction], Meta(min_length=1, max_length=BATCH_EVENTS_MAX)]
    after: Unsigned | None = None


class AccountUpdate(Request, frozen=True):
    """metadata: the keys to set; None removes a key."""

    account_id: str
    metadata: dict[str, str | None]


class OperateRequest(Request, frozen=True):
    action: OperatorAction
    account_id: str
    overdraft_limit: int = 0


class NewUnit(Request, frozen=True):
    code: Annotated[str, Meta(max_length=12)]
    decimals: Annotated[int, Meta(ge=0, le=18)]


class LookupRequest(ReadRequest, frozen=True):
    ids: Annotated[list[str], Meta(max_length=QUERY_LIMIT_MAX)]


class HistoryRequest(ReadRequest, frozen=True):
    query: AccountQuery


class TransfersRequest(ReadRequest, frozen=True):
    query: TransferQuery


class AccountsRequest(ReadRequest, frozen=True):
    query: AccountsQuery


class HoldsRequest(ReadRequest, frozen=True):
    query: HoldsQuery


class ValueDatesRequest(ReadRequest, frozen=True):
    query: ValueQuery


class RelatedRequest(ReadRequest, frozen=True):
    transfer_id: str


class BalancesRequest(ReadRequest, frozen=True):
    """after, until: only the groups in (after, until]. They stand for the query's limit and cursor."""

    query: BalancesQuery
    after: Name = ""
    until: Name = ""
    progress: SumProgress | None = None
    work_max: Annotated[int, Meta(ge=1, le=PART_WORK_MAX)] = PART_WORK_MAX


class ClosePeriodRequest(Request, frozen=True):
    through: date


class DayOffsetRequest(Request, frozen=True):
    minutes: Annotated[int, Meta(ge=-OFFSET_MINUTES_MAX, le=OFFSET_MINUTES_MAX)]


class BalanceAt(ReadRequest, frozen=True):
    account_id: str
    time: Unsigned


class ChangesRequest(ReadRequest, frozen=True):
    """after: a cursor, "start", "end" or "@NANOSECONDS". wait_s: how long the node may wait if there is no event."""

    after: str = "start"
    limit: Annotated[int, Meta(ge=1, le=QUERY_LIMIT_MAX)] = 1000
    wait_s: Annotated[float, Meta(ge=0, le=10)] = 0.0


class PackedChangesRequest(ChangesRequest, frozen=True):
    """The same. rewinds: the cursor of an event that has survived a loss stays valid."""

    rewinds: bool = False


class DigestAt(Request, frozen=True):
    """index: the node must have applied the log at least up to here."""

    index: Unsigned | None = None


class SamplesAfter(Request, frozen=True):
    """after_s: only samples with a later time_s."""

    after_s: float = 0.0


class BootstrapRequest(Request, frozen=True):
    founders: list[str]


class NewMember(Request, frozen=True):
    name: str
    peer: str
    client: str


class PlacedMember(NewMember, frozen=True):
    """replaces: the member whose place it takes. Nodes of 0.3.0 reject these fields, even if they are empty."""

    is_spare: bool = False
    zone: str = ""
    replaces: str = ""


class Pause(Request, frozen=True):
    """seconds: from now; 0 ends the pause."""

    seconds: Annotated[float, Meta(ge=0, le=PAUSE_S_MAX)]
    reason: Annotated[str, Meta(max_length=PAUSE_REASON_LENGTH_MAX)] = ""


class MemberName(Request, frozen=True):
    name: str


class Token(Request, frozen=True):
    token: str


class Greeting(Request, frozen=True):
    """lineage: of the books that the client knows; None if it knows none yet."""

    lineage: Unsigned | None = None


class OpenLedgerRequest(Request, frozen=True):
    """replaces: the bootstrap id of the cluster that this closes for good; needed if it cannot be seen to be down."""

    replaces: Unsigned | None = None


class TakeOver(Request, frozen=True):
    """accepts_loss: go on without what the other cluster has not backed up."""

    accepts_loss: bool = False


class ArmStandby(Request, frozen=True):
    """silence_s: None disarms. admits: gateways write at once, before anybody has reconciled."""

    silence_s: Annotated[float, Meta(ge=SILENCE_S_MIN, le=SILENCE_S_MAX)] | None
    admits: bool = False


class Rejoin(Request, frozen=True):
    """identity: the backup's key file. live, index: what to restore. members, bootstrap_id: of the new cluster."""

    step: Literal["look", "prepare", "commit"]
    identity: Annotated[bytes, Meta(max_length=4096)] = b""
    live: Unsigned = 0
    index: Unsigned = 0
    members: Annotated[bytes, Meta(max_length=16_384)] = b""
    founding_id: Unsigned = 0


class NewAccess(Request, frozen=True):
    """token: its SHA-256; nobody but the bearer keeps the token itself.

    accounts: the role is limited to accounts whose ids begin with this.
    """

    name: str
    role: Role
    token: Annotated[bytes, Meta(min_length=32, max_length=32)]
    accounts: str = ""


class NarrowAccess(NewAccess, frozen=True):
    """without: the rights to withhold from a limited payer. extra: those to add to the role.

    Nodes of 0.3.0 reject these fields, even if they are empty.
    """

    without: Annotated[tuple[Right, ...], Meta(max_length=3)] = ()
    extra: Annotated[tuple[ExtraRight, ...], Meta(max_length=1)] = ()


class AccessName(Request, frozen=True):
    name: str


class RelayRequest(Request, frozen=True):
    report: RelayReport


class SteerRelayRequest(Request, frozen=True):
    action: RelayAction
    endpoint: Word
    event: Word = ""
    time: Nanoseconds = 0
