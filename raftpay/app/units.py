"""The decimals of units, for programs that keep a client for long. ISO 4217 currencies cost no request."""

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeVar
from weakref import WeakKeyDictionary

from raftpay.client import AsyncClient
from raftpay.ledger import AccountRecord, Change, TransactionRecord, TransferRecord
from raftpay.money.units import FIXED, NO_UNITS, Units

AnyRecord = AccountRecord | TransferRecord | TransactionRecord | Change
Record = TypeVar("Record", bound=AnyRecord)
View = TypeVar("View")

# A unit may get its decimals while it is in use, and lose them in a restore.
_AGE_S_MAX: Final = 1.0
# When the oldest answer was asked for, and the decimals of the units that were wanted since.
_known: Final[WeakKeyDictionary[AsyncClient, tuple[float, Units]]] = WeakKeyDictionary()


async def units_for(client: AsyncClient, currencies: Iterable[str]) -> Units:
    """Raises ClientError."""
    own = {currency for currency in currencies if currency and currency not in FIXED}
    if not own:
        return NO_UNITS
    now = time.monotonic()
    since, units = _known.get(client, (now, NO_UNITS))
    if now - since >= _AGE_S_MAX:
        since, units = now, NO_UNITS
    if not own <= units.keys():
        units = dict.fromkeys((*units, *own), 0) | await client.units()
        _known[client] = since, units
    return units


async def views_of(client: AsyncClient, view: Callable[[Record, Units], View], records: Sequence[Record]) -> list[View]:
    """view: the `of` of a class in views.py. Raises ClientError."""
    units = await units_for(client, _currencies(records))
    return [view(record, units) for record in records]


def _currencies(records: Sequence[AnyRecord]) -> set[str]:
    found = set[str]()
    for one in records:
        record = (one.transfer or one.account or one.transaction or one) if isinstance(one, Change) else one
        if isinstance(record, TransactionRecord):
            found.update(leg.currency for leg in record.legs)
        else:
            found.add(record.currency)
    return found
