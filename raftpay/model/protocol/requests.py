"""The request types of the RPC protocol, and the roles that callers can have.

A request is encoded as an array of its fields, so their order is part of the protocol. The table in __init__.py says
which operation takes which request.
"""

from datetime import date
from enum import Enum
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from raftpay.model import (
    BATCH_ITEMS_MAX,
    QUERY_LIMIT_MAX,
    Account,
    AccountQuery,
    AccountsQuery,
    ActivityQuery,
    HoldsQuery,
    OperatorAction,
    Transaction,
    Transfer,
    TransferQuery,
)
from raftpay.model.change_feed import PagePart
from raftpay.model.days import OFFSET_MINUTES_MAX
from raftpay.model.protocol.recovery import (
    SILENCE_S_MAX,
    SYNCHRONOUS_SILENCE_S_MIN,
)
from raftpay.model.protocol.relays import Nanoseconds, RelayAction, RelayReport, Word
from raftpay.model.reports import PART_WORK_MAX, BalancesQuery, Name, SumProgress, ValueQuery
from raftpay.model.types import ID_LENGTH_MAX, ExtraRight, FreezeOnly, Right, Step, Unsigned

# How fresh a read must be. "linearizable" sees every write acknowledged before the read was sent. "local" sees whatever
# the node has applied. A number is the most seconds by which the answer may be out of date.
Read = Literal["linearizable", "local"] | Annotated[float, Meta(ge=0)]

PAUSE_S_MAX: Final = 7 * 86_400
WAIVER_REASON_LENGTH_MAX: Final = 200
# The most ids in one `SkippedIds` request, so that the audit event which lists them is short enough to be replayed.
SKIPPED_PER_REQUEST_MAX: Final = 14
PAUSE_REASON_LENGTH_MAX: Final = 80


class Role(Enum):
    """A caller's role, which decides the operations that it may call."""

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
    """The base class of all requests. It is used directly for operations without parameters."""


class ReadRequest(Request, kw_only=True, frozen=True):
    """The base class of queries on the ledger. `read` says how fresh the answer must be, and is always sent last."""

    read: Read = "linearizable"


class NewAccounts(Request, frozen=True):
    """Creates accounts. `after` orders this request behind an earlier write, as in NewTransfers."""

    events: Annotated[list[Account], Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
    after: Unsigned | None = None


class NewTransfers(Request, frozen=True):
    """Creates transfers.

    `after` is the message id of the previous write on the same connection. If it is given, this request takes effect
    after that write or not at all.
    """

    events: Annotated[list[Transfer], Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
    after: Unsigned | None = None


class ReplayRequest(Request, frozen=True):
    """Applies operations again that a recovery has lost. Each step is one operation; the limit is 8,190 items."""

    steps: Annotated[list[Step], Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
    # The ledger's time when the steps were planned. If another replay has run since then, no step is applied.
    planned_at: Unsigned


class NewTransactions(Request, frozen=True):
    """Creates transactions with up to 8,190 legs in total. `after` is as in NewTransfers."""

    events: Annotated[list[Transaction], Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
    after: Unsigned | None = None


class AccountUpdate(Request, frozen=True):
    """Sets keys in an account's metadata. A value of None removes its key."""

    account_id: str
    metadata: dict[str, str | None]


class OperateRequest(Request, frozen=True):
    """Freezes or unfreezes an account, or sets its overdraft limit. Only the latter uses `overdraft_limit`.

    A freeze or an unfreeze can concern `only` one direction, and with an `id` it is safe to send again. A freeze can
    have a `reason` of up to 140 characters.
    """

    action: OperatorAction
    account_id: str
    overdraft_limit: int = 0
    only: FreezeOnly = ""
    reason: str = ""
    id: str = ""


class NewUnit(Request, frozen=True):
    """Records the number of decimals of a custom currency, such as USDC. If that has accounts, it needs `in_use`."""

    code: Annotated[str, Meta(max_length=12)]
    decimals: Annotated[int, Meta(ge=0, le=18)]
    in_use: bool = False


class LookupRequest(ReadRequest, frozen=True):
    ids: Annotated[list[str], Meta(max_length=QUERY_LIMIT_MAX)]


class FreezesRequest(ReadRequest, frozen=True):
    """Each of `freezes` is the id of an account, and the id of one of its freezes or unfreezes."""

    freezes: Annotated[list[tuple[str, str]], Meta(max_length=QUERY_LIMIT_MAX)]


class LineageRequest(ReadRequest, frozen=True):
    """A limited caller learns the skipped and mistaken names that match the ids in `concerning`."""

    concerning: Annotated[list[str], Meta(max_length=QUERY_LIMIT_MAX)] = []


class HistoryRequest(ReadRequest, frozen=True):
    query: AccountQuery


class ActivityRequest(HistoryRequest, frozen=True):
    query: ActivityQuery


class TransfersRequest(ReadRequest, frozen=True):
    query: TransferQuery


class AccountsRequest(ReadRequest, frozen=True):
    query: AccountsQuery


class HoldsRequest(ReadRequest, frozen=True):
    query: HoldsQuery


class ValueDatesRequest(ReadRequest, frozen=True):
    query: ValueQuery


class RelatedRequest(ReadRequest, frozen=True):
    """Asks for the transfers that belong to the same payment as this one: its hold, captures and refunds."""

    transfer_id: str


class BalancesRequest(ReadRequest, frozen=True):
    """Asks for one part of a balance report. The report sums accounts in groups, which are ordered by name.

    Only groups whose names are above `after` and at most `until` are summed. The query's cursor is not used. With a
    limit and no `until`, a node may leave out the groups after the first limit + 1.
    """

    query: BalancesQuery
    after: Name = ""
    until: Name = ""
    # Where to continue, as the reply to the previous part said. None asks for the first part.
    progress: SumProgress | None = None
    # The most accounts and rows that the node reads for this part.
    work_max: Annotated[int, Meta(ge=1, le=PART_WORK_MAX)] = PART_WORK_MAX


class ClosePeriodRequest(Request, frozen=True):
    """Closes all days up to and including `through`, so that no new transfer can count on them."""

    through: date


class DayOffsetRequest(Request, frozen=True):
    """Sets how many minutes the ledger's days are ahead of UTC."""

    minutes: Annotated[int, Meta(ge=-OFFSET_MINUTES_MAX, le=OFFSET_MINUTES_MAX)]


class BalanceAt(ReadRequest, frozen=True):
    account_id: str
    time: Unsigned


class ChangesRequest(ReadRequest, frozen=True):
    """Asks for the events of the change feed that follow a given position."""

    # Where to begin: a cursor, "start", "end" or "@NANOSECONDS".
    after: str = "start"
    limit: Annotated[int, Meta(ge=1, le=QUERY_LIMIT_MAX)] = 1000
    # If there is no event yet, the node waits up to this long for one.
    wait_s: Annotated[float, Meta(ge=0, le=10)] = 0.0


class PackedChangesRequest(ChangesRequest, frozen=True):
    """Asks for events of the change feed, with transfers packed as columns."""

    # True if the reader can rewind after a loss of data. Its cursor then stays valid, unless that very event was lost.
    rewinds: bool = False


class PartedChangesRequest(PackedChangesRequest, kw_only=True, frozen=True):
    """A PackedChangesRequest with one more field after `read`, which a node of 0.14.0 rejects."""

    # With "first", the page may end inside a long chain. "rest" asks for more of that chain, and for nothing after it.
    part: PagePart = "whole"


class DigestAt(Request, frozen=True):
    """Asks for a digest of the ledger's state. The node must have applied the log at least up to `index`."""

    index: Unsigned | None = None


class SamplesAfter(Request, frozen=True):
    """Asks for the node's indicator samples whose `time_s` is later than `after_s`."""

    after_s: float = 0.0


class BootstrapRequest(Request, frozen=True):
    """Bootstraps a new cluster. `founders` has the names of its first members."""

    founders: list[str]


class NewMember(Request, frozen=True):
    """Adds a member. `peer` is its address for other nodes, and `client` its address for clients."""

    name: str
    peer: str
    client: str
    is_spare: bool = False
    zone: str = ""
    # The name of the existing member that the new one replaces, or "".
    replaces: str = ""


class Pause(Request, frozen=True):
    """Pauses automatic failover steps for `seconds` from now. A value of 0 ends the pause."""

    seconds: Annotated[float, Meta(ge=0, le=PAUSE_S_MAX)]
    reason: Annotated[str, Meta(max_length=PAUSE_REASON_LENGTH_MAX)] = ""


class ClosedLoss(Request, frozen=True):
    """Marks the data loss of the cluster `bootstrap_id` as reconciled: all lost requests are back or were skipped."""

    bootstrap_id: Unsigned


class WaivedLoss(Request, frozen=True):
    """Closes the data loss of the cluster `bootstrap_id` without reconciling it, so payments may still be missing."""

    bootstrap_id: Unsigned
    reason: Annotated[str, Meta(min_length=1, max_length=WAIVER_REASON_LENGTH_MAX)]


class LostRequests(Request, frozen=True):
    """A sender's own requests that a recovery has lost. Only one of the lists after `times` may have items.

    times: when the old ledger carried out each of them.
    expiries: holds to expire, each as the id of the transfer that set its deadline, and the id of the hold.
    given_up: the ids of payments that must never be made. The ledger spends them, unless it has those payments.
    """

    times: Annotated[list[Unsigned], Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
    accounts: list[Account] = []
    transfers: list[Transfer] = []
    transactions: list[Transaction] = []
    freezes: list[OperateRequest] = []
    expiries: list[tuple[str, str]] = []
    given_up: list[str] = []


class TurnRequest(Request, frozen=True):
    """Says when the sender's next lost request was made, or 2**63 - 1 if it has none left.

    sender: a name that all processes of one sender share, and that no other sender has.
    waits: if the turn is not due, the leader holds its reply back for up to half a second.
    """

    sender: Annotated[str, Meta(min_length=1, max_length=ID_LENGTH_MAX)]
    next_time: Unsigned
    waits: bool = False


class SkippedIds(Request, frozen=True):
    """Lists the ids of lost requests that `raftpay reconcile` must skip. A final * in an id matches any suffix."""

    bootstrap_id: Unsigned
    # An id may be one character longer than usual, for the *.
    ids: Annotated[
        list[Annotated[str, Meta(min_length=1, max_length=ID_LENGTH_MAX + 1)]],
        Meta(min_length=1, max_length=SKIPPED_PER_REQUEST_MAX),
    ]


class MemberName(Request, frozen=True):
    """Names the member to remove, or to hand over to."""

    name: str


class Token(Request, frozen=True):
    """Logs a connection in with a token."""

    token: str


class Greeting(Request, frozen=True):
    """The client's handshake. It states the lineage of the ledger that the client knows, or None if it knows none."""

    # A node refuses the connection's writes if this is not its ledger's lineage, and None turns that check off. So
    # raftpay's own client never sends None. Until it has chosen a ledger, it sends NO_LINEAGE (known_ledger.py), for
    # which every ledger refuses writes.
    lineage: Unsigned | None = None


class OpenLedgerRequest(Request, frozen=True):
    """Opens a restored ledger for writes."""

    # The founding id of the cluster to close permanently. It is required unless that cluster is known to be down.
    replaces: Unsigned | None = None


class TakeOver(Request, frozen=True):
    """Tells a standby to take over. With `accepts_loss` it does so even without the primary's last writes."""

    accepts_loss: bool = False


class ArmStandby(Request, frozen=True):
    """Allows a standby to promote itself once the primary has been silent for `silence_s`. None disarms it."""

    silence_s: Annotated[float, Meta(ge=SYNCHRONOUS_SILENCE_S_MIN, le=SILENCE_S_MAX)] | None
    # If True, payers may write right after the promotion, before anybody has reconciled lost payments.
    admits: bool = False


class Rejoin(Request, frozen=True):
    """Carries out one step of `raftpay standby rejoin`, which turns this cluster into a standby of the live one."""

    # `look` only reports the node's state. `prepare` restores the live cluster's backup beside the node's old data, and
    # `commit` switches to the restored data for good.
    # `prepare_lazily` is like `prepare`, but leaves old history in the backup, for the node to fetch while it runs.
    step: Literal["look", "prepare", "prepare_lazily", "commit"]
    # The content of the key file that decrypts the backup.
    identity: Annotated[bytes, Meta(max_length=4096)] = b""
    # The node restores the backup of the cluster with the founding id `live`, up to the log entry `index`.
    live: Unsigned = 0
    index: Unsigned = 0
    # The encoded member list and the founding id of the new standby cluster.
    members: Annotated[bytes, Meta(max_length=16_384)] = b""
    founding_id: Unsigned = 0


class NewAccess(Request, frozen=True):
    """Grants a role to a new name in the access list."""

    name: str
    role: Role
    # The SHA-256 of the token. Only the token's owner keeps the token itself.
    token: Annotated[bytes, Meta(min_length=32, max_length=32)]
    # The role is limited to accounts whose ids begin with this prefix.
    accounts: str = ""
    # The rights to withhold from a payer.
    without: Annotated[tuple[Right, ...], Meta(max_length=3)] = ()
    # The rights to add to the role.
    extra: Annotated[tuple[ExtraRight, ...], Meta(max_length=1)] = ()
    # The access ends at this ledger time. 0 means that it does not expire.
    expires_at: Nanoseconds = 0


class AccessName(Request, frozen=True):
    """Names the caller whose access is to be revoked."""

    name: str


class RelayRequest(Request, frozen=True):
    report: RelayReport


class SteerRelayRequest(Request, frozen=True):
    """Gives an operator's order for one endpoint of a relay.

    For "skip", `event` is the cursor of the event to skip. For "replay", the events since `time` are sent again.
    """

    action: RelayAction
    endpoint: Word
    event: Word = ""
    time: Nanoseconds = 0
