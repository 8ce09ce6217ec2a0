"""What an application gives to the outbox and gets back, and how a request is stored as text."""

from typing import Any, Final, Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raftpay import (
    Account,
    AccountFlag,
    OperatorAction,
    Outcome,
    Transaction,
    Transfer,
    TransferFlag,
    from_json,
    to_json,
)
from raftpay.errors import IdTaken as IdTaken
from raftpay.errors import OutboxError as OutboxError
from raftpay.model.fields import is_id
from raftpay.model.freezes import operate_complaint
from raftpay.model.types import ID_LENGTH_MAX, FreezeOnly

# An index of PostgreSQL takes about 2,700 bytes, and a character has up to four.
KEY_LENGTH_MAX: Final = 255
# An entry that has waited for longer needs a person. Usually no worker runs, or the ledger is down.
BACKLOG_S_MAX: Final = 60
# The results of entries that were given up after a loss: one that was still waiting, and one that was done.
GIVEN_UP: Final = "given_up"
LOST: Final = "lost"


class Freeze(Struct, frozen=True, omit_defaults=True):
    """A request to freeze the account `id`, or with `frozen=False` to unfreeze it. It needs the outbox's controller.

    only, reason: as for `Client.operate`. A freeze only adds to an earlier one.
    freeze_id: the request's own id, which is unique within the account. The entry takes effect once without it too.
        Give one if your code may add the request again, such as in a job that is repeated.
    """

    id: str
    frozen: bool = True
    only: FreezeOnly = ""
    reason: str = ""
    freeze_id: str = ""

    @property
    def action(self) -> OperatorAction:
        return OperatorAction.FREEZE if self.frozen else OperatorAction.UNFREEZE


type Request = Account | Transfer | Transaction | Freeze
type State = Literal["waiting", "done", "declined", "cancelled", "review", "lost"]
type EntryKind = Literal["request", "freeze", "event", "undo", "expiry"]


class OutboxEntry(Struct, frozen=True):
    """One row of the outbox, as it was when it was read.

    number: the row's primary key. key: entries with the same key are sent and handled in the order of their numbers.
    kind: "request" or "freeze" for what `add` has stored, and "event" or "undo" for the work of an event's handler.
    request_id: the id of the request or of a freeze's account, or the cursor of the event.
    state: "waiting" until the outcome is committed together with the handler's work, and then one of these.
        "done": the request is in effect.
        "declined": the ledger has refused it for funds, a limit, a condition or a freeze. It is safe to pay in
            another way.
        "cancelled": it was never carried out, because the entry that it needs was not, or a person gave it up.
        "review": a person must look at it and `resolve` it, because the ledger has refused it for any other reason,
            or the entry that it needs is in doubt. What it was meant to pay may be paid already.
        "lost": it was done, but a recovery of the ledger has lost it, and a person has given it up.
    result: the name of the ledger's result, such as "exceeds_credits".
    error, attempts: why a waiting entry has failed last, and how often it has failed.
    added_at, ledger_time: when it was added and when the ledger first carried it out or 0, in nanoseconds since 1970.
    amount: what a transfer has moved, reserved or released, or the sum of a transaction's legs. It is None until the
        ledger has carried the request out, and for a request that is no payment.
    outcome: the ledger's whole answer. It is not stored, so only the entry that a handler gets is sure to have it.
    """

    number: int
    key: str
    kind: EntryKind
    request_id: str
    body: str
    handler: str
    data_json: str
    added_at: int
    state: State = "waiting"
    result: str = ""
    error: str = ""
    attempts: int = 0
    ledger_time: int = 0
    amount: int | None = None
    outcome: Outcome[Any] | None = None

    @property
    def request(self) -> Request:
        """The request that was given to `add`. Raises OutboxError once the entry is pruned."""
        if not self.body:
            raise OutboxError(f"the entry of {self.request_id} is pruned, and has only its id, state and result left")
        return msgspec.json.decode(self.body, type=Freeze) if self.kind == "freeze" else from_json(self.body)

    @property
    def data(self) -> Any:
        """The JSON value that was given to `add`, or None. Pruning drops it."""
        return msgspec.json.decode(self.data_json)


class Health(Struct, frozen=True):
    """What to alert on.

    pause: why the outbox sends nothing after a loss, or "".
    waiting, oldest_s: how many entries wait, and for how long the oldest has waited.
    failing: the first 100 waiting entries whose last attempt has failed, each with its `error`.
    review: how many entries are in review.
    stalled: why the workers copy no events or no balances from the ledger, or "".
    """

    pause: str
    waiting: int
    oldest_s: float
    failing: list[OutboxEntry]
    review: int
    stalled: str

    @property
    def is_ok(self) -> bool:
        """False if anything needs a person, which includes an entry that has waited for over a minute."""
        return not (self.pause or self.failing or self.review or self.stalled or self.oldest_s > BACKLOG_S_MAX)


def encode(request: Request) -> str:
    """Return the request as text. Raises for one that cannot be sent, while its transaction can still roll back."""
    if isinstance(request, Freeze):
        if type(request.id) is not str or type(request.frozen) is not bool:
            raise OutboxError(f"found {request!r}, expected the id of an account and True or False")
        if complaint := operate_complaint(request.action, request.only, request.reason, request.freeze_id or None):
            raise OutboxError(": ".join(complaint))
        return msgspec.json.encode(request).decode()
    text = to_json(request)
    if not is_id(str(request.id)):
        raise OutboxError(
            f"id: found {request.id!r:.80}, expected 1 to {ID_LENGTH_MAX} printable ASCII characters without spaces"
        )
    if any(transfer.flags & TransferFlag.MAKER_ONLY for transfer in transfers_in(request)):
        raise OutboxError(
            f"{request.id}: the outbox takes no MAKER_ONLY hold, because any of its processes may send the hold, and "
            "any other its capture. Leave the flag out, or place and end the hold with one client"
        )
    flags = AccountFlag if isinstance(request, Account) else TransferFlag
    # Entries share requests to the ledger, so a linked one would be chained to a stranger's.
    if not isinstance(request, Transaction) and request.flags & flags.LINKED:
        raise OutboxError(f"{request.id}: the outbox takes no LINKED request. Add a Transaction instead")
    if not isinstance(request, Transaction) and request.flags & flags.IMPORTED:
        raise OutboxError(f"{request.id}: the outbox takes no IMPORTED request. Send it with the client instead")
    return text


def request_to_send(entry: OutboxEntry) -> Request:
    """Return the entry's request. A freeze without an id gets one that no other row has, even after a restore."""
    request = entry.request
    if isinstance(request, Freeze) and not request.freeze_id:
        return replace(request, freeze_id=f"outbox-{entry.added_at}-{entry.number}")
    return request


def check_key(key: str, argument: str = "key") -> str:
    if not (isinstance(key, str) and key.isprintable() and 0 < len(key) <= KEY_LENGTH_MAX):
        raise OutboxError(f"{argument}: found {key!r:.80}, expected printable text of 1 to {KEY_LENGTH_MAX} characters")
    return key


def transfers_in(request: Request | None) -> list[Transfer]:
    if isinstance(request, Transaction):
        return request.legs
    return [request] if isinstance(request, Transfer) else []
