"""The types that come out of the ledger: the results of a command, the queries, and the records that answer them.

Records and queries are encoded as msgpack maps, so that readers need no table of field positions. Only Results is an
array, because it is on the hot path. Records are copies made on demand, so changing one does not change the ledger.
"""

from datetime import date
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import astuple, force_setattr

from raftpay.model.flags import LIMITS_CREDITS, LIMITS_DEBITS, PENDING, POST, REVERSAL, VOID
from raftpay.model.internal_accounts import are_internal
from raftpay.model.types import TIME_MAX, Condition, FreezeOnly, Id, QueryTime

QUERY_LIMIT_MAX: Final = 8190

# Which of an account's transfers a query selects. "" selects both its debits and its credits.
Direction = Literal["", "debit", "credit"]
AccountStatus = Literal["open", "frozen", "closed"]
# The state of a hold. A transfer that is not a hold has "".
PendingStatus = Literal["", "pending", "posted", "voided", "expired"]

ActivityKind = Literal["payment", "hold", "capture", "refund"]


class Results(Struct, frozen=True, array_like=True):
    """The results of one request, with one result for each of its items.

    timestamp: the timestamp of the request's first item. Item i has timestamp + i. For the retry of a freeze or an
    unfreeze, it is the original's.
    results: the number of a CreateAccountResult, CreateTransferResult or OperatorResult for each item.
    """

    timestamp: int
    results: list[int]


class TransactionResults(Results, frozen=True, array_like=True):
    """The results of a request that creates transactions.

    receipts: the encoded Receipt of each transaction, or empty bytes if the transaction was a retry.
    """

    receipts: list[bytes]


def spendable(balance: int, debits_pending: int, overdraft_limit: int) -> int:
    """Return what an account may spend under this overdraft limit. A negative result means it is over the limit."""
    return balance - debits_pending + overdraft_limit


class AccountRecord(Struct, frozen=True, gc=False):
    """The current state of an account. Amounts are in minor units, and created_at is in nanoseconds since the epoch.

    overdraft_limit: the current limit, which an operator may have changed since the account was opened. An account
    without DEBITS_MUST_NOT_EXCEED_CREDITS has no limit, and None here.
    by: the caller who opened the account, named as in TransferRecord.
    freeze_only: "debits" or "credits" if the account is frozen in that direction only, and otherwise "". `status` is
    "frozen" for every kind of freeze.
    freeze_reason: the reasons of the freezes in force, oldest first and separated by "; ", or "". A limited token gets
    "" unless it is a controller's.
    """

    id: str
    currency: str
    code: int
    reference: str
    flags: int
    overdraft_limit: int | None
    status: AccountStatus
    created_at: int
    debits_pending: int
    debits_posted: int
    credits_pending: int
    credits_posted: int
    metadata: dict[str, str] = {}
    by: str = ""
    freeze_only: FreezeOnly = ""
    freeze_reason: str = ""

    def __post_init__(self) -> None:
        # The ledger's tables and the replies of 0.14.0 have 0 for no limit.
        if not self.flags & LIMITS_DEBITS:
            force_setattr(self, "overdraft_limit", None)

    def __hash__(self) -> int:
        return hash((self.id, self.debits_posted, self.credits_posted))

    @property
    def balance(self) -> int:
        """Return posted credits minus posted debits, whatever the account's flags. Pending transfers do not count."""
        return self.credits_posted - self.debits_posted

    @property
    def available(self) -> int | None:
        """Return the largest transfer that the account's limit allows now.

        With DEBITS_MUST_NOT_EXCEED_CREDITS, this is what can be debited: balance - debits_pending + overdraft_limit.
        With CREDITS_MUST_NOT_EXCEED_DEBITS, it is what can be credited: -balance - credits_pending. An account with
        neither flag gives None. An account that is frozen, closed or already beyond its limit gives 0, unless its
        freeze stops only the other direction.
        """
        other_direction = "debits" if self.flags & LIMITS_CREDITS else "credits"
        if self.status == "closed" or (self.status == "frozen" and self.freeze_only != other_direction):
            return 0
        if self.overdraft_limit is not None:
            return max(0, spendable(self.balance, self.debits_pending, self.overdraft_limit))
        if self.flags & LIMITS_CREDITS:
            return max(0, -self.balance - self.credits_pending)
        return None


class TransferRecord(Struct, frozen=True, gc=False):
    """A transfer in the ledger. A post, void or reversal has the accounts and the currency of its target.

    amount: the amount that moved. For a balancing transfer it is what the limit allowed, and for a void what was
    released.
    pending_status: the current state of a PENDING transfer, or "" for every other kind.
    by: the name in the sender's token or certificate. It is "(local)" without TLS, and "" if an older release made the
    transfer.
    transaction_id: the id of the transaction that the transfer is a leg of, or "".
    value_date: the value date as it was sent. None means the day of the timestamp.
    hold_total: for an ADJUST and for the row that continues a hold, the hold's new total of captured and reserved
    money. Otherwise it is 0.

    Lookups by id fill in the following fields. `open_holds` and `account_activity` do so for holds. Elsewhere they are
    None, and `==` ignores them.
    captured, remaining: what a hold's posts have moved, and what the hold still reserves.
    last_amount: a hold's amount after any adjustments. `amount` keeps its original value.
    expires_at: when a hold expires, in nanoseconds since the epoch. 0 means never.
    refunded: what the transfer's reversals have sent back, minus any of those refunds that were reversed in turn.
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
    last_amount: int | None = None

    def __hash__(self) -> int:
        return hash(self.id)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, TransferRecord):
            return NotImplemented
        return astuple(self)[:_COMPARED_FIELD_COUNT] == astuple(other)[:_COMPARED_FIELD_COUNT]

    def __ne__(self, other: object) -> bool:
        return not self == other

    @property
    def hold_id(self) -> str:
        """Return the id of the hold that this transfer places, continues, posts, adjusts or voids, or else ""."""
        # When the hold "ID" is changed, the ledger continues it in transfers with the ids "ID 1", "ID 2", and so on.
        if self.flags & PENDING:
            return self.id.partition(" ")[0]
        if self.flags & (POST | VOID):
            return self.target_id.partition(" ")[0]
        return ""

    @property
    def is_successor(self) -> bool:
        """Return whether the ledger made this transfer to reserve the rest of a hold after ADJUST or KEEP_REST."""
        return bool(self.flags & PENDING) and " " in self.id


# `==` compares only the fields before `captured`, because most queries leave the others None.
_COMPARED_FIELD_COUNT: Final = TransferRecord.__struct_fields__.index("captured")


class SentRecord(TransferRecord, frozen=True, gc=False, omit_defaults=True):
    """A TransferRecord for replies. Its encoding omits default values of the fields after `transaction_id`."""

    # `omit_defaults` would drop these fields too, so they are declared again without their defaults. They are older
    # than the fields after them. A transfer that uses none of the newer fields is thus encoded as it was before those.
    metadata: dict[str, str]
    by: str
    transaction_id: str


class BalanceRecord(Struct, frozen=True, gc=False):
    """The balances of an account right after a change.

    timestamp: the time of the change, which is a transfer, the expiry of a hold, or the opening of the account.
    transfer_id: the transfer that changed the balances, or "" for an expiry and for the opening.
    """

    timestamp: int
    debits_pending: int
    debits_posted: int
    credits_pending: int
    credits_posted: int
    transfer_id: str = ""

    @property
    def balance(self) -> int:
        """Return posted credits minus posted debits."""
        return self.credits_posted - self.debits_posted


# This is an array, so that a page of lines is hardly longer than a page of transfers.
class ActivityLine(Struct, frozen=True, gc=False, array_like=True):
    """One line of an account's activity: a transfer that moved money, or a hold in its present state.

    A hold has one line, at the time when it was placed. Adjustments, a void or its expiry change only that line. Each
    capture moves money, and so has a line of its own.

    amount: negative if the account is debited. For a hold it is the total after any adjustments, so add up `change`.
    debits_pending, debits_posted, credits_pending, credits_posted: the account's balances right after the transfer.
    """

    transfer: TransferRecord
    amount: int
    is_debit: bool
    debits_pending: int
    debits_posted: int
    credits_pending: int
    credits_posted: int

    @property
    def kind(self) -> ActivityKind:
        """Return "payment", "hold", "capture" or "refund"."""
        flags = self.transfer.flags
        if flags & PENDING:
            return "hold"
        if flags & POST:
            return "capture"
        return "refund" if flags & REVERSAL else "payment"

    @property
    def change(self) -> int:
        """Return what the line did to the balance: `amount`, or 0 for a hold."""
        return 0 if self.transfer.flags & PENDING else self.amount

    @property
    def balance(self) -> int:
        """Return posted credits minus posted debits, right after the transfer."""
        return self.credits_posted - self.debits_posted

    @property
    def counterparty(self) -> str:
        """Return the id of the other account."""
        return self.transfer.credit_account if self.is_debit else self.transfer.debit_account

    @property
    def transaction_id(self) -> str:
        """Return the id of the transaction that the transfer is a leg of, or ""."""
        return self.transfer.transaction_id

    @property
    def state(self) -> PendingStatus:
        """Return a hold's present state: "pending", "posted", "voided" or "expired". Any other line has ""."""
        return self.transfer.pending_status

    @property
    def held(self) -> int:
        """Return what a hold still reserves, without a sign. Any other line has 0."""
        return self.transfer.remaining or 0


class TransactionRecord(Struct, frozen=True):
    """A transaction in the ledger. A token that is limited to some accounts sees only the legs, conditions and balances
    of those accounts.

    balances: the balances of the legs' accounts right after the transaction, by account id.
    reverses: the id of the transaction that this one undid, or "".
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
        """Return whether debits equal credits, both posted and pending, as double-entry bookkeeping requires."""
        return self.debits_posted == self.credits_posted and self.debits_pending == self.credits_pending

    def in_decimal(self) -> dict[str, str | int]:
        """Return the totals for a reply, with the sums as decimal strings, because msgpack integers end at 2^64-1."""
        return {
            "currency": self.currency,
            "accounts": self.accounts,
            "debits_pending": str(self.debits_pending),
            "debits_posted": str(self.debits_posted),
            "credits_pending": str(self.credits_pending),
            "credits_posted": str(self.credits_posted),
        }


class Page[Item](Struct, frozen=True):
    """One page of a query's result.

    cursor: pass it in the next query to continue. It is empty on the last page.

    The work per page is bounded, so a page may have fewer items than the limit, even none, and still have a cursor. A
    page of one account's history has at most 256 items, and any other page of transfers at most 2,048. The clients'
    `iter_` methods follow the cursors for you.
    """

    items: list[Item]
    cursor: str = ""


class Change(Struct, frozen=True, omit_defaults=True, gc=False):
    """One event of the ledger's change feed. It is the same on every node, and never changes.

    sequence: numbers the events from 1 without a gap. After a `Loss`, the numbers of lost events are reused.
    cursor: pass it as `after` to continue with the next event. No other event ever has the same cursor.
    kind: one of the following. Skip kinds that you do not know, because later releases may add some.
        `account.opened`: `account` as it was opened.
        `account.frozen`, `account.unfrozen`: `account_id`, its `currency`, and the request's id as `freeze_id`. The
        kind, `freeze_only` and `freeze_reason` describe the account after the request, as in AccountRecord. So an
        unfreeze that leaves one direction frozen is an `account.frozen`. A limited token gets the id and the reason
        only if it is a controller's.
        `account.limit_set`, `account.metadata_set`: also the new `overdraft_limit`, or all of its new `metadata`.
        `transfer.made`, `transfer.reversed`, `hold.placed`, `hold.posted`, `hold.voided`: the new `transfer`.
        `hold.expired`: `transfer` is the hold.
        `hold.adjusted`: `transfer` is the ADJUST. It releases what the hold had reserved, and `hold.continued` follows.
        `hold.continued`: `transfer` reserves the rest of a hold after an adjustment or a partial capture.
        `transaction.made`: the `transaction`. It moves nothing itself: its legs are the events just before it.
        `admin.acted`: `act` is the sentence that `raftpay audit` shows.
    time: nanoseconds since the epoch. Imported events have their own times, so order events by `sequence`.
    by: the caller who caused the event, named as in TransferRecord, or "" for an expiry.
    balances: the balances right after the event, by account id, of each account that it opened or moved.
    is_linked: whether the next event belongs to the same chain or transaction.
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
    freeze_only: FreezeOnly = ""
    freeze_reason: str = ""
    freeze_id: str = ""

    @property
    def is_internal(self) -> bool:
        """Return whether this event is raftpay's own: an audit event, or a record of `raftpay pay` or `bench`."""
        if (transfer := self.transfer) is not None:
            return are_internal(transfer.currency, transfer.debit_account, transfer.credit_account)
        if self.transaction is not None:
            legs = self.transaction.legs
            return all(are_internal(leg.currency, leg.debit_account, leg.credit_account) for leg in legs)
        return bool(self.act) or are_internal(self.currency, self.account_id)


class Loss(Struct, frozen=True):
    """A data loss caused by a restore, promotion or recovery. The events after `rewind_to` are gone, and new events
    reuse their sequence numbers.

    rewind_to, sequence: the cursor and the sequence number of the last event that survived.
    time: payments after this time may have been lost. It is in nanoseconds since the epoch.
    lineage: the prefix of the cursors of later events. Each loss has a different one.
    """

    rewind_to: str
    sequence: int
    time: int
    lineage: str


class ChangePage(Struct, frozen=True, omit_defaults=True):
    """A page of consecutive events from the change feed.

    A page never splits a linked chain or a transaction, so it may have more events than the requested limit.

    cursor: pass it as `after` to get the next page. It is never empty, and may advance even if there are no items.
    is_end: whether the page reached the ledger's newest event.
    losses: all data losses that the ledger has had, oldest first.
    is_copy: whether the ledger is a test copy, whose events are not real.
    """

    items: list[Change]
    cursor: str
    is_end: bool
    losses: list[Loss] = []
    is_copy: bool = False


class AccountQuery(Struct, frozen=True, forbid_unknown_fields=True):
    """Asks for the transfers of one account, or for its balances after each of them.

    time_from, time_to: datetimes with a time zone, or nanoseconds since the epoch. The period ends just before a
    datetime as `time_to`, so that adjacent periods do not overlap. A number is the last nanosecond that is included.
    limit: items per page, 1 to 8,190.
    """

    account_id: Id
    time_from: QueryTime = 0
    time_to: QueryTime = TIME_MAX
    code: int | None = None
    direction: Direction = ""
    limit: int = 100
    newest_first: bool = False
    cursor: str = ""


class ActivityQuery(AccountQuery, frozen=True):
    """Asks for the activity of one account, newest first by default. The other fields are those of AccountQuery.

    limit: also counts the transfers that only void, adjust or continue a hold, so a page may have fewer lines.
    holds_only: selects the holds, whatever their state. `open_holds` finds those that are open without a search.
    """

    newest_first: bool = True
    holds_only: bool = False


# Default values are not encoded, which keeps a query short, and lets a later release add a field.
class TransferQuery(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Asks for the transfers that match every given field. A field that is None matches everything.

    time_from, time_to: as in AccountQuery.
    metadata: key-value pairs that each transfer must have. If your token is limited to some accounts, put the rarest
    pair first, because then only the reference, or else the first pair, is looked up in an index.
    """

    reference: str | None = None
    code: int | None = None
    currency: str | None = None
    time_from: QueryTime = 0
    time_to: QueryTime = TIME_MAX
    limit: int = 100
    newest_first: bool = False
    cursor: str = ""
    metadata: dict[str, str] | None = None


class HoldsQuery(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Asks for the open holds, in the order in which they were placed or last changed.

    account_id: selects the holds that debit or credit this account. An empty id selects all holds.
    """

    account_id: Id = ""
    limit: int = 100
    cursor: str = ""


class AccountsQuery(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Asks for the accounts whose id starts with `prefix` and that match every other given field, oldest first.

    metadata: key-value pairs that each account must have.
    """

    prefix: str = ""
    currency: str | None = None
    status: AccountStatus | None = None
    limit: int = 100
    cursor: str = ""
    reference: str | None = None
    metadata: dict[str, str] | None = None
