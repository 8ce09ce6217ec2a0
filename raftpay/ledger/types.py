"""What goes into the ledger: the events of a command, as typed structs with a fixed msgpack layout.

The structs are encoded as msgpack arrays, with the fields in the order written here. New fields are only ever added at
the end with a default, so that entries of older releases stay readable. No rule lives here: a struct says that an
amount is an integer, the ledger says whether it is valid.
"""

import warnings
from datetime import date
from enum import IntEnum, IntFlag
from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct, StructMeta

# The newest version of commands, and the oldest that this release can still write while other nodes know no newer one.
# A version fixes what its commands do for ever: changing a rule takes a new version (see rules/transfers.py).
COMMAND_VERSION: Final = 6
COMMAND_VERSION_MIN: Final = 1
# The first version with callers, metadata, transactions, notes and the reasons of refusals.
CALLERS_VERSION: Final = 4
# The first version with settings.
SETTINGS_VERSION: Final = 5
# The first version with value dates and the flags from FORCED on.
CARDS_VERSION: Final = 5
# The first version in which a refund that was reversed can be made again. rules/transfers.py lists its other rules.
NET_REFUNDS_VERSION: Final = 6
# The first version whose leaders all refuse to back-date for a token that lacks the right.
BACKDATE_RIGHT_VERSION: Final = 6

AMOUNT_MAX: Final = 2**63 - 1
TIME_MAX: Final = 2**63 - 1
ID_LENGTH_MAX: Final = 64
CURRENCY_LENGTH_MAX: Final = 12
REFERENCE_LENGTH_MAX: Final = 140
CODE_MAX: Final = 65535
BATCH_EVENTS_MAX: Final = 8190
METADATA_PAIRS_MAX: Final = 16
METADATA_KEY_LENGTH_MAX: Final = 40
METADATA_VALUE_LENGTH_MAX: Final = 255
# As JSON in UTF-8.
METADATA_BYTES_MAX: Final = 8192
LEGS_MAX: Final = 256
CONDITIONS_MAX: Final = 16
# Of key and value together.
SETTING_BYTES_MAX: Final = 4096
SETTINGS_OF_KIND_MAX: Final = 4096
# Who makes every call on a cluster without TLS. No token can have this name.
LOCAL_CALLER: Final = "(local)"
# The account whose transfers are the record of acts (acts.py).
AUDIT_ACCOUNT: Final = "raftpay acts"

# Checked on decoding rather than by a result: a negative number has no meaning in these fields.
Unsigned = Annotated[int, Meta(ge=0)]
# What can be withheld from a limited payer: to end holds in its favour, and to change the metadata of its accounts.
# From any payer: to send value dates and imports, which change the figures of past days.
Right = Literal["capture", "metadata", "backdate"]
# What no role includes: FORCED transfers, for a payer for all accounts; storing a relay's positions, for a reader.
ExtraRight = Literal["force", "relay"]


class AccountFlag(IntFlag):
    """The rules for an account. Combine with `|`."""

    LINKED = 1
    """Opened together with the next account of the batch, or not at all."""
    DEBITS_MUST_NOT_EXCEED_CREDITS = 2
    """Cannot be overdrawn by more than its overdraft_limit: a customer's account."""
    CREDITS_MUST_NOT_EXCEED_DEBITS = 4
    """The mirror image, for an account that holds what others owe."""
    IMPORTED = 8
    """Imported from another ledger, with its own timestamp."""
    CLOSED = 16
    """Takes no transfers."""


class TransferFlag(IntFlag):
    """The kind of a transfer. Combine with `|`; docs/guides/ledger.md and cards.md have an example of each."""

    LINKED = 1
    """Takes effect together with the next transfer of the batch, or not at all."""
    PENDING = 2
    """Only reserves the amount, until it is posted, voided or expires."""
    POST_PENDING = 4
    """Posts what target_id reserved: all of it, or the given amount, releasing the rest."""
    VOID_PENDING = 8
    """Releases what target_id reserved."""
    BALANCING_DEBIT = 16
    """The amount is a maximum: as much as the debited account can give."""
    BALANCING_CREDIT = 32
    """The amount is a maximum: as much as the credited account can take."""
    CLOSING_DEBIT = 64
    """With PENDING: closes the debited account. Voiding reopens it."""
    CLOSING_CREDIT = 128
    """With PENDING: closes the credited account. Voiding reopens it."""
    IMPORTED = 256
    """Imported from another ledger, with its own timestamp."""
    REVERSAL = 512
    """Sends back target_id, a posted transfer: all of it, or the given amount."""
    MAKER_ONLY = 1024
    """With PENDING: only the token or certificate that made it may post or void it."""
    FORCED = 2048
    """A transfer, post or reversal that no limit or freeze declines. A post may exceed its hold. Needs a right."""
    KEEP_REST = 4096
    """With POST_PENDING: the rest stays reserved, under the same id and deadline."""
    ADJUST = 8192
    """Gives the hold target_id a new total (amount, with captures), a new deadline (timeout_s from now), or both."""
    TAKE_REST = 65536
    """Without an amount: empties the debit account, overdraft aside. With REVERSAL: sends back what is left."""


_LIMIT_FLAGS: Final = int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS | AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)
_LIMIT_POSITION: Final = 5


class _AccountMeta(StructMeta):
    """Warns of an explicit overdraft_limit of 0 that has no effect. Only the call can tell it from the default.

    A positional 0 that further positional arguments follow is a placeholder. Decoding does not come through here.
    """

    def __call__(cls, *args: object, **fields: object) -> Any:  # Any: an instance of cls
        account = super().__call__(*args, **fields)
        is_given = "overdraft_limit" in fields or len(args) == _LIMIT_POSITION + 1
        if (
            is_given
            and account.overdraft_limit == 0
            and isinstance(account.flags, int)
            and not account.flags & _LIMIT_FLAGS
        ):
            warnings.warn(
                "overdraft_limit=0 has no effect without a flag, so this account can be overdrawn without limit. Add "
                "flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS to forbid overdrafts, or leave overdraft_limit out",
                stacklevel=2,
            )
        return account


class Account(Struct, metaclass=_AccountMeta, frozen=True, array_like=True, gc=False):
    """A request to open an account.

    id: 1-64 printable ASCII characters without space.
    currency: 1-12 of A-Z 0-9 . _ -
    code: the user's category, 0-65535.
    flags: bits of AccountFlag.
    reference: up to 140 characters.
    overdraft_limit: minor units, how far below zero a DEBITS_MUST_NOT_EXCEED_CREDITS account may go. Without that flag
        there is no limit, and passing 0 gives a UserWarning.
    timestamp: 0, or with IMPORTED the account's own time in nanoseconds since the epoch.
    metadata: up to 16 pairs of strings, with keys of 1-40 characters and values of up to 255; 8 KiB in all.
    """

    id: str
    currency: str
    code: int = 0
    flags: Unsigned = 0
    reference: str = ""
    overdraft_limit: int = 0
    timestamp: Unsigned = 0
    metadata: dict[str, str] | None = None


class Transfer(Struct, frozen=True, array_like=True, gc=False):
    """A request to move money from one account to another.

    debit_account, credit_account: may be empty for a post or void (the target has them), must be empty for a reversal.
    amount: minor units; None means the target's (post, void, reversal, ADJUST), or TAKE_REST.
    currency: empty means that of the accounts.
    target_id: the transfer to post, void, adjust or reverse.
    timeout_s: with PENDING, seconds until it expires; 0 means never. With ADJUST, 0 keeps the deadline.
    timestamp: 0, or with IMPORTED the transfer's own time in nanoseconds since the epoch.
    metadata: as of an account. A post, void or reversal without any gets its target's.
    value_date: the day on which it counts, if not the day on which it is booked. Not in the future or a closed period.
        That of a reversal may not be before the day on which its target counts.
    """

    id: str
    debit_account: str
    credit_account: str
    amount: int | None
    code: int = 0
    flags: Unsigned = 0
    reference: str = ""
    currency: str = ""
    target_id: str = ""
    timeout_s: Unsigned = 0
    timestamp: Unsigned = 0
    metadata: dict[str, str] | None = None
    value_date: date | None = None


class Condition(Struct, frozen=True, array_like=True, gc=False):
    """Bounds on an account's balance after the legs of a transaction, in minor units. Give at least one.

    with_holds: the bounds must also hold however the account's open holds end.
    """

    account_id: str
    balance_min: int | None = None
    balance_max: int | None = None
    with_holds: bool = False


class Transaction(Struct, frozen=True, array_like=True):
    """A request to make several transfers, in any currencies, all or none.

    id: as of a transfer. Transfers, legs and transactions share one space of ids.
    legs: 1-256, applied in order; not LINKED or IMPORTED. Those with the id "" are named `ID/0`, `ID/1`, ... by their
        index, which must fit into 64 characters. All have the same value_date.
    conditions: up to 16.
    metadata: every leg gets these pairs too, unless it has the key itself.
    reverses: instead of legs, the id of a transaction to undo, from its last leg to its first.
    """

    id: str
    legs: list[Transfer] = []
    conditions: list[Condition] = []
    metadata: dict[str, str] | None = None
    reverses: str = ""

    @property
    def weight(self) -> int:
        """What it counts towards the 8,190 events of a request. A reversal may have any number of legs."""
        return len(self.legs) or LEGS_MAX


class OperatorAction(IntEnum):
    """What an operator may do to an account."""

    FREEZE = 1
    """Stop both sides. Pending transfers can still be voided and still expire."""
    UNFREEZE = 2
    """Allow transfers again."""
    SET_OVERDRAFT_LIMIT = 3
    """Change how far below zero it may go."""
    FORCE_OVERDRAFT_LIMIT = 4
    """The same, even below what it has drawn. Until it is within the limit again, new debits are declined."""


class CreateAccounts(Struct, frozen=True, array_like=True, tag=1):
    """by: here and in the other requests, the name of the caller. The leader appends it, since version 4."""

    events: list[Account]
    by: str = ""


class CreateTransfers(Struct, frozen=True, array_like=True, tag=2):
    events: list[Transfer]
    by: str = ""


class CreateTransactions(Struct, frozen=True, array_like=True, tag=6):
    """Since version 4."""

    events: list[Transaction]
    by: str = ""


class UpdateAccount(Struct, frozen=True, array_like=True, tag=7):
    """Sets keys of an account's metadata, and removes those with the value None. Since version 4."""

    account_id: str
    metadata: dict[str, str | None]
    by: str = ""


class Operate(Struct, frozen=True, array_like=True, tag=3):
    """An operator's action on one account. overdraft_limit is used only by those that set it."""

    action: OperatorAction
    account_id: str
    overdraft_limit: int = 0
    by: str = ""


class Access(Struct, frozen=True, array_like=True, tag=5):
    """What the bearer of a name may do. The ledger only keeps it, so that all nodes go by the same list.

    role: the value of an operations.Role; "" once access was taken back. A name is never used again after that.
        Since version 5, each right that is withheld follows it after " -", as in "payer -capture", and then each
        extra right after " +".
    token: the SHA-256 of the token by which its bearer is known; empty once access was taken back.
    accounts: the prefix of the only account ids that the role is good for; "" for all. Since version 4 it is kept
        when access is taken back, because it tells whose that name's holds are.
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
        return tuple(self.role.partition(" +")[0].split(" -")[1:])

    @property
    def extra(self) -> tuple[str, ...]:
        return tuple(self.role.split(" +")[1:])

    def with_extra(self, *rights: ExtraRight) -> "Access":
        return Access(self.name, " +".join((self.role, *sorted(set(rights)))), self.token, self.accounts)

    def without(self, *rights: Right) -> "Access":
        return Access(self.name, " -".join((self.role, *sorted(set(rights)))), self.token, self.accounts)


class SetSetting(Struct, frozen=True, array_like=True, tag=8):
    """Changes a setting (settings.py). Since version 5.

    value: empty removes it.
    expected: the value that it must have now, empty if it must not exist; None for any.
    """

    key: str
    value: bytes
    expected: bytes | None = None
    by: str = ""


class AuditEvent(Struct, frozen=True, array_like=True, tag=4):
    """Something other than a payment, done by somebody known by name. It is recorded if it succeeds. Since version 3.

    what: the act in words, for the record.
    change: None if it changes something outside the ledger.
    """

    by: str
    what: str
    change: Operate | Access | SetSetting | None = None


class SpendId(Struct, frozen=True, array_like=True, tag=10):
    """Only in a replay: the ledger had refused this id. result, place: as in receipts.Refusal."""

    id: str
    result: Unsigned
    place: Unsigned
    by: str


class Step(Struct, frozen=True, array_like=True):
    """What a replay makes again, whole or not at all.

    request: one chain, transaction or change, by its first maker. An UpdateAccount has the account's whole metadata.
    time: when a change to an account or an act was first made.
    expired: the ids of its holds whose time has run out, or of their last changes. These holds expire at once.
    day: the number of the day on which its transfers were first booked, or 0.
    """

    request: CreateAccounts | CreateTransfers | CreateTransactions | Operate | UpdateAccount | AuditEvent | SpendId
    time: Unsigned = 0
    expired: list[str] = []
    day: Unsigned = 0

    @property
    def transfers(self) -> list[Transfer]:
        if isinstance(self.request, CreateTransactions):
            return [leg for event in self.request.events for leg in event.legs]
        return self.request.events if isinstance(self.request, CreateTransfers) else []

    @property
    def weight(self) -> int:
        """How many timestamps it uses."""
        return len(self.request.events if isinstance(self.request, CreateAccounts) else self.transfers) or 1


class ReplaySteps(Struct, frozen=True, array_like=True, tag=9):
    """Brings back what a recovery has lost (replays.py). planned_at: ledger time. Since version 5."""

    steps: list[Step]
    planned_at: Unsigned
    by: str = ""

    @property
    def weight(self) -> int:
        return sum(step.weight for step in self.steps)


Request = (
    CreateAccounts
    | CreateTransfers
    | CreateTransactions
    | Operate
    | UpdateAccount
    | SetSetting
    | AuditEvent
    | ReplaySteps
)


class Command(Struct, frozen=True, array_like=True):
    """What one log entry asks of the ledger.

    time: nanoseconds since the epoch, given by the leader, later than every time in the log before it.
    requests: executed in order. Event i, counted over all requests of the command (an action or a transaction is one),
        gets time + i. Chains and the all-or-none rule of IMPORTED end with their request. A command without requests is
        a sweep.
    """

    time: Unsigned
    requests: list[Request]
