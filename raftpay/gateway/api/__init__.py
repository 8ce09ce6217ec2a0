"""The routes under /v1, a module for each resource."""

from typing import Final

from raftpay.gateway.api import (
    accounts,
    batches,
    changes,
    cluster,
    iso20022,
    statements,
    transactions,
    transfers,
    units,
)
from raftpay.gateway.routes import Route

ROUTES: Final = tuple(
    route
    for module in (accounts, transfers, transactions, batches, statements, units, changes, iso20022, cluster)
    for route in vars(module).values()
    if isinstance(route, Route)
)
