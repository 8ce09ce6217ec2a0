"""The pairs of an adapter and a driver. Those on SQLite are in the fast tier, and the others in the medium one."""

import pytest

from tests.outbox.application import ADAPTERS

SETUPS = [
    *(pytest.param((adapter, "sqlite"), id=f"{adapter}-sqlite") for adapter in ADAPTERS),
    *(pytest.param((adapter, "psycopg"), id=f"{adapter}-psycopg", marks=pytest.mark.medium) for adapter in ADAPTERS),
    pytest.param(("async", "asyncpg"), id="async-asyncpg", marks=pytest.mark.medium),
]


ON_POSTGRES = pytest.mark.parametrize("setup", [setup for setup in SETUPS if setup.values[0][1] != "sqlite"])


def only(*adapters):
    """Run a test with these adapters only."""
    return pytest.mark.parametrize("setup", [setup for setup in SETUPS if setup.values[0][0] in adapters])
