"""Events as JSON, encoded once for all readers in a process."""

from collections.abc import Sequence
from typing import Final

import msgspec

from raftpay.app.units import views_of
from raftpay.app.views import ChangeView
from raftpay.client import AsyncClient
from raftpay.ledger import Change
from raftpay.money.units import Units

# Of JSON, in each of two generations.
KEPT_BYTES_MAX: Final = 4 * 1024 * 1024
_encode: Final = msgspec.json.Encoder().encode


class ChangeEncoder:
    """Remembers the latest events. It reuses only an equal one, so no reader gets what another token was shown."""

    def __init__(self) -> None:
        self._new: dict[str, tuple[Change, Units, bytes]] = {}
        self._old, self._size_bytes = self._new.copy(), 0

    async def encode(self, client: AsyncClient, changes: Sequence[Change]) -> list[bytes]:
        """The ChangeView of each. client: which has read them. Raises ClientError."""
        return await views_of(client, self._body, changes)

    def _body(self, change: Change, units: Units) -> bytes:
        known = self._new.get(change.cursor) or self._old.get(change.cursor)
        if known is not None and known[0] == change and known[1] == units:
            return known[2]
        if self._size_bytes > KEPT_BYTES_MAX:
            self._old, self._new, self._size_bytes = self._new, {}, 0
        body = _encode(ChangeView.of(change, units))
        self._new[change.cursor] = change, units, body
        self._size_bytes += len(body)
        return body
