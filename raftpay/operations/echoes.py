"""An echo is what a lookup would say right after a write. It follows the write's reply, and spares a gateway a trip.

A client asks for it by adding SUFFIX to the method. The node may always leave it out.
"""

from typing import Final, Generic, TypeVar

from msgspec import Struct

RECORDS_SUFFIX: Final = "+echo"
RECORD_RETURNING_METHODS: Final = (
    "create_accounts",
    "create_transfers",
    "create_transactions",
    "update_account",
    "operate",
    "close_period",
)

Record = TypeVar("Record")


class ReturnedRecords(Struct, Generic[Record], array_like=True, frozen=True, gc=False):
    """by: the caller's name in the rows. units: the recorded decimals of the items' currencies.

    items: for each event that is in effect, its record. For a new transfer or transaction without flags, only the
        currency of each leg: the rest is in the request and the reply. For a transfer whose id was spent, the number
        of the first refusal. Otherwise None. close_period has one item, the lock.
    """

    by: str
    units: dict[str, int]
    items: list[Record | list[str] | int | None]
