"""The HTTP route that lists custom currencies, whose decimals are recorded in the ledger instead of ISO 4217."""

from msgspec import Struct

from raftpay.app.views import PageOf
from raftpay.gateway.routes import ApiCall, route


class UnitView(Struct):
    code: str
    decimals: int


@route("GET", "/v1/units")
async def list_units(call: ApiCall) -> PageOf[UnitView]:
    """List the units whose decimals are recorded."""
    return PageOf([UnitView(*unit) for unit in (await call.client.units()).items()], None)
