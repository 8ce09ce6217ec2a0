"""What comes out of the ledger: the results of a command, the queries, and the records that answer them.

Records and queries are encoded as msgpack maps, so that readers need no table of positions. Only Results, on the hot
path, is an array. Records are made on demand and are copies: changing them does not change the ledger.
"""

from datetime import date
from typing import Final, Generic, Literal, TypeVar

from msgspec import Struct
from msgspec.structs import astuple

from raftpay.ledger.internal_accounts import are_internal
from raftpay.ledger.types import TIME_MAX, AccountFlag, Condition, TransferFlag

QUERY_LIMIT_MAX: Final = 8190

Direction = Literal["", "debit", "credit"]
AccountStatus = Literal["open", "frozen", "closed"]
PendingStatus = Literal["", "pending", "posted", "voided", "expired"]

Item = TypeVar("Item")

_PENDING: Final = int(TransferFlag.PENDING)
_ENDING: Final = int(TransferFlag.POST_PENDING | TransferFlag.VOID_PENDING)


class Results(Struct, frozen=True, array_like=True):
    """The results of one request.

    timestamp: of the request's first event; event i of the request has timestamp + i.
    results: one number per event, of CreateAccountResult, CreateTransferResult or OperatorResult.
    """

    timestamp: int
    results: list[int]


class TransactionResults(Results, frozen=True, array_like=True):
    """receipts: the encoded Receipt of each transaction; empty for a retry."""

    receipts: list[bytes]


class AccountRecord(Struct, frozen=True):
    """The current state of an account. Amounts are in minor units, created_at in nanoseconds since the epoch.

    overdraft_limit: the current one, which an operator may have changed since the account was opened.
    by: who opened it, as in TransferRecord.
    """

    id: str
    currency: str
    code: int
    reference: str
    flags: int
    overdraft_limit: int
    status: AccountStatus
    created_at: int
    debits_pending: int
    debits_posted: int
    credits_pending: int
    credits_posted: int
    metadata: dict[str, str] = {}
    by: str = ""

    def __hash__(self) -> int:
        return hash((self.id, self.debits_posted, self.credits_posted))

    @property
    def balance(self) -> int:
        """Posted credits less posted debits, whatever the account's flags. Pending transfers do not count."""
        return self.credits_posted - self.debits_posted

    @property
    def available(self) -> int | None:
        """The largest transfer that the account's limit allows now. None if it has no limit; 0 if frozen or closed.

        With DEBITS_MUST_NOT_EXCEED_CREDITS, what can be debited: balance - debits_pending + overdraft_limit.
        With CREDITS_MUST_NOT_EXCEED_DEBITS, what can be credited: -balance - credits_pending.
        It is 0 beyond the limit, where a forced transfer or limit can put an account.
        """
        if self.status != "open":
            return 0
        if self.flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS:
            return max(0, self.balance - self.debits_pending + self.overdraft_limit)
        if self.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS:
            return max(0, -self.balance - self.credits_pending)
        return None


class TransferRecord(Struct, frozen=True, gc=False):
    """A transfer in the ledger. A post, void or reversal has the accounts and the currency of its target.

    amount: what it moved; for a balancing transfer, what the limit allowed; for a void, what it released.
    pending_status: the current state of a PENDING transfer; empty for every other kind.
    by: the name in its maker's token or certificate; "(local)" without TLS; "" if an older release made it.
    transaction_id: of the transaction that it is a leg of, or "".
    value_date: as it was sent. None means the day of its timestamp.
    hold_total: of an ADJUST and a successor: what the hold had captured and reserved after it, together. Otherwise 0.

    Only lookups by id and `open_holds` tell the following. Elsewhere they are None, and `==` ignores them.
    captured, remaining: of a hold: what its posts have moved, and what it still reserves. `amount` stays as placed.
    expires_at: of a hold, nanoseconds since the epoch; 0 means never.
    refunded: of a transfer that moved money: what its reversals have sent back, less what was reversed of those.
    """

    id: str
    debit_account: str
    credit_account: str
    amount: int
    currency: str
    code: int
    reference: str
    flags: int
    target_id: str
    timeout_s: int
    timestamp: int
    pending_status: PendingStatus
    metadata: dict[str, str] = {}
    by: str = ""
    transaction_id: str = ""
    value_date: date | None = None
    hold_total: int = 0
    captured: int | None = None
    remaining: int | None = None
    expires_at: int | None = None
    refunded: int | None = None

    def __hash__(self) -> int:
        return hash(self.id)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, TransferRecord):
            return NotImplemented
        return astuple(self)[:_COMPARED] == astuple(other)[:_COMPARED]

    def __ne__(self, other: object) -> bool:
        return not self == other

    @property
    def hold_id(self) -> str:
        """The id of the hold that it places, continues, posts, adjusts or voids; "" for other transfers."""
        return (self.id if self.flags & _PENDING else self.target_id if self.flags & _ENDING else "").partition(" ")[0]

    @property
    def is_successor(self) -> bool:
        """Whether the ledger made it, to reserve the rest of a hold after an ADJUST or a post with KEEP_REST."""
        return bool(self.flags & _PENDING) and " " in self.id


_COMPARED: Final = TransferRecord.__struct_fields__.index("captured")


class SentRecord(TransferRecord, frozen=True, gc=False, omit_defaults=True):
    """As a node encodes it: the fields after these are left out while they are empty."""

    metadata: dict[str, str]
    by: str
    transaction_id: str


class BalanceRecord(Struct, frozen=True, gc=False):
    """The balances of an account right after a change.

    timestamp: of that change: a transfer, the sweep that released an expiry, or the opening.
    transfer_id: the transfer that changed them; empty for an expiry and for the opening.
    """

    timestamp: int
    debits_pending: int
    debits_posted: int
    credits_pending: int
    credits_posted: int
    transfer_id: str = ""

    @property
    def balance(self) -> int:
        """Posted credits less posted debits."""
        return self.credits_posted - self.debits_posted


class TransactionRecord(Struct, frozen=True):
    """A transaction in the ledger. A token for some accounts sees only the legs, conditions and balances of those.

    balances: of the accounts of its legs right after it, by id. reverses: the transaction that it undid, or "".
    """

    id: str
    legs: list[TransferRecord]
    conditions: list[Condition]
    metadata: dict[str, str]
    reverses: str
    timestamp: int
    by: str
    balances: dict[str, BalanceRecord]


class CurrencyTotals(Struct, frozen=True):
    """One line of the trial balance: the sums over all accounts of a currency. The sums have no upper bound."""

    currency: str
    accounts: int
    debits_pending: int
    debits_posted: int
    credits_pending: int
    credits_posted: int

    @property
    def is_balanced(self) -> bool:
        """Whether debits equal credits, posted and pending, as double entry requires."""
        return self.debits_posted == self.credits_posted and self.debits_pending == self.credits_pending

    def in_decimal(self) -> dict[str, str | int]:
        """The line as sent over the wire: sums as decimal text, because a msgpack integer ends at 2^64-1."""
        return {
            "currency": self.currency,
            "accounts": self.accounts,
            "debits_pending": str(self.debits_pending),
            "debits_posted": str(self.debits_posted),
            "credits_pending": str(self.credits_pending),
            "credits_posted": str(self.credits_posted),
        }


class Page(Struct, Generic[Item], frozen=True):
    """Part of an answer. cursor: pass it in the next query to continue; empty at the end.

    A page may hold fewer items than the limit, even none, and still have a cursor. The work per page is bounded: at
    most 256 items for one account, 2,048 transfers otherwise, and a limited number of rows scanned. The clients'
    `iter_` methods follow the cursors for you.
    """

    items: list[Item]
    cursor: str = ""


class Change(Struct, frozen=True, omit_defaults=True, gc=False):
    """One event of the ledger. It is the same on every node, and never changes.

    sequence: 1 for the ledger's first event, then without a gap. After a `Loss`, those of lost events are reused.
    cursor: pass it as `after` to continue with the next event. No other event ever has it.
    kind: one of the following. Skip those that you do not know: later releases may add some.
        `account.opened`: `account` as it was opened.
        `account.frozen`, `account.unfrozen`: `account_id` and its `currency`.
        `account.limit_set`, `account.metadata_set`: also the new `overdraft_limit`, or all of its new `metadata`.
        `transfer.made`, `transfer.reversed`, `hold.placed`, `hold.posted`, `hold.voided`: the new `transfer`.
        `hold.expired`: `transfer` is the hold.
        A hold that goes on after a post or an ADJUST (`hold.voided`) is placed again by the next event.
        `transaction.made`: the `transaction`. It moves nothing itself: its legs are the events just before it.
        `admin.acted`: `act` is the sentence that `raftpay audit` shows.
    time: nanoseconds since the epoch. Imported events have their own times, so order events by `sequence`.
    by: who did it, as in TransferRecord; "" for an expiry.
    balances: by account id, right after the event, for each account that it opened or moved.
    is_linked: the next event belongs to the same chain or transaction.
    """

    sequence: int
    cursor: str
    kind: str
    time: int
    by: str = ""
    transfer: TransferRecord | None = None
    balances: dict[str, BalanceRecord] = {}
    is_linked: bool = False
    account_id: str = ""
    account: AccountRecord | None = None
    currency: str = ""
    overdraft_limit: int | None = None
    metadata: dict[str, str] | None = None
    transaction: TransactionRecord | None = None
    act: str = ""

    @property
    def is_internal(self) -> bool:
        """Whether raftpay made it for itself: an admin's act, the register of `raftpay pay`, or `raftpay bench`."""
        if (one := self.transfer) is not None:
            return are_internal(one.currency, one.debit_account, one.credit_account)
        if self.transaction is not None:
            legs = self.transaction.legs
            return all(are_internal(leg.currency, leg.debit_account, leg.credit_account) for leg in legs)
        return bool(self.act) or are_internal(self.currency, self.account_id)


class Loss(Struct, frozen=True):
    """A restore, promotion or recovery. Events that came after `rewind_to` are gone, and new ones get their numbers.

    rewind_to, sequence: the cursor and the number of the last event that survived.
    time: payments after it may have been lost; nanoseconds since the epoch.
    lineage: what the cursors of later events begin with. No other loss has the same.
    """

    rewind_to: str
    sequence: int
    time: int
    lineage: str


class ChangePage(Struct, frozen=True, omit_defaults=True):
    """Consecutive events. A page never ends inside a chain or transaction, so it may hold more than the limit.

    cursor: where to continue. It is never empty, and may move although there are no items.
    is_end: there were no further events.
    losses: all that the ledger has had, the oldest first. is_copy: it is a test copy, and its events are not real.
    """

    items: list[Change]
    cursor: str
    is_end: bool
    losses: list[Loss] = []
    is_copy: bool = False


class AccountQuery(Struct, frozen=True, forbid_unknown_fields=True):
    """Asks for the transfers of one account, or for its balances after each of them.

    time_from, time_to: nanoseconds since the epoch, inclusive.
    limit: items per page, 1 to 8,190.
    """

    account_id: str
    time_from: int = 0
    time_to: int = TIME_MAX
    code: int | None = None
    direction: Direction = ""
    limit: int = 100
    newest_first: bool = False
    cursor: str = ""


# Defaults are left out, because older nodes refuse a field that they do not know.
class TransferQuery(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Asks for the transfers that match every given field; None matches everything.

    metadata: pairs that they must all have. A search by reference or metadata uses an index: that of the reference, or
        else of the first pair, so put the rarest pair first.
    """

    reference: str | None = None
    code: int | None = None
    currency: str | None = None
    time_from: int = 0
    time_to: int = TIME_MAX
    limit: int = 100
    newest_first: bool = False
    cursor: str = ""
    metadata: dict[str, str] | None = None


class HoldsQuery(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Asks for the open holds, in the order in which they were placed or last changed.

    account_id: only those that debit or credit it; "" for all.
    """

    account_id: str = ""
    limit: int = 100
    cursor: str = ""


class AccountsQuery(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Asks for the accounts whose id starts with prefix and that match every other given field, in order of
    creation. reference, metadata: as in TransferQuery.
    """

    prefix: str = ""
    currency: str | None = None
    status: AccountStatus | None = None
    limit: int = 100
    cursor: str = ""
    reference: str | None = None
    metadata: dict[str, str] | None = None
