"""The routes under /v1, a module for each resource."""

from typing import Final

from raftpay.gateway.api import (
    accounts,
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

ROUTES: Final = tuple(
    route
    for module in (
        accounts,
        transfers,
        transactions,
        batches,
        statements,
        balances,
        stories,
        units,
        changes,
        iso20022,
        cluster,
    )
    for route in vars(module).values()
    if isinstance(route, Route)
)
