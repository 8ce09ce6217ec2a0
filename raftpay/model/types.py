"""The types that go into the ledger: commands, their requests, and the accounts and transfers in those requests.

A `Command` is one entry of the log, and has a list of requests. An *item* is one part of a request, such as an
`Account` or a `Transfer`. A request's field `by` names its caller, and its `tag` identifies its type in the log.

The structs are encoded as msgpack arrays, with the fields in the order written here. New fields are only ever added at
the end with a default, so that log entries of older releases stay readable. The structs check only types; rules/
decides whether the values are valid.
"""

from datetime import date
from enum import IntEnum, IntFlag
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, Self, TypedDict, Unpack

from msgspec import Meta, Struct, StructMeta

from raftpay.model import flags as bits

# This release can write commands of any version in this range. It uses an older one while some node needs it. The
# behaviour of a version never changes, so changing a rule takes a new version.
COMMAND_VERSION: Final = 8
COMMAND_VERSION_MIN: Final = 1
# This command version corrected three rules for transfers. Before it:
# 1. a post, void or reversal does not inherit its target's reference, and a reversal does not inherit its code;
# 2. an imported transfer may be dated before an expiry that is already in the ledger;
# 3. after an overflow, the transfer's id stays free, so a late retry can succeed once the pending sums have fallen.
CORRECTIONS_VERSION: Final = 2
# This command version added caller names, metadata, transactions, note rows, and stored reasons for refusals.
# It also added MAKER_ONLY and the rules of rules/permissions.py.
CALLERS_VERSION: Final = 4
# This command version added replicated settings.
SETTINGS_VERSION: Final = 5
# This command version added value dates and the flags FORCED, KEEP_REST, ADJUST and TAKE_REST.
CARDS_VERSION: Final = 5
# From this command version on:
# 1. reversing a refund makes its amount refundable again (tables/reversed_amounts.py);
# 2. a reversal must not have a value date before the day on which its target counts;
# 3. if a replay had to drop a transfer's value date, a retry with that date still gets EXISTS;
# 4. a partial refund is marked as partial if an earlier refund of the same transfer was reversed.
NET_REFUNDS_VERSION: Final = 6
# From this command version on, even an open hold of amount 0 prevents its accounts from being closed permanently.
ZERO_HOLDS_VERSION: Final = 6
# From this command version on, a token can lack the "backdate" right, and every leader enforces that.
BACKDATE_RIGHT_VERSION: Final = 6
# From this command version on, each row of the audit log says in a structured form what it changed (audit.py).
AUDIT_SUBJECTS_VERSION: Final = 6
# From this command version on, a token can expire, and the ledger records when it was granted.
TOKEN_EXPIRY_VERSION: Final = 6
# Once a ledger has applied a command of this version, its snapshots may use table files.
TABLE_FILES_VERSION: Final = 6
# From this version on, a segment of history also ends once enough accounts have been opened in it, even with few rows.
ACCOUNT_SEGMENTS_VERSION: Final = 6
# This command version added FreezeAccount, and changed nothing else.
FREEZE_VERSION: Final = 7
# This command version added ChangeFreeze. From it on:
# 1. a freeze only adds to an earlier one, instead of replacing it (rules/freezes.py);
# 2. a limited caller cannot post a hold on an account of its own whose debits are frozen.
FREEZE_IDS_VERSION: Final = 8
# This command version added SenderReplay and ExpireHold.
SENDER_REPLAYS_VERSION: Final = 8

AMOUNT_MAX: Final = 2**63 - 1
TIME_MAX: Final = 2**63 - 1
ID_LENGTH_MAX: Final = 64
CURRENCY_LENGTH_MAX: Final = 12
REFERENCE_LENGTH_MAX: Final = 140
FREEZE_REASON_LENGTH_MAX: Final = 140
CODE_MAX: Final = 65535
BATCH_ITEMS_MAX: Final = 8190
METADATA_PAIRS_MAX: Final = 16
METADATA_KEY_LENGTH_MAX: Final = 40
METADATA_VALUE_LENGTH_MAX: Final = 255
# This limit applies to the metadata encoded as JSON in UTF-8.
METADATA_BYTES_MAX: Final = 8192
LEGS_MAX: Final = 256
CONDITIONS_MAX: Final = 16
# This limit applies to a setting's key and value together.
SETTING_BYTES_MAX: Final = 4096
# The most settings of one kind. The kind is the first part of a setting's key, such as "unit".
SETTINGS_OF_KIND_MAX: Final = 4096
# On a cluster without TLS, every call is recorded under this caller name. No token can have this name.
LOCAL_CALLER: Final = "(local)"
# The audit log is stored as transfers of this account (rules/admin_actions.py).
AUDIT_ACCOUNT: Final = "raftpay acts"
# The key prefix of the settings that store the decimal places of custom currencies (money/units.py).
UNIT_SETTINGS: Final = "unit/"

# The decoder rejects a negative value in fields of this type, so the rules need no result for that case.
Unsigned = Annotated[int, Meta(ge=0)]
# A time in a query is in nanoseconds since the epoch. A client also takes a datetime there, and converts it.
# An id is a string. A client also takes a UUID there, and sends its text.
if TYPE_CHECKING:
    Id = str | Any
    QueryTime = int | Any
    UnsignedQueryTime = int | Any
else:
    Id = str
    QueryTime = int
    UnsignedQueryTime = Unsigned
# The rights that can be withheld from a payer's token. The first two concern only payers limited to an account prefix.
# - "capture": ending holds that are in the payer's favour.
# - "metadata": changing the metadata of the payer's accounts.
# - "backdate": sending value dates and imports, which change the figures of past days.
Right = Literal["capture", "metadata", "backdate"]
# No role includes these rights, so they must be granted explicitly. "force" lets a payer send FORCED transfers, unless
# it is limited to an account prefix. "relay" lets a reader store a relay's position in the change feed.
ExtraRight = Literal["force", "relay"]
# A payer that is limited to an account prefix gets these rights only if its grant names them.
OptionalRight = Literal["metadata", "backdate"]
# The one direction that a freeze stops, or that an unfreeze allows again. "" stands for both.
FreezeOnly = Literal["", "debits", "credits"]


class AccountFlag(IntFlag):
    """Flags that set the rules for an account. Combine them with `|`."""

    LINKED = bits.LINKED
    """Opened together with the next account of the batch, or not at all."""
    DEBITS_MUST_NOT_EXCEED_CREDITS = bits.LIMITS_DEBITS
    """Cannot be overdrawn by more than its overdraft_limit: a customer's account."""
    CREDITS_MUST_NOT_EXCEED_DEBITS = bits.LIMITS_CREDITS
    """Its balance cannot rise above zero: an account for what others owe you, such as a loan."""
    IMPORTED = bits.OPENED_IMPORTED
    """Imported from another ledger, with its own timestamp."""
    CLOSED = bits.OPENED_CLOSED
    """Takes no transfers."""


class TransferFlag(IntFlag):
    """Flags that set the kind of a transfer. Combine them with `|`. The guides have an example of each."""

    LINKED = bits.LINKED
    """Takes effect together with the next transfer of the batch, or not at all."""
    PENDING = bits.PENDING
    """Only reserves the amount, until it is posted, voided or expires."""
    POST_PENDING = bits.POST
    """Posts what target_id reserved: all of it, or the given amount, releasing the rest."""
    VOID_PENDING = bits.VOID
    """Releases what target_id reserved."""
    BALANCING_DEBIT = bits.BALANCING_DEBIT
    """The amount is a maximum: as much as the debited account can give."""
    BALANCING_CREDIT = bits.BALANCING_CREDIT
    """The amount is a maximum: as much as the credited account can take."""
    CLOSING_DEBIT = bits.CLOSING_DEBIT
    """With PENDING: closes the debited account. Voiding reopens it."""
    CLOSING_CREDIT = bits.CLOSING_CREDIT
    """With PENDING: closes the credited account. Voiding reopens it."""
    IMPORTED = bits.IMPORTED
    """Imported from another ledger, with its own timestamp."""
    REVERSAL = bits.REVERSAL
    """Sends back target_id, a posted transfer: all of it, or the given amount."""
    MAKER_ONLY = bits.MAKER_ONLY
    """With PENDING: only the token or certificate that made it may post or void it."""
    FORCED = bits.FORCED
    """A transfer, post or reversal that ignores limits and freezes, and may exceed its hold. Needs the force right."""
    KEEP_REST = bits.KEEP_REST
    """With POST_PENDING: the rest stays reserved, under the same id and deadline."""
    ADJUST = bits.ADJUST
    """Changes the hold target_id: amount is its new total including captures, and timeout_s counts from now."""
    TAKE_REST = bits.TAKE_REST
    """Takes no amount. Moves the debit account's unreserved balance, or with REVERSAL what is not yet refunded."""


# The index of `overdraft_limit` among the fields of Account.
_LIMIT_POSITION: Final = 5


class _AccountMeta(StructMeta):
    """Raises ValueError when an Account is given overdraft_limit=0 although its flags set no limit.

    Only a metaclass can tell an explicit 0 from the default. It does not raise when an Account is decoded, or if the 0
    is passed by position and is not the last argument, as in a copy.
    """

    def __call__(cls, *args: object, **fields: object) -> Any:
        account = super().__call__(*args, **fields)
        is_given = "overdraft_limit" in fields or len(args) == _LIMIT_POSITION + 1
        is_given_zero = is_given and account.overdraft_limit == 0
        if is_given_zero and isinstance(account.flags, int) and not account.flags & bits.LIMITS:
            raise ValueError(
                "overdraft_limit: found 0 without a flag, which would set no limit at all. To forbid overdrafts, add "
                "flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS. To allow any overdraft, leave overdraft_limit out"
            )
        return account


class Account(Struct, metaclass=_AccountMeta, frozen=True, array_like=True, gc=False):
    """A request to open an account.

    id: 1-64 printable ASCII characters without spaces. Any `Id` is a string, or a UUID that stands for its text.
    currency: 1-12 characters from A-Z, 0-9, period, underscore and hyphen.
    code: a category of your choice, from 0 to 65535. It is not a balance: every account opens with 0.
    flags: a combination of AccountFlag bits.
    reference: free text of up to 140 characters.
    overdraft_limit: how far below zero a DEBITS_MUST_NOT_EXCEED_CREDITS account may go, in minor units. Without that
    flag there is no limit, and passing 0 raises ValueError.
    timestamp: 0, or with IMPORTED the account's original time in nanoseconds since the epoch.
    metadata: up to 16 pairs of strings, with keys of 1-40 characters and values of up to 255, and 8 KiB in all.
    """

    id: Id
    currency: str
    code: int = 0
    flags: Unsigned = 0
    reference: str = ""
    overdraft_limit: int = 0
    timestamp: Unsigned = 0
    metadata: dict[str, str] | None = None


class TransferDetails(TypedDict, total=False):
    """The optional fields of a Transfer that `hold`, `capture`, `void` and `refund` accept as keywords."""

    code: int
    reference: str
    currency: str
    metadata: dict[str, str] | None
    value_date: date | None


class Transfer(Struct, frozen=True, array_like=True, gc=False):
    """A request to move money from one account to another.

    debit_account, credit_account: may be empty for a post or void, which take them from the target. They must be empty
    for a reversal.
    amount: the amount in minor units. For a post, void, reversal or ADJUST, None means the target's amount. TAKE_REST
    requires None.
    currency: if empty, the currency of the accounts is used.
    target_id: the id of the transfer to post, void, adjust or reverse.
    timeout_s: with PENDING, the seconds until the hold expires, where 0 means never. With ADJUST, 0 keeps the deadline.
    timestamp: 0, or with IMPORTED the transfer's original time in nanoseconds since the epoch.
    metadata: has the same limits as an account's. A post, void or reversal without metadata inherits its target's.
    value_date: the day on which the transfer counts, if that is not the day of booking. It must not be in the future or
    in a closed period. A reversal must not count on an earlier day than its target.
    """

    id: Id
    debit_account: Id
    credit_account: Id
    amount: int | None
    code: int = 0
    flags: Unsigned = 0
    reference: str = ""
    currency: str = ""
    target_id: Id = ""
    timeout_s: Unsigned = 0
    timestamp: Unsigned = 0
    metadata: dict[str, str] | None = None
    value_date: date | None = None

    @classmethod
    def hold(
        cls,
        id: Id,
        debit_account: Id,
        credit_account: Id,
        amount: int,
        *,
        timeout_s: int,
        flags: int = 0,
        **details: Unpack[TransferDetails],
    ) -> Self:
        """Return a request to reserve an amount. The hold expires after `timeout_s` seconds, or never if that is 0.

        flags: any further flags, such as MAKER_ONLY.
        """
        return cls(
            id, debit_account, credit_account, amount, flags=flags | bits.PENDING, timeout_s=timeout_s, **details
        )

    @classmethod
    def capture(
        cls,
        id: Id,
        hold_id: Id,
        amount: int | None = None,
        *,
        keep_rest: bool = False,
        forced: bool = False,
        **details: Unpack[TransferDetails],
    ) -> Self:
        """Return a request to pay all of a hold, or `amount` of it. The rest is released, unless `keep_rest` is set.

        With `forced`, the amount may exceed the hold, and no limit or freeze declines it.
        """
        flags = bits.POST | (bits.KEEP_REST if keep_rest else 0) | (bits.FORCED if forced else 0)
        return cls(id, "", "", amount, flags=flags, target_id=hold_id, **details)

    @classmethod
    def void(cls, id: Id, hold_id: Id, **details: Unpack[TransferDetails]) -> Self:
        """Return a request to release what a hold still reserves."""
        return cls(id, "", "", None, flags=bits.VOID, target_id=hold_id, **details)

    @classmethod
    def refund(
        cls,
        id: Id,
        transfer_id: Id,
        amount: int | None = None,
        *,
        forced: bool = False,
        **details: Unpack[TransferDetails],
    ) -> Self:
        """Return a request to send back all of a transfer or capture, or `amount` of it.

        With `forced`, no limit or freeze declines it.
        """
        flags = bits.REVERSAL | (bits.FORCED if forced else 0)
        return cls(id, "", "", amount, flags=flags, target_id=transfer_id, **details)


class Condition(Struct, frozen=True, array_like=True, gc=False):
    """Bounds that an account's balance must meet after the legs of a transaction, in minor units. Give at least one.

    with_holds: if True, the balance must stay within the bounds whichever of the account's open holds are posted later.
    """

    account_id: Id
    balance_min: int | None = None
    balance_max: int | None = None
    with_holds: bool = False


class Transaction(Struct, frozen=True, array_like=True):
    """A request to make several transfers atomically, in any currencies.

    id: has the same form as a transfer id. Transfers, legs and transactions share one namespace of ids.
    legs: 1-256 transfers, which are applied in order. They must not be LINKED or IMPORTED, and must all have the same
    value_date. Legs with an empty id get the ids `ID/0`, `ID/1`, ..., which must fit into 64 characters.
    conditions: up to 16 bounds on balances.
    metadata: every leg gets these pairs too, unless the leg has the same key itself.
    reverses: instead of legs, the id of a transaction to undo, from its last leg to its first.
    """

    id: Id
    legs: list[Transfer] = []
    conditions: list[Condition] = []
    metadata: dict[str, str] | None = None
    reverses: Id = ""

    @property
    def weight(self) -> int:
        """Return how much of a request's limit of 8,190 items this uses: one per leg, or 256 for a reversal."""
        return len(self.legs) or LEGS_MAX


class OperatorAction(IntEnum):
    """An action that an operator can take on an account."""

    FREEZE = 1
    """Stop both sides, or `only` one. Pending transfers can still be voided and still expire."""
    UNFREEZE = 2
    """Allow transfers again, on both sides or `only` one."""
    SET_OVERDRAFT_LIMIT = 3
    """Change how far below zero it may go."""
    FORCE_OVERDRAFT_LIMIT = 4
    """The same, even below what it has drawn. Until it is within the limit again, new debits are declined."""


class CreateAccounts(Struct, frozen=True, array_like=True, tag=1):
    """A request to open accounts. `by` is the caller's name, which the leader adds from command version 4 on."""

    items: list[Account]
    by: str = ""


class CreateTransfers(Struct, frozen=True, array_like=True, tag=2):
    """A request to make transfers."""

    items: list[Transfer]
    by: str = ""


class CreateTransactions(Struct, frozen=True, array_like=True, tag=6):
    """A request to make atomic multi-leg transactions. It exists since command version 4."""

    items: list[Transaction]
    by: str = ""


class RepeatTransfers(CreateTransfers, frozen=True, array_like=True, tag=11):
    """Transfers that a client sends again after data loss. A refused id stays usable. It exists since version 6."""


class RepeatTransactions(CreateTransactions, frozen=True, array_like=True, tag=12):
    """Transactions that a client sends again after data loss. A refused id stays usable."""


class UpdateAccount(Struct, frozen=True, array_like=True, tag=7):
    """A request to set keys of an account's metadata, where None removes a key. It exists since command version 4."""

    account_id: str
    metadata: dict[str, str | None]
    by: str = ""


class Operate(Struct, frozen=True, array_like=True, tag=3):
    """A request to set an account's overdraft limit. Before ChangeFreeze, it also froze and unfroze accounts."""

    action: OperatorAction
    account_id: str
    overdraft_limit: int = 0
    by: str = ""


class FreezeAccount(Struct, frozen=True, array_like=True, tag=13):
    """A freeze with a direction or a reason, as the change of an AuditEvent in command version 7."""

    account_id: str
    only: FreezeOnly
    reason: str


class ChangeFreeze(Struct, frozen=True, array_like=True, tag=14):
    """A freeze or an unfreeze, as the change of an AuditEvent. It exists since command version 8.

    id: has the form of a transfer's id, but needs to be unique only within the account.
    """

    account_id: str
    id: str
    is_freeze: bool
    only: FreezeOnly = ""
    reason: str = ""


class Access(Struct, frozen=True, array_like=True, tag=5):
    """An entry of the access list, which says what a named caller may do. It is replicated so that all nodes agree.

    role: the value of a protocol.Role, or "" once access is revoked. A revoked name is never used again. Since command
    version 5, the role may be followed by withheld rights and then by extra rights, as in "payer -backdate +force".
    Since command version 6, an expiry in nanoseconds of ledger time may come before those rights, as in
    "payer @1800000000000000000 -backdate".
    token: the SHA-256 of the caller's token, or empty once access is revoked.
    accounts: the prefix of the account ids that the caller is limited to, or "" for all accounts. Since command version
    4 the prefix is kept after a revocation, because it decides who may end that caller's holds.
    """

    name: str
    role: str
    token: bytes = b""
    accounts: str = ""

    @property
    def plain_role(self) -> str:
        return self.role.partition(" ")[0]

    @property
    def withheld(self) -> tuple[str, ...]:
        """Return the rights that are withheld: ("backdate",) for the role "payer -backdate +force"."""
        return tuple(self.role.partition(" +")[0].split(" -")[1:])

    @property
    def extra(self) -> tuple[str, ...]:
        """Return the extra rights: ("force",) for the role "payer -backdate +force"."""
        return tuple(self.role.split(" +")[1:])

    @property
    def expires_at(self) -> int:
        """Return the ledger time from which this access is no longer valid, or 0 if it does not expire."""
        return int(self.role.partition(" @")[2].partition(" ")[0]) if self.has_expiry else 0

    @property
    def has_expiry(self) -> bool:
        return " @" in self.role

    def until(self, expires_at: int) -> Access:
        """Return a copy that expires at this ledger time."""
        plain, space, rights = self.role.partition(" ")
        return Access(self.name, f"{plain} @{expires_at}{space}{rights}", self.token, self.accounts)

    def with_extra(self, *rights: ExtraRight) -> Access:
        """Return a copy with these extra rights."""
        return Access(self.name, " +".join((self.role, *sorted(set(rights)))), self.token, self.accounts)

    def without(self, *rights: Right) -> Access:
        """Return a copy with these rights withheld. Call it before `with_extra`, because withheld rights come first."""
        return Access(self.name, " -".join((self.role, *sorted(set(rights)))), self.token, self.accounts)


class SetSetting(Struct, frozen=True, array_like=True, tag=8):
    """A request to change a replicated setting (tables/settings.py). It exists since command version 5.

    value: the new value. An empty value removes the setting.
    expected: the value that the setting must have now. Empty means that it must not exist, and None accepts any value.
    """

    key: str
    value: bytes
    expected: bytes | None = None
    by: str = ""


class AuditEvent(Struct, frozen=True, array_like=True, tag=4):
    """An admin action by a named caller, which is written to the audit log if it succeeds. It exists since version 3.

    what: the description of the action for the audit log. It is only shown to people.
    change: the change to make in the ledger, or None if the action changes only something outside the ledger.
    """

    by: str
    what: str
    change: Operate | FreezeAccount | ChangeFreeze | Access | SetSetting | None = None


class SpendId(Struct, frozen=True, array_like=True, tag=10):
    """Part of a replay after data loss: marks a transfer id as refused again, so that it can never succeed.

    `result` is the number of the original CreateTransferResult. `place` is the failed leg or condition, from 1, or 0.
    """

    id: str
    result: Unsigned
    place: Unsigned
    by: str


class ExpireHold(Struct, frozen=True, array_like=True, tag=15):
    """Part of a replay after data loss: expires a hold, if it is open and still has the deadline that `set_by` gave it.

    `set_by` is the id of the transfer that placed or adjusted the hold. It exists since command version 8.
    """

    set_by: str
    hold_id: str
    by: str


class Step(Struct, frozen=True, array_like=True):
    """One operation that was lost in a recovery, and that a replay applies again atomically.

    request: one linked chain, transaction or change, with its original caller. An UpdateAccount carries the account's
    complete metadata.
    time: the original time of an account change or an admin action.
    expired: names the holds that expired in the lost ledger, and that the replay therefore expires at once. Each is
    named by the id of the transfer in this step that placed the hold or changed it last.
    day: the day on which the step's transfers were originally booked, in days since 1970-01-01, or 0 for none.
    """

    request: (
        CreateAccounts
        | CreateTransfers
        | CreateTransactions
        | Operate
        | UpdateAccount
        | AuditEvent
        | SpendId
        | ExpireHold
    )
    time: Unsigned = 0
    expired: list[str] = []
    day: Unsigned = 0

    @property
    def transfers(self) -> list[Transfer]:
        if isinstance(self.request, CreateTransactions):
            return [leg for item in self.request.items for leg in item.legs]
        return self.request.items if isinstance(self.request, CreateTransfers) else []

    @property
    def weight(self) -> int:
        """Return the number of items in this step: one per account or transfer, and at least one."""
        return len(self.request.items if isinstance(self.request, CreateAccounts) else self.transfers) or 1


class ReplaySteps(Struct, frozen=True, array_like=True, tag=9):
    """A request to apply again the operations that a recovery has lost (rules/replays.py). It exists since version 5.

    planned_at: the ledger's time when the steps were planned.
    """

    steps: list[Step]
    planned_at: Unsigned
    by: str = ""

    @property
    def weight(self) -> int:
        return sum(step.weight for step in self.steps)


class SenderReplay(ReplaySteps, frozen=True, array_like=True, tag=16):
    """A replay of the caller's own requests, which is trusted less than an operator's. It exists since version 8.

    may_force: whether the caller may send FORCED transfers. `planned_at` is not used.
    """

    may_force: bool = False


Request = (
    CreateAccounts
    | CreateTransfers
    | CreateTransactions
    | RepeatTransfers
    | RepeatTransactions
    | Operate
    | UpdateAccount
    | SetSetting
    | AuditEvent
    | ReplaySteps
    | SenderReplay
)


class Command(Struct, frozen=True, array_like=True):
    """The content of one log entry: the requests that the ledger is to execute, and their time.

    time: the leader's time in nanoseconds since the epoch. It is later than every earlier time in the log.
    requests: these are executed in order. Item i, counted over all requests, gets the timestamp time + i. An admin
    action or a transaction counts as one item. A linked chain cannot span two requests, and each request is separately
    either all IMPORTED or not at all. A command without requests only expires the holds that are due.
    """

    time: Unsigned
    requests: list[Request]
