"""Sends many events in order, in batches of whole chains."""

from collections.abc import Iterable, Iterator
from typing import Any, Final

from raftpay.client import Client, Outcome, Outcomes
from raftpay.errors import ConfigError
from raftpay.ledger import BATCH_EVENTS_MAX, Account, Result, Transaction, Transfer, TransferFlag

Event = Account | Transfer | Transaction

# Events in one call, which has its own deadline. A longer chain is a batch of its own.
BATCH_EVENTS: Final = 500


def send(client: Client, events: Iterable[Event]) -> Iterator[tuple[Event, Outcome[Result]]]:
    """Yields each event with its outcome. An earlier run may have sent them."""
    for batch in batches(events):
        yield from zip(batch, _create(client, batch), strict=True)


def _create(client: Client, batch: list[Any]) -> Outcomes[Any]:  # Any: events of one kind, and their results
    if isinstance(batch[0], Account):
        return client.create_accounts(batch, sent_before=True)
    if isinstance(batch[0], Transfer):
        return client.create_transfers(batch, sent_before=True)
    return client.create_transactions(batch, sent_before=True)


def batches(events: Iterable[Event]) -> list[list[Event]]:
    """Each is of one kind. Raises ConfigError for a chain that no request can hold."""
    found: list[list[Event]] = []
    for chain in _chains(events):
        if found and type(found[-1][0]) is type(chain[0]) and len(found[-1]) + len(chain) <= BATCH_EVENTS:
            found[-1] += chain
        else:
            found.append(chain)
    return found


def _chains(events: Iterable[Event]) -> Iterator[list[Event]]:
    """The last one may be open, which the ledger refuses."""
    chain: list[Event] = []
    for event in events:
        if chain and (type(event) is not type(chain[0]) or len(chain) == BATCH_EVENTS_MAX):
            raise ConfigError(
                f"{chain[-1].id!r} is linked to {event.id!r}, but a chain has only accounts or only transfers, and at "
                f"most {BATCH_EVENTS_MAX:,}. Nothing was sent"
            )
        chain.append(event)
        if isinstance(event, Transaction) or not event.flags & TransferFlag.LINKED.value:
            yield chain
            chain = []
    if chain:
        yield chain
