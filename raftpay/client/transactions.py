"""Transactions in the client: their encoding, their lane, and their outcomes. The rest is as for transfers."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, overload

import msgspec

from raftpay.client.answers import TRANSFER_RESULTS, Outcome, Outcomes
from raftpay.client.arguments import (
    EVENTS_BYTES_MAX,
    EventBatch,
    EventKind,
    check_fields,
    header_length,
    invalid,
    listed,
)
from raftpay.client.creating import EventCreation, HasBatchers
from raftpay.client.lanes import CallResults, EventBatcher, Spans
from raftpay.errors import ProtocolError, Rejected
from raftpay.ledger import BATCH_EVENTS_MAX, AccountBalances, CreateTransferResult, MovedLeg, Transaction
from raftpay.ledger.logged import encode_transactions, scan_transactions
from raftpay.ledger.successors import successors_max
from raftpay.ledger.transfers import CONTINUING
from raftpay.operations import Operations
from raftpay.wire.rpc import RpcResponse, decode_value

TRANSACTION_EVENTS: Final = EventKind(
    "transactions",
    Operations.create_transactions,
    Transaction,
    msgspec.msgpack.Decoder(list[Transaction]),
    TRANSFER_RESULTS,
    imported=0,
)


class TransactionOutcome(Outcome[CreateTransferResult], frozen=True, gc=False):
    """The result of a transaction. It is true if all legs are in effect, and false if none is.

    timestamp: when it took effect, also for `exists`; 0 if it was refused.
    legs: what each one moved. balances: of their accounts right after it, by id. A retry gets the same.
    leg, condition: the index of the one that it was refused for, if any.
    """

    legs: tuple[MovedLeg, ...] = ()
    balances: dict[str, AccountBalances] = msgspec.field(default_factory=dict)
    leg: int | None = None
    condition: int | None = None


class TransactionOutcomes(Outcomes[CreateTransferResult]):
    """Outcomes whose items are of the type TransactionOutcome."""

    __slots__ = ("_receipts",)

    def __init__(self, parts: Sequence[CallResults]) -> None:
        super().__init__(TRANSFER_RESULTS, [part[:2] for part in parts])
        self._receipts = [receipt for part in parts for receipt in part[2]]

    def refused(self) -> Iterator[tuple[int, TransactionOutcome]]:
        """Yield the position and the outcome of each refused transaction."""
        return ((found.start(), self[found.start()]) for found in TRANSFER_RESULTS.refusal.finditer(self.numbers))

    @overload
    def __getitem__(self, index: int) -> TransactionOutcome: ...
    @overload
    def __getitem__(self, index: slice) -> list[Any]: ...  # Any: lists are invariant
    def __getitem__(self, index: int | slice) -> TransactionOutcome | list[Any]:
        if isinstance(index, slice):
            return [self[position] for position in range(*index.indices(len(self)))]
        result, receipt = TRANSFER_RESULTS.members[self.numbers[index]], self._receipts[index]
        is_retry = result is CreateTransferResult.ID_ALREADY_FAILED
        return self._outcome(
            result,
            receipt.timestamp,
            TRANSFER_RESULTS.refusal_of(receipt.reason) if is_retry else None,
            receipt.legs,
            {balances.account_id: balances for balances in receipt.balances},
            receipt.leg,
            receipt.condition,
        )

    def _outcome(self, *fields: Any) -> TransactionOutcome:  # Any: its fields
        return TransactionOutcome(*fields)

    def __iter__(self) -> Iterator[TransactionOutcome]:
        return (self[position] for position in range(len(self)))


class TransactionBatcher(EventBatcher):
    def _results(self, response: RpcResponse, count: int, spans: Spans) -> list[CallResults]:
        timestamp, numbers, receipts = decode_value(Operations.create_transactions.reply_decoder, response.result)
        if not len(numbers) == len(receipts) == count:
            raise ProtocolError(f"{len(numbers)} results came for {count} transactions")
        return [(timestamp, numbers[start:end], receipts[start:end]) for start, end in spans]


class TransactionCreation(EventCreation[Transaction, CreateTransferResult]):
    batcher: type[EventBatcher] = TransactionBatcher

    def __init__(self, open_session: Callable[[], HasBatchers], deadline_s: float) -> None:
        super().__init__(TRANSACTION_EVENTS, open_session, deadline_s)
        self._encode, self._outcomes = _encode_transactions, TransactionOutcomes


def _encode_transactions(_kind: object, events: Sequence[Transaction]) -> list[EventBatch]:
    events = listed(events, "transactions", Transaction)
    for index, event in enumerate(events):
        if type(event) is not Transaction:
            raise invalid(f"transactions[{index}]", f"found {type(event).__name__}, expected Transaction")
    return _batches(events, 0) if events else []


def _batches(events: Sequence[Transaction], first: int) -> list[EventBatch]:
    """Halves them until they fit into requests. first: the position of the first one in the call."""
    try:
        encoded = encode_transactions(events)
        weight, flags = scan_transactions(encoded)
        if not weight or flags & CONTINUING:
            decoded = TRANSACTION_EVENTS.decoder.decode(encoded)
            weight = sum(one.weight + successors_max(one.legs) for one in decoded)
    except (ValueError, TypeError, OverflowError, RecursionError):
        for index, event in enumerate(events, first):
            check_fields(event, f"transactions[{index}].")
        raise
    if weight <= BATCH_EVENTS_MAX and len(encoded) <= EVENTS_BYTES_MAX:
        return [EventBatch(encoded[header_length(len(events)) :], len(events), False, weight - len(events))]
    if len(events) == 1:
        field = f"transactions[{first}]"
        raise Rejected(
            f"{field}: {weight} legs in {len(encoded)} bytes do not fit into a request", code="limit", field=field
        )
    size = min(len(events) // 2, max(1, len(events) * BATCH_EVENTS_MAX // weight))
    return [batch for at in range(0, len(events), size) for batch in _batches(events[at : at + size], first + at)]
