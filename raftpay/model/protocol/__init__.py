"""The RPC protocol between clients and nodes: a table of all operations, with their request and reply types.

Both sides use this table. The node decodes requests and encodes replies by it, and the client's methods send and read
the same types. server/service.py implements the operations.

The table is the class `Operations` at the end. Each row gives the request type, the reply type, the role that a caller
needs, and a sentence for docs/reference/protocol.md. Imports of the form `X as X` re-export the message types.
"""

from enum import Enum
from functools import cached_property
from types import UnionType
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from raftpay.model import (
    AccountRecord,
    ActivityLine,
    BalanceRecord,
    ChangePage,
    Page,
    Receipt,
    TransactionRecord,
    TransferRecord,
)
from raftpay.model import CurrencyTotals as CurrencyTotals
from raftpay.model.audit import AuditSubject
from raftpay.model.change_feed import PackedPage
from raftpay.model.protocol.recovery import EpochInfo as EpochInfo
from raftpay.model.protocol.recovery import FollowingInfo as FollowingInfo
from raftpay.model.protocol.recovery import LineageInfo as LineageInfo
from raftpay.model.protocol.recovery import LossInfo as LossInfo
from raftpay.model.protocol.recovery import Opening as Opening
from raftpay.model.protocol.recovery import Predecessor as Predecessor
from raftpay.model.protocol.recovery import RejoinState, Turn
from raftpay.model.protocol.recovery import ShippingInfo as ShippingInfo
from raftpay.model.protocol.recovery import Welcome as Welcome
from raftpay.model.protocol.relays import RelayReply
from raftpay.model.protocol.replies import AccessInfo as AccessInfo
from raftpay.model.protocol.replies import Founded as Founded
from raftpay.model.protocol.replies import LedgerClock as LedgerClock
from raftpay.model.protocol.replies import MemberInfo as MemberInfo
from raftpay.model.protocol.replies import MemberList as MemberList
from raftpay.model.protocol.replies import MembersChanged as MembersChanged
from raftpay.model.protocol.replies import StateDigest as StateDigest
from raftpay.model.protocol.replies import TrialBalance as TrialBalance
from raftpay.model.protocol.requests import PAUSE_REASON_LENGTH_MAX as PAUSE_REASON_LENGTH_MAX
from raftpay.model.protocol.requests import PAUSE_S_MAX as PAUSE_S_MAX
from raftpay.model.protocol.requests import AccessName as AccessName
from raftpay.model.protocol.requests import AccountsRequest as AccountsRequest
from raftpay.model.protocol.requests import AccountUpdate as AccountUpdate
from raftpay.model.protocol.requests import ActivityRequest as ActivityRequest
from raftpay.model.protocol.requests import ArmStandby as ArmStandby
from raftpay.model.protocol.requests import BalanceAt as BalanceAt
from raftpay.model.protocol.requests import BalancesRequest as BalancesRequest
from raftpay.model.protocol.requests import BootstrapRequest as BootstrapRequest
from raftpay.model.protocol.requests import ChangesRequest as ChangesRequest
from raftpay.model.protocol.requests import ClosedLoss as ClosedLoss
from raftpay.model.protocol.requests import ClosePeriodRequest as ClosePeriodRequest
from raftpay.model.protocol.requests import DayOffsetRequest as DayOffsetRequest
from raftpay.model.protocol.requests import DigestAt as DigestAt
from raftpay.model.protocol.requests import FreezesRequest as FreezesRequest
from raftpay.model.protocol.requests import Greeting as Greeting
from raftpay.model.protocol.requests import HistoryRequest as HistoryRequest
from raftpay.model.protocol.requests import HoldsRequest as HoldsRequest
from raftpay.model.protocol.requests import LineageRequest as LineageRequest
from raftpay.model.protocol.requests import LookupRequest as LookupRequest
from raftpay.model.protocol.requests import LostRequests as LostRequests
from raftpay.model.protocol.requests import MemberName as MemberName
from raftpay.model.protocol.requests import NewAccess as NewAccess
from raftpay.model.protocol.requests import NewAccounts as NewAccounts
from raftpay.model.protocol.requests import NewMember as NewMember
from raftpay.model.protocol.requests import NewTransactions as NewTransactions
from raftpay.model.protocol.requests import NewTransfers as NewTransfers
from raftpay.model.protocol.requests import NewUnit as NewUnit
from raftpay.model.protocol.requests import OpenLedgerRequest as OpenLedgerRequest
from raftpay.model.protocol.requests import OperateRequest as OperateRequest
from raftpay.model.protocol.requests import PackedChangesRequest as PackedChangesRequest
from raftpay.model.protocol.requests import PartedChangesRequest as PartedChangesRequest
from raftpay.model.protocol.requests import Pause as Pause
from raftpay.model.protocol.requests import Read as Read
from raftpay.model.protocol.requests import ReadRequest as ReadRequest
from raftpay.model.protocol.requests import Rejoin as Rejoin
from raftpay.model.protocol.requests import RelatedRequest as RelatedRequest
from raftpay.model.protocol.requests import RelayRequest as RelayRequest
from raftpay.model.protocol.requests import ReplayRequest as ReplayRequest
from raftpay.model.protocol.requests import Request as Request
from raftpay.model.protocol.requests import Role as Role
from raftpay.model.protocol.requests import SamplesAfter as SamplesAfter
from raftpay.model.protocol.requests import SkippedIds as SkippedIds
from raftpay.model.protocol.requests import SteerRelayRequest as SteerRelayRequest
from raftpay.model.protocol.requests import TakeOver as TakeOver
from raftpay.model.protocol.requests import Token as Token
from raftpay.model.protocol.requests import TransfersRequest as TransfersRequest
from raftpay.model.protocol.requests import TurnRequest as TurnRequest
from raftpay.model.protocol.requests import ValueDatesRequest as ValueDatesRequest
from raftpay.model.protocol.requests import WaivedLoss as WaivedLoss
from raftpay.model.protocol.status import ExpiringClient as ExpiringClient
from raftpay.model.protocol.status import HistoryInfo as HistoryInfo
from raftpay.model.protocol.status import NodeStatus as NodeStatus
from raftpay.model.protocol.status import PeerInfo as PeerInfo
from raftpay.model.protocol.status import ScrubInfo as ScrubInfo
from raftpay.model.protocol.status import UsageInfo as UsageInfo
from raftpay.model.reports import PeriodLock, SumPart
from raftpay.support.indicators import Samples

# The result of one item is sent as the number of a member of its result enum.
ResultNumber = Annotated[int, Meta(ge=0, le=255)]
# A write that is not a batch replies with its timestamp and its result number.
WriteReply: Final[type[tuple[int, int]]] = tuple[int, ResultNumber]


class RetryKind(Enum):
    """Says whether a request can safely be sent again."""

    QUERY = "question"
    """The request changes nothing, so it may be repeated freely."""
    IDEMPOTENT = "once"
    """The request is idempotent: its ids make it take effect at most once, however often it is sent."""
    NOT_IDEMPOTENT = "act"
    """The request has no id and a repeat could undo a later action, so it is resent only if it had no effect."""


class Operation[RequestType: Request, Reply]:
    """One operation of the protocol, either a Query or a Write. The client has a method of the same name.

    `role` is the role that a caller needs, and `sentence` describes the operation in the reference manual.
    """

    # The operation's attribute name in `Operations`, which is also its method name on the wire.
    name: str
    kind: RetryKind
    # What to check after an unknown outcome, before sending the request again. It is "" if resending is always safe.
    look_at = ""

    # `reply` may be a union such as `X | None`. The type checker cannot infer `Reply` then, so annotate the operation.
    def __init__(self, request: type[RequestType], reply: type[Reply] | UnionType, role: Role, sentence: str) -> None:
        self.request = request
        self.reply = reply
        self.role = role
        self.sentence = sentence

    def __set_name__(self, table: type, name: str) -> None:
        self.name = name

    def kind_of(self, request: RequestType) -> RetryKind:
        """Return whether this request can safely be sent again. For `operate`, that depends on its id."""
        return RetryKind.IDEMPOTENT if isinstance(request, OperateRequest) and request.id else self.kind

    @property
    def reads_ledger(self) -> bool:
        """Return whether this is a query on the ledger, for which the caller chooses the read consistency."""
        return issubclass(self.request, ReadRequest)

    @cached_property
    def request_decoder(self) -> msgspec.msgpack.Decoder[RequestType]:
        return msgspec.msgpack.Decoder(self.request)

    @cached_property
    def reply_decoder(self) -> msgspec.msgpack.Decoder[Reply]:
        """Return the decoder for replies. It converts strings to numbers, because large sums are sent as text."""
        return msgspec.msgpack.Decoder(self.reply, strict=False)


class Query[RequestType: Request, Reply](Operation[RequestType, Reply]):
    """An operation that changes nothing."""

    kind = RetryKind.QUERY


class Scan[RequestType: Request, Reply](Query[RequestType, Reply]):
    """A query that scans history or many accounts. Clients send it to followers, to spare the leader."""


class Write[RequestType: Request, Reply](Operation[RequestType, Reply]):
    """An operation that changes something.

    `look_at` is None if the request is idempotent. Otherwise it names what to check after an unknown outcome, such as
    "the account", and appears in the client's error message.
    """

    def __init__(
        self,
        request: type[RequestType],
        reply: type[Reply] | UnionType,
        role: Role,
        sentence: str,
        *,
        look_at: str | None,
    ) -> None:
        super().__init__(request, reply, role, sentence)
        self.kind = RetryKind.NOT_IDEMPOTENT if look_at else RetryKind.IDEMPOTENT
        self.look_at = look_at or ""


class Operations:
    """The table of all operations. A node replies to a write only after a majority has the write in its log."""

    # A batch replies with the timestamp of its first item, and with one byte per item, which is its result number.
    create_accounts = Write(NewAccounts, tuple[int, bytes], Role.PAYER, "Opens accounts.", look_at=None)
    create_transfers = Write(NewTransfers, tuple[int, bytes], Role.PAYER, "Moves money.", look_at=None)
    create_transactions = Write(
        NewTransactions, tuple[int, bytes, list[Receipt]], Role.PAYER, "Moves money, all legs or none.", look_at=None
    )
    update_account = Write(
        AccountUpdate, WriteReply, Role.PAYER, "Changes an account's metadata.", look_at="the account"
    )
    operate = Write(
        OperateRequest,
        WriteReply,
        Role.CONTROLLER,
        "Freezes an account, unfreezes it, or sets its overdraft limit. Safe to repeat with an `id`.",
        look_at="the account",
    )
    set_unit = Write(NewUnit, WriteReply, Role.CONTROLLER, "Permanently sets a unit's decimals.", look_at=None)
    units = Query(ReadRequest, dict[str, int], Role.READER, "The recorded decimals of units, by code.")
    lookup_accounts = Query(
        LookupRequest,
        list[AccountRecord | None],
        Role.READER,
        "The account of each id, in order; null if there is none.",
    )
    lookup_transfers = Query(
        LookupRequest,
        list[TransferRecord | None],
        Role.READER,
        "The transfer of each id, in order; null if there is none.",
    )
    lookup_transactions = Query(
        LookupRequest, list[TransactionRecord | None], Role.READER, "The transaction of each id; null if there is none."
    )
    lookup_refusals = Query(
        LookupRequest,
        list[ResultNumber],
        Role.READER,
        "The result that spent each id (`id_already_failed`); 0 if unknown.",
    )
    lookup_freezes = Query(
        FreezesRequest,
        list[int | None],
        Role.CONTROLLER,
        "The time at which each freeze or unfreeze took effect; null if it has not.",
    )
    audit_subjects = Query(
        LookupRequest,
        list[AuditSubject | None],
        Role.READER,
        "What the audit event of each id changed; null if that was not recorded.",
    )
    account_transfers = Scan(
        HistoryRequest, Page[TransferRecord], Role.READER, "A page of the transfers of one account."
    )
    account_balances = Scan(
        HistoryRequest,
        Page[BalanceRecord],
        Role.READER,
        "A page of the balances of an account after each of its transfers.",
    )
    account_activity = Scan(
        ActivityRequest, Page[ActivityLine], Role.READER, "A page of an account's payments and holds, with balances."
    )
    balance_at: Operation[BalanceAt, BalanceRecord | None] = Scan(
        BalanceAt, BalanceRecord | None, Role.READER, "The balances of an account at a time, or null."
    )
    balance_with_currency: Operation[BalanceAt, tuple[BalanceRecord, str] | None] = Scan(
        BalanceAt, tuple[BalanceRecord, str] | None, Role.READER, "The same with the account's currency."
    )
    query_transfers = Scan(
        TransfersRequest, Page[TransferRecord], Role.READER, "A page of the transfers that match the query."
    )
    open_holds = Scan(
        HoldsRequest, Page[TransferRecord], Role.READER, "A page of the open holds, as a lookup shows them."
    )
    list_accounts = Scan(
        AccountsRequest, Page[AccountRecord], Role.READER, "A page of the accounts, in order of creation."
    )
    changes = Query(
        ChangesRequest,
        ChangePage,
        Role.READER,
        "The events after a cursor, `start`, `end` or `@NANOSECONDS`. Waits up to 10 s.",
    )
    packed_changes = Query(
        PartedChangesRequest, PackedPage, Role.READER, "The same with transfers as columns, which is faster."
    )
    trial_balance = Query(
        ReadRequest, TrialBalance, Role.READER, "The totals over all accounts by currency. Amounts are decimal text."
    )
    balances = Scan(BalancesRequest, SumPart, Role.READER, "One part of the sums by prefix. Amounts are decimal text.")
    value_transfers = Scan(ValueDatesRequest, Page[TransferRecord], Role.READER, "A page of a statement by value date.")
    related_transfers = Scan(
        RelatedRequest, list[TransferRecord], Role.READER, "A payment from its hold to its refunds."
    )
    clock = Query(ReadRequest, LedgerClock, Role.READER, "The ledger's present time, and where days end.")
    period = Query(ReadRequest, PeriodLock, Role.READER, "The last closed day, and where days end.")
    close_period = Write(
        ClosePeriodRequest, WriteReply, Role.CONTROLLER, "Permanently closes all days up to one.", look_at=None
    )
    set_day_offset = Write(
        DayOffsetRequest, WriteReply, Role.CONTROLLER, "Sets where days end.", look_at="`raftpay period show`"
    )
    state_digest = Query(
        DigestAt, StateDigest, Role.MONITOR, "A digest of the ledger for comparing nodes, once `index` is applied."
    )
    status = Query(Request, NodeStatus, Role.MONITOR, "How the node sees itself and the cluster.")
    indicators = Query(SamplesAfter, Samples, Role.MONITOR, "The node's indicators: each second of 15 minutes.")
    members = Query(Request, MemberList, Role.MONITOR, "Who belongs to the cluster, as the node sees it.")
    # "Found" is the verb here: to found a cluster.
    found = Write(
        BootstrapRequest,
        Founded,
        Role.ADMIN,
        "Bootstraps the cluster with a new, empty ledger. Safe to repeat.",
        look_at=None,
    )
    opening = Query(Request, Opening, Role.ADMIN, "What opening a restored ledger will do.")
    open_books = Write(
        OpenLedgerRequest,
        WriteReply,
        Role.ADMIN,
        "Opens a restored ledger for writes. Safe to repeat. Replies with the time and 0.",
        look_at=None,
    )
    take_over = Write(
        TakeOver,
        WriteReply,
        Role.ADMIN,
        "Lets a standby replace the cluster that it follows, whose ledger becomes read-only permanently. `unknown` "
        "while that is under way: send it again. Replies with the time and 0.",
        look_at=None,
    )
    arm_standby = Write(ArmStandby, bool, Role.ADMIN, "Lets a standby promote itself, or ends that.", look_at=None)
    rejoin: Write[Rejoin, RejoinState | None] = Write(
        Rejoin, RejoinState | None, Role.ADMIN, "This node's step of `standby rejoin`. Nil: ask again.", look_at=None
    )
    replay = Write(
        ReplayRequest,
        tuple[int, bytes],
        Role.ADMIN,
        "Brings back lost events. Needs all other roles too.",
        look_at=None,
    )
    repeat_lost = Write(
        LostRequests,
        tuple[int, bytes],
        Role.READER,
        "Brings back the caller's own lost requests, up to the first refusal. Needs the role that they need.",
        look_at=None,
    )
    # This changes nothing in the ledger. As a Write, it is sent to the leader.
    repeat_turn = Write(
        TurnRequest, Turn, Role.PAYER, "Asks whether other senders have earlier lost requests left.", look_at=None
    )
    admit_writes = Write(Request, WriteReply, Role.ADMIN, "Lets payers write again after a loss.", look_at=None)
    end_synchronous_backup = Write(Request, WriteReply, Role.ADMIN, "Makes the backup asynchronous.", look_at=None)
    # This changes nothing in the ledger. As a Write, it is sent to the leader.
    wait_for_backup = Write(
        Request,
        int,
        Role.READER,
        "Replies with a log index once all writes that were acknowledged before are in the backup target.",
        look_at=None,
    )
    lineage = Query(
        LineageRequest, LineageInfo, Role.MONITOR, "Which ledger this is, whether payers may write, and its losses."
    )
    losses = Query(
        ReadRequest, list[LossInfo], Role.READER, "The recoveries that may have lost payments, oldest first."
    )
    close_loss = Write(ClosedLoss, WriteReply, Role.ADMIN, "Records that a loss is reconciled.", look_at=None)
    waive_loss = Write(WaivedLoss, WriteReply, Role.ADMIN, "Closes a loss that cannot be reconciled.", look_at=None)
    skip_lost = Write(SkippedIds, WriteReply, Role.ADMIN, "Records lost requests that are to stay out.", look_at=None)
    pause_automation = Write(
        Pause, WriteReply, Role.ADMIN, "Holds back automatic steps for a time, for maintenance.", look_at="the status"
    )
    add_member = Write(
        NewMember,
        MembersChanged,
        Role.ADMIN,
        "Adds a node, which votes once it has caught up.",
        look_at="the members",
    )
    remove_member = Write(
        MemberName, MembersChanged, Role.ADMIN, "Removes a node, alive or dead.", look_at="the members"
    )
    hand_over = Write(MemberName, int, Role.ADMIN, "Makes a voter the leader. Replies with its term.", look_at=None)
    log_in = Query(
        Token,
        str,
        Role.MONITOR,
        "Presents a token instead of a certificate, as the first request of a connection. Replies with the token's "
        "name; wait for that before you send more.",
    )
    greet = Query(
        Greeting,
        Welcome,
        Role.MONITOR,
        "Sends the lineage that the client knows, and returns that of this ledger. If they differ, writes on this "
        "connection are refused (`restored`).",
    )
    # "That right" is the extra right `relay` in the access list. The reader role alone stores nothing in the log.
    report_relay = Write(
        RelayRequest, RelayReply, Role.READER, "Stores a relay's position, with that right.", look_at=None
    )
    steer_relay = Write(
        SteerRelayRequest, str, Role.ADMIN, "Steers a relay's endpoint.", look_at="`raftpay relay status`"
    )
    list_access = Query(ReadRequest, list[AccessInfo], Role.ADMIN, "The access list.")
    add_access = Write(
        NewAccess,
        WriteReply,
        Role.ADMIN,
        "Grants a role to a new name. Replies with the time and a result number.",
        look_at=None,
    )
    remove_access = Write(
        AccessName,
        WriteReply,
        Role.ADMIN,
        "Revokes a name, for tokens and certificates, for ever. Replies as `add_access`.",
        look_at=None,
    )


OPERATIONS: Final[dict[str, Operation[Any, Any]]] = {
    name: row for name, row in vars(Operations).items() if isinstance(row, Operation)
}
