"""Sends many events in order, in batches of whole chains."""

from collections.abc import Iterable, Iterator
from typing import Final

from raftpay.errors import ConfigError
from raftpay.ledger import BATCH_EVENTS_MAX, Account, Transaction, Transfer, TransferFlag

Event = Account | Transfer | Transaction

# Events in one call, which has its own deadline. A longer chain is a batch of its own.
BATCH_EVENTS: Final = 500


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
