"""A gateway's client. Concurrent writes of every kind are gathered, and each returns its record with its outcome.

The records come from the echo (operations/echoes.py). If the node sends none, the caller must look them up.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, Generic, cast

from msgspec import Struct, msgpack

from raftpay.client.answers import OPERATOR_RESULTS, Outcome, Outcomes, ResultKind, ResultTable
from raftpay.client.arguments import EventBatch
from raftpay.client.async_client import AsyncClient
from raftpay.client.creating import check_known
from raftpay.client.lanes import GATHERED_MAX, Answer, Call, GatheringLane, SharedRequest, Spans
from raftpay.client.reports import check_closed
from raftpay.client.transactions import TransactionOutcome, TransactionOutcomes
from raftpay.errors import ProtocolError
from raftpay.ledger import (
    Account,
    AccountRecord,
    BalanceRecord,
    CreateAccountResult,
    CreateTransferResult,
    OperatorResult,
    PeriodLock,
    Receipt,
    Transaction,
    TransactionRecord,
    Transfer,
    TransferRecord,
)
from raftpay.ledger.rules.batches import LINKED
from raftpay.ledger.rules.create_transactions import leg_id
from raftpay.operations import AccountAct, AccountUpdate, Operation, Operations, PeriodEnd, ResultNumber
from raftpay.operations.echoes import SUFFIX, Echo, Record
from raftpay.wire.rpc import RpcResponse, decode_value

# A record with the decimals of its units, or None.
Heard = tuple[Record, dict[str, int]] | None


class _Created(Struct, Generic[Record], array_like=True, frozen=True):
    timestamp: int
    numbers: bytes
    echo: Echo[Record] | None = None


class _Transacted(Struct, array_like=True, frozen=True):
    timestamp: int
    numbers: bytes
    receipts: list[Receipt]
    echo: Echo[TransactionRecord] | None = None


class _Acted(Struct, Generic[Record], array_like=True, frozen=True):
    timestamp: int
    number: ResultNumber
    echo: Echo[Record] | None = None


_ACTED: Final = msgpack.Decoder(_Acted[AccountRecord], strict=False)
_CLOSED: Final = msgpack.Decoder(_Acted[PeriodLock], strict=False)
_DECODERS: Final[dict[str, msgpack.Decoder[Any]]] = {  # Any: one of the above
    Operations.create_accounts.name: msgpack.Decoder(_Created[AccountRecord], strict=False),
    Operations.create_transfers.name: msgpack.Decoder(_Created[TransferRecord], strict=False),
    Operations.create_transactions.name: msgpack.Decoder(_Transacted, strict=False),
}


class _EchoLane(GatheringLane):
    """Its answers have two more parts: the echo, and its item for the call's first event."""

    def _new_call(self, batch: EventBatch, deadline_s: float) -> Call:
        call = super()._new_call(batch, deadline_s)
        # A long batch needs no echo, and would cost its neighbours theirs.
        call.is_alone |= batch.count >= GATHERED_MAX
        return call

    def _share(self, calls: list[Call]) -> SharedRequest:
        shared = super()._share(calls)
        if any(call.batch.count == 1 for call in calls):
            shared.effort.faster_method = self._method + SUFFIX
        return shared

    def _results(self, response: RpcResponse, count: int, spans: Spans) -> list[Answer]:
        reply = decode_value(_DECODERS[self._method], response.result)
        items = reply.echo.items if reply.echo else [None] * count
        receipts = reply.receipts if isinstance(reply, _Transacted) else items
        if not len(reply.numbers) == len(items) == len(receipts) == count:
            raise ProtocolError(f"{len(reply.numbers)} results came for {count} events")
        return [
            (reply.timestamp + start, reply.numbers[start:end], receipts[start:end], reply.echo, items[start])
            for start, end in spans
        ]


class _EchoedOutcomes(Outcomes[ResultKind]):
    __slots__ = ("echo", "item")

    def __init__(self, table: ResultTable[ResultKind], parts: Sequence[Answer]) -> None:
        super().__init__(table, (parts[0][:2],) if len(parts) == 1 else [part[:2] for part in parts])
        self.echo, self.item = parts[0][3:] if parts else (None, None)
        if isinstance(self.item, int):
            self._reasons[0] = table.refusal_of(self.item)


class _EchoedOutcome(TransactionOutcome, frozen=True, gc=False):
    echo: Echo[TransactionRecord] | None = None
    item: object = None


class _EchoedTransactions(TransactionOutcomes):
    __slots__ = ("_heard",)

    def __init__(self, parts: Sequence[Answer]) -> None:
        super().__init__(parts)
        self._heard = parts[0][3:] if len(self.numbers) == 1 else ()

    def _outcome(self, *fields: Any) -> TransactionOutcome:  # Any: those of TransactionOutcome
        return _EchoedOutcome(*fields, *self._heard)


class EchoClient(AsyncClient):
    """Its methods raise like those of AsyncClient. For a transaction use those, and then `heard_of`."""

    def __init__(self, addresses: Sequence[str], **options: Any) -> None:  # Any: as for AsyncClient
        super().__init__(addresses, **options)
        accounts, transfers, transactions = self.account_creation, self.transfer_creation, self.transaction_creation
        accounts.lane = transfers.lane = transactions.lane = _EchoLane
        accounts._outcomes = partial(_EchoedOutcomes, accounts.kind.results)
        transfers._outcomes = partial(_EchoedOutcomes, transfers.kind.results)
        transactions._outcomes = _EchoedTransactions

    async def make_account(self, account: Account) -> tuple[Outcome[CreateAccountResult], Heard[AccountRecord]]:
        made = cast("_EchoedOutcomes[CreateAccountResult]", await self.account_creation.create([account], None))
        return made[0], (made.item, made.echo.units) if made.item else None

    async def change_account(
        self, request: AccountUpdate | AccountAct
    ) -> tuple[Outcome[OperatorResult], Heard[AccountRecord]]:
        # Any: the reply is that of the variant.
        act: Operation[Any, Any] = Operations.operate if isinstance(request, AccountAct) else Operations.update_account
        reply: _Acted[AccountRecord] = await self._ask(act, request, variant=(act.name + SUFFIX, _ACTED))
        check_known(OPERATOR_RESULTS, bytes([reply.number]))
        outcome, echo = Outcome(OPERATOR_RESULTS.members[reply.number], reply.timestamp), reply.echo
        return outcome, (echo.items[0], echo.units) if echo and isinstance(echo.items[0], AccountRecord) else None

    async def lock_period(self, request: PeriodEnd) -> PeriodLock:
        """Every node that can close a period sends this echo."""
        act: Operation[Any, Any] = Operations.close_period  # Any: as above
        reply = await self._ask(act, request, variant=(act.name + SUFFIX, _CLOSED))
        check_closed(request.through, reply.number)
        return cast(PeriodLock, reply.echo.items[0])

    async def make_transfer(self, sent: Transfer) -> tuple[Outcome[CreateTransferResult], Heard[TransferRecord]]:
        made = cast("_EchoedOutcomes[CreateTransferResult]", await self.transfer_creation.create([sent], None))
        outcome, item = made[0], made.item
        if isinstance(item, list):
            item = _record_of(sent, item[0], outcome.timestamp, made.echo.by)
        return outcome, (item, made.echo.units) if isinstance(item, TransferRecord) else None


def heard_of(sent: Transaction, outcome: TransactionOutcome) -> Heard[TransactionRecord]:
    """Its balances name no transfer."""
    if not isinstance(outcome, _EchoedOutcome) or outcome.echo is None:
        return None
    echo, item, time = outcome.echo, outcome.item, outcome.timestamp
    if isinstance(item, list):
        legs = [_record_of(leg, item[at], time, echo.by, (sent, at)) for at, leg in enumerate(sent.legs)]
        balances = {
            id_: BalanceRecord(time, one.debits_pending, one.debits_posted, one.credits_pending, one.credits_posted)
            for id_, one in outcome.balances.items()
        }
        metadata = dict(sorted(sent.metadata.items())) if sent.metadata else {}
        item = TransactionRecord(sent.id, legs, [*sent.conditions], metadata, "", time, echo.by, balances)
    return (item, echo.units) if isinstance(item, TransactionRecord) else None


def _record_of(
    sent: Transfer, currency: str, time: int, by: str, leg_of: tuple[Transaction, int] | None = None
) -> TransferRecord:
    """sent: new, and without flags. leg_of: its transaction, and its place there."""
    id_, flags, metadata, transaction_id = sent.id, 0, sent.metadata, ""
    if leg_of:
        whole, place = leg_of
        id_, flags, transaction_id = id_ or leg_id(whole.id, place), LINKED * (place < len(whole.legs) - 1), whole.id
        metadata = whole.metadata | (metadata or {}) if whole.metadata else metadata
    return TransferRecord(
        id_,
        sent.debit_account,
        sent.credit_account,
        sent.amount or 0,
        currency,
        sent.code,
        sent.reference,
        flags,
        "",
        0,
        time,
        "",
        dict(sorted(metadata.items())) if metadata else {},
        by,
        transaction_id,
        sent.value_date,
        refunded=0,
    )
