"""Sends a long list of accounts, transfers and transactions in order, in batches that never split a linked chain.

An imported event must have a later timestamp than all events before it, so a skipped one can never be added afterwards.
An import therefore stops at its first refusal.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, groupby
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from raftpay.app.requests import TransactionSettlement
from raftpay.client import Client, Outcome, TransactionOutcome
from raftpay.errors import ConfigError, NotCommitted, OutcomeUnknown, Rejected
from raftpay.ledger import BATCH_EVENTS_MAX, Account, Result, Transaction, Transfer
from raftpay.ledger.flags import IMPORTED, LINKED, OPENED_IMPORTED

Event = Account | Transfer | Transaction | TransactionSettlement
Some = TypeVar("Some", bound=Event)

# The most events in a batch, unless one linked chain is longer. Each batch gets its own timeout.
BATCH_EVENTS: Final = 500


def send(client: Client, events: Sequence[Event]) -> Iterator[tuple[Event, Outcome[Result]]]:
    """Send the events and yield each with its outcome. It is safe to send the same events again.

    Sending stops at the first imported event that is refused. Raises ConfigError, before anything is sent, if imported
    events are not in timestamp order.
    """
    _check_order(events)
    for batch in batches(events):
        if not _is_imported(batch[0]):
            yield from zip(batch, _create(client, batch), strict=True)
            continue
        for part, outcomes in _import(client, batch):
            yield from zip(part, outcomes, strict=True)
            if not all(outcomes):
                return


def transact(client: Client, event: Transaction | TransactionSettlement, *, sent_before: bool) -> TransactionOutcome:
    if isinstance(event, Transaction):
        return client.create_transaction(event, sent_before=sent_before)
    if event.voids:
        return client.void_transaction(event.id, event.voids, event.metadata, sent_before=sent_before)
    return client.post_transaction(
        event.id, event.posts, event.metadata, value_date=event.value_date, forced=event.forced, sent_before=sent_before
    )


def _is_imported(event: Event) -> bool:
    flag = OPENED_IMPORTED if isinstance(event, Account) else IMPORTED
    return isinstance(event, Account | Transfer) and bool(event.flags & flag)


def _check_order(events: Iterable[Event]) -> None:
    # Remember the last account and the last transfer separately, because each kind has its own timestamp order.
    last: dict[bool, Any] = {}
    for event in events:
        before = last.get(isinstance(event, Account))
        last[isinstance(event, Account)] = event
        if before is None or isinstance(event, Transaction | TransactionSettlement) or not _is_imported(event):
            continue
        if not _is_imported(before):
            raise ConfigError(
                f"{before.id!r} is not imported, so it would get the present time, and {event.id!r} could never follow "
                "it: flag it as imported, or move it behind the import. Nothing was sent"
            )
        if event.timestamp <= before.timestamp:
            raise ConfigError(
                f"{event.id!r} has the timestamp {event.timestamp}, expected one later than the {before.timestamp} of "
                f"{before.id!r}: sort the lines by time, and add a nanosecond where two are equal. Nothing was sent"
            )


def _import(client: Client, batch: list[Any]) -> Iterator[tuple[list[Event], list[Outcome[Result]]]]:
    """Send a batch of imported events in parts, and yield each part with its outcomes.

    New events are first tried in a dry run. Only those before the first refusal are then created, because a refused
    import could never be added once a later one exists.
    """
    look_up = client.lookup_accounts if isinstance(batch[0], Account) else client.lookup_transfers
    try:
        known = {record.id for record in look_up([event.id for event in batch]) if record}
    except (NotCommitted, Rejected) as error:
        raise OutcomeUnknown(error.args[0], "Earlier lines may be in the ledger: send the same again") from error
    for is_known, group in groupby(_chains(batch), lambda chain: any(event.id in known for event in chain)):
        chains = list(group)
        part: list[Any] = [event for chain in chains for event in chain]
        # Make a dry run by flagging every event LINKED. The ledger tries such an unterminated chain up to its first
        # refusal, and always rolls it back.
        tried = [] if is_known else [*_create(client, [replace(one, flags=one.flags | LINKED) for one in part])]
        bad = next((at for at, one in enumerate(tried[:-1]) if one.result.wire_name != "linked_event_failed"), None)
        good = len(part) if bad is None else max(end for end in accumulate(map(len, chains), initial=0) if end <= bad)
        if good:
            yield part[:good], [*_create(client, part[:good])]
        if bad is not None:
            yield [part[bad]], [tried[bad]]


def _create(client: Client, batch: list[Any]) -> Sequence[Outcome[Any]]:
    if isinstance(batch[0], TransactionSettlement):
        return [transact(client, one, sent_before=True) for one in batch]
    if isinstance(batch[0], Account):
        return client.create_accounts(batch, sent_before=True)
    if isinstance(batch[0], Transfer):
        return client.create_transfers(batch, sent_before=True)
    return client.create_transactions(batch, sent_before=True)


def batches(events: Iterable[Some]) -> list[list[Some]]:
    """Split events into batches that mix neither event types nor imported with ordinary events.

    Raises ConfigError if a linked chain mixes types or is too long.
    """
    found: list[list[Some]] = []
    for _, alike in groupby(_chains(events), lambda chain: (type(chain[0]), _is_imported(chain[0]))):
        found.append([])
        for chain in alike:
            if found[-1] and len(found[-1]) + len(chain) > BATCH_EVENTS:
                found.append([])
            found[-1] += chain
    return found


def _chains(events: Iterable[Some]) -> Iterator[list[Some]]:
    """Group events into linked chains. The last chain may be unterminated, in which case the ledger refuses it."""
    chain: list[Some] = []
    for event in events:
        if chain and (type(event) is not type(chain[0]) or len(chain) == BATCH_EVENTS_MAX):
            raise ConfigError(
                f"{chain[-1].id!r} is linked to {event.id!r}, but a chain has only accounts or only transfers, and at "
                f"most {BATCH_EVENTS_MAX:,}. Nothing was sent"
            )
        chain.append(event)
        if not isinstance(event, Account | Transfer) or not event.flags & LINKED:
            yield chain
            chain = []
    if chain:
        yield chain
