"""A short run of changes.py. `make faults` has the whole one, with sealed history."""

import asyncio

from tests.campaigns.faults.changes import run
from tests.conftest import own_cluster

cluster = own_cluster


def test_a_reader_rebuilds_every_account_while_leaders_are_killed(cluster):
    kinds = asyncio.run(run(cluster, kills=2, rows=500))

    assert len(kinds) == 13, kinds
