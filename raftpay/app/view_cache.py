"""Caches that speed up rendering records as JSON in long-running programs such as the gateway and the relay.

One cache has the number of decimal places of each custom currency; those of ISO 4217 currencies are built in. The other
has the JSON of recent events, so that each event is encoded once for all readers in a process.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeVar
from weakref import WeakKeyDictionary

import msgspec

from raftpay.app.views import ChangeView
from raftpay.client import AsyncClient
from raftpay.ledger import AccountRecord, Change, TransactionRecord, TransferRecord
from raftpay.money.units import FIXED, NO_UNITS, Units

AnyRecord = AccountRecord | TransferRecord | TransactionRecord | Change
Record = TypeVar("Record", bound=AnyRecord)
View = TypeVar("View")

# A currency's decimal places are cached only this long, because an operator or a restore can change them at any time.
_AGE_S_MAX: Final = 1.0
# For each client, the cached decimal places of custom currencies, and the time at which that cache was started.
_known: Final[WeakKeyDictionary[AsyncClient, tuple[float, Units]]] = WeakKeyDictionary()


async def units_for(client: AsyncClient, currencies: Iterable[str]) -> Units:
    """Return the decimal places of these currencies, asking the cluster only on a cache miss. Raises ClientError."""
    own = set(filter(None, currencies)) - FIXED
    if not own:
        return NO_UNITS
    now = time.monotonic()
    since, units = _known.get(client, (now, NO_UNITS))
    if now - since >= _AGE_S_MAX:
        since = now
        units = NO_UNITS
    if not own <= units.keys():
        units = dict.fromkeys((*units, *own), 0) | await client.units()
        _known[client] = since, units
    return units


async def views_of(client: AsyncClient, view: Callable[[Record, Units], View], records: Sequence[Record]) -> list[View]:
    """Convert records to JSON views with `view`, such as `TransferView.of`. Raises ClientError."""
    currencies = _currencies(records)
    units = NO_UNITS if currencies <= FIXED else await units_for(client, currencies)
    return [view(record, units) for record in records]


def _currencies(records: Sequence[AnyRecord]) -> set[str]:
    currencies: set[str] = set()
    for record in records:
        if type(record) is TransferRecord or type(record) is AccountRecord:  # These are by far the most common.
            currencies.add(record.currency)
            continue
        subject = _subject_of(record) if isinstance(record, Change) else record
        if isinstance(subject, TransactionRecord):
            currencies.update(leg.currency for leg in subject.legs)
        else:
            currencies.add(subject.currency)
    return currencies


def _subject_of(change: Change) -> AnyRecord:
    """Return the record that an event carries. An event without one, such as a freeze, has the currency itself."""
    return change.transfer or change.account or change.transaction or change


# The cache has two generations of up to this many bytes each. When the newer is full, the older is dropped.
KEPT_BYTES_MAX: Final = 4 * 1024 * 1024
_encode: Final = msgspec.json.Encoder().encode


class ChangeEncoder:
    """Encodes change feed events as JSON, and caches the most recent ones.

    Readers with different tokens can see different details of one event. So cached JSON is reused only if the whole
    event is equal, not just its cursor.
    """

    def __init__(self) -> None:
        self._new: dict[str, tuple[Change, Units, bytes]] = {}
        self._old = self._new.copy()
        self._size_bytes = 0

    async def encode(self, client: AsyncClient, changes: Sequence[Change]) -> list[bytes]:
        """Return each event as JSON. `client` is used to look up currencies' decimal places. Raises ClientError."""
        return await views_of(client, self._body, changes)

    def _body(self, change: Change, units: Units) -> bytes:
        known = self._new.get(change.cursor) or self._old.get(change.cursor)
        if known is not None and known[0] == change and known[1] == units:
            return known[2]
        if self._size_bytes > KEPT_BYTES_MAX:
            self._old = self._new
            self._new = {}
            self._size_bytes = 0
        body = _encode(ChangeView.of(change, units))
        self._new[change.cursor] = change, units, body
        self._size_bytes += len(body)
        return body
