"""The routes of the HTTP API under /v1. Each resource has a module, whose name is also its OpenAPI tag."""

from typing import Final

from raftpay.gateway.api import (
    accounts,
    activity,
    balances,
    batches,
    changes,
    cluster,
    iso20022,
    statements,
    stories,
    transactions,
    transfers,
    units,
)
from raftpay.gateway.routes import Route

_MODULES: Final = (
    accounts,
    transfers,
    transactions,
    batches,
    activity,
    statements,
    balances,
    stories,
    units,
    changes,
    iso20022,
    cluster,
)
# The decorator `route` turns each handler into a Route, so the routes are found among the modules' globals.
ROUTES: Final = tuple(route for module in _MODULES for route in vars(module).values() if isinstance(route, Route))
