"""A client reaches a distant node as soon as the distance allows. All limits are the real ones."""

import asyncio

import pytest

from raftpay import Transfer
from raftpay.client.connections import pool
from tests.client.peer import node_and_client

pytestmark = pytest.mark.unhurried


@pytest.fixture
def delay_openings(monkeypatch):
    """Makes the next openings take these times, and all later ones the last of them."""
    dial = pool.dial

    def delay(*seconds):
        delays = iter(seconds)

        async def slow_dial(*arguments, **options):
            await asyncio.sleep(next(delays, seconds[-1]))
            return await dial(*arguments, **options)

        monkeypatch.setattr(pool, "dial", slow_dial)

    return delay


@pytest.mark.parametrize("round_trip_s", [0.4, 1.2])
async def test_a_call_needs_no_more_time_than_its_round_trips(delay_openings, round_trip_s):
    delay_openings(3 * round_trip_s)
    later = asyncio.get_running_loop().call_later
    async with node_and_client() as (node, client):
        greet = node.greeted
        node.greeted = lambda arrival: later(round_trip_s, greet, arrival)

        assert await client.create_transfer(Transfer("t", "a", "b", 1), deadline_s=6 * round_trip_s)
        assert node.connections_made == 1


async def test_an_opening_that_hangs_does_not_delay_the_next(delay_openings):
    delay_openings(3600, 0)
    async with node_and_client() as (_, client):
        assert await client.create_transfer(Transfer("t", "a", "b", 1), deadline_s=1.8)
