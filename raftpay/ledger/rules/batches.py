"""The rules that batches of accounts and batches of transfers share. Linked chains are atomic. Either all events of a
batch are imported or none is. After some refusals, the event's id can never be used again.

This module decides the order in which events are tried and what is rolled back. An EventCreator (accounts.py,
transfers.py) decides what each event does. This module returns CreateTransferResult members for accounts too, because
the members that it uses have the same numbers in CreateAccountResult.
"""

from collections.abc import Sequence
from typing import Protocol, TypeVar

from raftpay.ledger.flags import LINKED
from raftpay.ledger.results import CreateAccountResult, CreateTransferResult, Result
from raftpay.ledger.types import TIME_MAX

CREATED = CreateTransferResult.CREATED
LINKED_EVENT_FAILED = CreateTransferResult.LINKED_EVENT_FAILED
LINKED_EVENT_CHAIN_OPEN = CreateTransferResult.LINKED_EVENT_CHAIN_OPEN

for _number in range(CreateTransferResult.RESERVED_FLAG):
    assert CreateAccountResult(_number).name == CreateTransferResult(_number).name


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
    def imported_flag(self) -> int: ...

    def create(self, event: EventIn, time: int) -> Result:
        """Apply the event, or return the reason for refusing it and change nothing."""

    def find_existing(self, event: EventIn) -> Result | None:
        """Return EXISTS or an EXISTS_WITH_DIFFERENT_... result if the event's id is taken, or None if it is new."""

    def mark(self) -> tuple[int, int]: ...

    def roll_back_to(self, mark: tuple[int, int]) -> None:
        """Undo everything that `create` has done since `mark` was taken."""

    def record(self, event: EventIn, result: Result) -> None:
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
    first = 0
    end = len(events)
    while first < end:
        event = events[first]
        if event.flags & LINKED:
            chain = events[first : chain_end(events, first)]
            results.extend(_create_chain(creator, chain, time + first, is_import=is_import))
            first += len(chain)
            continue
        result = _create(creator, event, time + first, is_import=is_import)
        if result:
            creator.record(event, result)
        results.append(int(result))
        first += 1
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
    is_open = bool(chain[-1].flags & LINKED)
    repeated = None if is_open else _repeated(creator, chain, time, is_import=is_import)
    if repeated is not None:
        return [int(repeated)] * len(chain)
    mark = creator.mark()
    for position, event in enumerate(chain):
        if is_open and position == len(chain) - 1:
            result: Result = LINKED_EVENT_CHAIN_OPEN
        else:
            result = _create(creator, event, time + position, is_import=is_import)
        if result:
            break
    else:
        return [int(CREATED)] * len(chain)
    creator.roll_back_to(mark)
    creator.record(event, result)
    results = [int(LINKED_EVENT_FAILED)] * len(chain)
    if is_open:
        results[-1] = int(LINKED_EVENT_CHAIN_OPEN)
    results[position] = int(result)
    return results


def _repeated(creator: EventCreator[EventT], chain: Sequence[EventT], time: int, *, is_import: bool) -> Result | None:
    """Return EXISTS if every event of the chain already exists, which means that it is a retry. Else return None."""
    result = None
    for position, event in enumerate(chain):
        if _import_refusal(creator, event, time + position, is_import=is_import) is not None:
            return None
        result = creator.find_existing(event)
        if result is None or not result.is_ok:
            return None
    return result
