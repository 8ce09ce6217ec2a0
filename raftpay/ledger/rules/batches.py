"""Applies a batch of *events*, that is, of accounts or of transfers, by the rules that the two share.

1. Events that are flagged LINKED form a chain with the next event. A chain takes effect completely or not at all.
2. Either all events of a batch are *imported* from another ledger, with their own timestamps, or none is.
3. After some refusals, the event's id can never be used again (spent_ids.py).

For example, in the batch [A linked, B, C], A and B form a chain. If B is refused, A is rolled back and gets
LINKED_EVENT_FAILED. C is tried in any case.

This module decides the order in which events are tried and what is rolled back. An EventCreator (accounts.py,
transfers.py) decides what each event does. This module returns CreateTransferResult members for accounts too, because
the members that it uses have the same numbers in CreateAccountResult.
"""

from collections.abc import Sequence
from typing import Final, Protocol, TypeVar

from raftpay.ledger.flags import LINKED
from raftpay.ledger.results import CREATED, CreateAccountResult, CreateTransferResult, Result
from raftpay.ledger.types import TIME_MAX

LINKED_EVENT_FAILED: Final = CreateTransferResult.LINKED_EVENT_FAILED
LINKED_EVENT_CHAIN_OPEN: Final = CreateTransferResult.LINKED_EVENT_CHAIN_OPEN

# The results before RESERVED_FLAG are those that this module uses for both kinds of event.
for _number in range(CreateTransferResult.RESERVED_FLAG):
    assert CreateAccountResult(_number).name == CreateTransferResult(_number).name

# What a rollback restores: the length of a table, and the timestamp of the last transfer.
Savepoint = tuple[int, int]


class BatchEvent(Protocol):
    @property
    def flags(self) -> int: ...
    @property
    def timestamp(self) -> int: ...


EventT = TypeVar("EventT", bound=BatchEvent)
EventIn = TypeVar("EventIn", bound=BatchEvent, contravariant=True)


class EventCreator(Protocol[EventIn]):
    """Validates and applies one kind of event, either accounts or transfers."""

    @property
    def imported_flag(self) -> int:
        """The flag that marks an event of this kind as imported."""

    def create(self, event: EventIn, time: int) -> Result:
        """Apply the event, or return the reason for refusing it.

        A refusal changes no account and adds no row. But it may record that the ledger now needs a newer command
        version (`LedgerTables.use_cards`).
        """

    def compare_with_existing(self, event: EventIn) -> Result | None:
        """Return EXISTS or an EXISTS_WITH_DIFFERENT_... result if the event's id is taken, or None if it is new."""

    def savepoint(self) -> Savepoint:
        """Return the present state, for `roll_back_to`."""

    def roll_back_to(self, savepoint: Savepoint) -> None:
        """Undo the changes that `create` has made to accounts and rows since the savepoint."""

    def record_refusal(self, event: EventIn, result: Result) -> None:
        """Record the refusal if this result means that the id can never be used again. Rollbacks keep the record."""


def create_batch(creator: EventCreator[EventT], events: Sequence[EventT], time: int) -> list[int]:
    """Try all events in order, giving event i the timestamp time + i. Return one result number per event."""
    is_import = bool(events) and bool(events[0].flags & creator.imported_flag)
    return create_events(creator, events, time, is_import=is_import)


def create_events(creator: EventCreator[EventT], events: Sequence[EventT], time: int, *, is_import: bool) -> list[int]:
    """Apply or refuse each event, and return the result numbers.

    `events` may be just part of a batch, but must not split a linked chain. `is_import` says whether the first event of
    the whole batch is imported.
    """
    results: list[int] = []
    position = 0
    end = len(events)
    while position < end:
        event = events[position]
        if event.flags & LINKED:
            chain = events[position : chain_end(events, position)]
            results.extend(_create_chain(creator, chain, time + position, is_import=is_import))
            position += len(chain)
            continue
        result = _create(creator, event, time + position, is_import=is_import)
        if result != CREATED:
            creator.record_refusal(event, result)
        results.append(int(result))
        position += 1
    return results


def chain_end(events: Sequence[EventT], first: int) -> int:
    """Return the index after the linked chain that starts at `first`, or the batch's length if it never ends."""
    for position in range(first, len(events)):
        if not events[position].flags & LINKED:
            return position + 1
    return len(events)


def _create(creator: EventCreator[EventT], event: EventT, time: int, *, is_import: bool) -> Result:
    if is_import or event.timestamp or event.flags & creator.imported_flag:
        refusal = _import_refusal(creator, event, time, is_import=is_import)
        if refusal is not None:
            return refusal
    return creator.create(event, time)


def _import_refusal(creator: EventCreator[EventT], event: EventT, time: int, *, is_import: bool) -> Result | None:
    """Return why the event's IMPORTED flag or timestamp is wrong, or None if both are right."""
    timestamp = event.timestamp
    if not event.flags & creator.imported_flag:
        if is_import:
            return CreateTransferResult.IMPORTED_EVENT_EXPECTED
        return CreateTransferResult.TIMESTAMP_MUST_BE_ZERO if timestamp else None
    if not is_import:
        return CreateTransferResult.IMPORTED_EVENT_NOT_EXPECTED
    if not 0 < timestamp <= TIME_MAX:
        return CreateTransferResult.IMPORTED_EVENT_TIMESTAMP_OUT_OF_RANGE
    if timestamp >= time:
        return CreateTransferResult.IMPORTED_EVENT_TIMESTAMP_MUST_NOT_ADVANCE
    return None


def _create_chain(creator: EventCreator[EventT], chain: Sequence[EventT], time: int, *, is_import: bool) -> list[int]:
    """Apply a whole linked chain or none of it. A chain whose last event is still flagged LINKED is refused."""
    is_unterminated = bool(chain[-1].flags & LINKED)
    if not is_unterminated:
        retry_result = _result_of_retry(creator, chain, time, is_import=is_import)
        if retry_result is not None:
            return [int(retry_result)] * len(chain)
    savepoint = creator.savepoint()
    for position, event in enumerate(chain):
        if is_unterminated and position == len(chain) - 1:
            result: Result = LINKED_EVENT_CHAIN_OPEN
        else:
            result = _create(creator, event, time + position, is_import=is_import)
        if result != CREATED:
            creator.roll_back_to(savepoint)
            creator.record_refusal(event, result)
            return _results_of_failed_chain(chain, position, result)
    return [int(CREATED)] * len(chain)


def _results_of_failed_chain(chain: Sequence[EventT], failed_position: int, refusal: Result) -> list[int]:
    """Return a result number for each event of a chain whose event at `failed_position` got `refusal`."""
    results = [int(LINKED_EVENT_FAILED)] * len(chain)
    if chain[-1].flags & LINKED:
        results[-1] = int(LINKED_EVENT_CHAIN_OPEN)
    results[failed_position] = int(refusal)
    return results


def _result_of_retry(
    creator: EventCreator[EventT], chain: Sequence[EventT], time: int, *, is_import: bool
) -> Result | None:
    """Return EXISTS if every event of the chain already exists, which means that it is a retry. Else return None."""
    result = None
    for position, event in enumerate(chain):
        if _import_refusal(creator, event, time + position, is_import=is_import) is not None:
            return None
        result = creator.compare_with_existing(event)
        if result is None or not result.is_ok:
            return None
    return result
