"""The table of the queries that need nothing but the ledger, for service.py and for the in-memory ledger of tests.

`QUERIES` maps each operation to a `LedgerQuery`. Most queries return `Slices`: a generator that yields between short
steps, and finally returns the reply.

This module and what it imports must work without the server's libraries.
"""

from collections.abc import Callable
from operator import attrgetter
from typing import Any, Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.slices import UNLIMITED_MEMORY, QueryMemory, Slices
from raftpay.core.replica.epochs import Epoch
from raftpay.core.replica.losses import described_losses
from raftpay.model import ChangePage, protocol
from raftpay.model.money.units import units_in
from raftpay.model.protocol import Operation, Operations
from raftpay.server.queries import query_replies
from raftpay.server.queries.change_feed import changes_after, pre_encode
from raftpay.server.queries.lineage import anonymous, describe_lineage, limited_to
from raftpay.server.queries.query_replies import LookupReply
from raftpay.server.writes.account_scope import AccountsUsed, is_visible_to, without_freeze_details
from raftpay.support.wire.rpc import MESSAGE_BYTES_MAX


class QueryContext(Struct, frozen=True):
    """What a query needs to know besides the ledger: the node's position in the log, and who is asking."""

    # The index of the last log entry that the node has applied.
    index: int
    epoch: Epoch = Epoch()
    founding_id: int = 0
    # `name` is the caller's name, and `prefix` the account prefix that it is limited to ("" for all accounts).
    name: str = ""
    prefix: str = ""
    reply_bytes_max: int = MESSAGE_BYTES_MAX
    # False for a monitor or an admin, who may not read payments.
    is_reader: bool = True
    sees_freeze_details: bool = True
    memory: QueryMemory = UNLIMITED_MEMORY


# A query function returns the reply, or a generator that computes the reply in short steps. It must have no side
# effects, because the simulator runs it again. The request is Any because each operation has its own type.
QueryFunction = Callable[[Ledger, QueryContext, Any], object]


class LedgerQuery(NamedTuple):
    """Describes one query.

    `answer` computes the reply. `uses` lists the accounts that a caller limited to an account prefix must own. `rows`
    returns the most rows that the query loads. If `rows` is None, the query always counts as heavy.
    """

    answer: QueryFunction
    uses: AccountsUsed
    rows: Callable[[Any], int] | None = None


def changes_page(ledger: Ledger, context: QueryContext, request: protocol.ChangesRequest) -> Slices[ChangePage]:
    page = yield from changes_after(
        ledger, request, context.epoch, context.founding_id, context.prefix, memory=context.memory
    )
    return (yield from pre_encode(replace(page, items=_as_seen(page.items, context))))


def _as_seen[Record](records: list[Record], context: QueryContext) -> list[Record]:
    """Return these accounts or events as the caller may see them."""
    return records if context.sees_freeze_details else list(map(without_freeze_details, records))


def _accounts(ledger: Ledger, context: QueryContext, request: protocol.LookupRequest) -> Slices[object]:
    return _as_seen((yield from _lookup(ledger, context, request).accounts()), context)


def _account_page(ledger: Ledger, context: QueryContext, request: protocol.AccountsRequest) -> Slices[object]:
    # With `is_limited`, the cursor of a search by reference or metadata points only at a matching account.
    page = yield from ledger.queries.list_accounts(request.query, is_limited=bool(context.prefix))
    return replace(page, items=_as_seen(page.items, context))


def _losses(ledger: Ledger, context: QueryContext, _: object) -> list[protocol.LossInfo]:
    return described_losses(context.epoch, ledger.settings)


def _lineage(ledger: Ledger, context: QueryContext, request: protocol.LineageRequest) -> protocol.LineageInfo:
    info = describe_lineage(ledger, context.epoch, context.founding_id)
    if not context.is_reader:
        return replace(info, losses=[anonymous(loss) for loss in info.losses])
    if context.prefix:
        ids = sorted(request.concerning)
        return replace(info, losses=[limited_to(loss, ledger, context.prefix, ids) for loss in info.losses])
    return info


def _trial_balance(ledger: Ledger, context: QueryContext, _: object) -> Slices[object]:
    lines = yield from ledger.queries.trial_balance()
    return {"index": context.index, "totals": [line.in_decimal() for line in lines]}


def _lookup(ledger: Ledger, context: QueryContext, request: protocol.LookupRequest) -> LookupReply:
    return LookupReply(ledger, request.ids, context.prefix, context.reply_bytes_max, context.memory)


def _transfers(ledger: Ledger, context: QueryContext, request: protocol.LookupRequest) -> object:
    if (found := ledger.queries.try_transfers(request.ids)) is not None:
        records, completion = found
        if not context.prefix or all(is_visible_to(record, context.prefix) for record in records):
            return completion or records
    return _lookup(ledger, context, request).transfers()


def _freeze_times(ledger: Ledger, _: QueryContext, request: protocol.FreezesRequest) -> Slices[list[int | None]]:
    notes = yield from ledger.queries.freeze_notes(request.freezes)
    return [None if note is None else note.time for note in notes]


def _balance_with_currency(ledger: Ledger, context: QueryContext, request: protocol.BalanceAt) -> Slices[object]:
    balance = yield from ledger.queries.balance_at(request.account_id, request.time)
    return None if balance is None else (balance, ledger.queries.currency_of(request.account_id))


def _page_rows(request: protocol.HistoryRequest) -> int:
    return request.query.limit


def _accounts_in(*fields: str) -> AccountsUsed:
    """Return a function that lists the account ids in these fields of a request. A field may be a dotted path."""
    return lambda request: [attrgetter(field)(request) for field in fields]


# Values for `uses`: the accounts that a caller limited to an account prefix must own to send the query. NO_ACCOUNT lets
# any caller send it, which is right if the answer leaves out other callers' accounts. ALL_ACCOUNTS lets no such
# caller send it.
ALL_ACCOUNTS = None
NO_ACCOUNT = _accounts_in()
NAMED_ACCOUNT = _accounts_in("account_id")
_QUERIED_ACCOUNT = _accounts_in("query.account_id")

QUERIES: Final[dict[Operation[Any, Any], LedgerQuery]] = {  # The types are Any because they vary by operation.
    Operations.units: LedgerQuery(lambda ledger, *_: units_in(ledger.settings), NO_ACCOUNT, lambda _: 0),
    Operations.lookup_accounts: LedgerQuery(_accounts, lambda request: request.ids, lambda request: len(request.ids)),
    Operations.lookup_transfers: LedgerQuery(_transfers, NO_ACCOUNT, lambda request: len(request.ids)),
    Operations.lookup_transactions: LedgerQuery(lambda *args: _lookup(*args).transactions(), NO_ACCOUNT),
    # Only a limited caller's name is passed. It then sees only the refusals of callers with the same prefix.
    Operations.lookup_refusals: LedgerQuery(
        lambda ledger, context, params: ledger.queries.lookup_refusals(
            params.ids, context.name if context.prefix else None
        ),
        NO_ACCOUNT,
        lambda request: len(request.ids),
    ),
    Operations.lookup_freezes: LedgerQuery(
        _freeze_times,
        lambda request: (account_id for account_id, _ in request.freezes),
        lambda request: len(request.freezes),
    ),
    Operations.audit_subjects: LedgerQuery(
        lambda ledger, context, params: ledger.queries.audit_subjects(params.ids, context.prefix),
        NO_ACCOUNT,
        lambda request: len(request.ids),
    ),
    Operations.account_transfers: LedgerQuery(
        lambda ledger, _, params: ledger.queries.account_transfers(params.query), _QUERIED_ACCOUNT, _page_rows
    ),
    Operations.account_balances: LedgerQuery(
        lambda ledger, _, params: ledger.queries.account_balances(params.query), _QUERIED_ACCOUNT, _page_rows
    ),
    Operations.account_activity: LedgerQuery(
        lambda ledger, _, params: ledger.queries.account_activity(params.query), _QUERIED_ACCOUNT, _page_rows
    ),
    Operations.balance_at: LedgerQuery(
        lambda ledger, _, params: ledger.queries.balance_at(params.account_id, params.time), NAMED_ACCOUNT, lambda _: 1
    ),
    Operations.balance_with_currency: LedgerQuery(_balance_with_currency, NAMED_ACCOUNT, lambda _: 1),
    Operations.query_transfers: LedgerQuery(
        lambda ledger, context, params: ledger.queries.query_transfers(params.query, context.prefix), NO_ACCOUNT
    ),
    Operations.open_holds: LedgerQuery(
        lambda ledger, context, params: ledger.queries.open_holds(params.query, context.prefix),
        lambda params: filter(None, [params.query.account_id]),
    ),
    Operations.list_accounts: LedgerQuery(_account_page, _accounts_in("query.prefix")),
    Operations.trial_balance: LedgerQuery(_trial_balance, ALL_ACCOUNTS),
    # These two take the lineage, so that they can refuse a position that was given out before a loss of data.
    Operations.balances: LedgerQuery(
        lambda ledger, context, params: query_replies.sum_part(ledger, context.epoch.lineage, params),
        lambda request: [request.query.account_id or request.query.prefix],
    ),
    Operations.value_transfers: LedgerQuery(
        lambda ledger, context, params: query_replies.value_transfers(ledger, context.epoch.lineage, params.query),
        _QUERIED_ACCOUNT,
    ),
    Operations.related_transfers: LedgerQuery(
        lambda ledger, context, params: ledger.queries.related_transfers(params.transfer_id, context.prefix), NO_ACCOUNT
    ),
    Operations.lineage: LedgerQuery(_lineage, NO_ACCOUNT, lambda request: len(request.concerning)),
    Operations.losses: LedgerQuery(_losses, ALL_ACCOUNTS, lambda _: 0),
    Operations.period: LedgerQuery(lambda ledger, *_: query_replies.period_lock(ledger), NO_ACCOUNT, lambda _: 0),
}
