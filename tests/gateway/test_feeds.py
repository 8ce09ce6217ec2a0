"""Many readers of the stream, and the nodes behind them."""

import asyncio
import json

from raftpay import Account, AsyncClient, Transfer
from raftpay.client.changes import PAGE_EVENTS
from raftpay.client.connections.connection import Connection
from raftpay.gateway import feeds
from raftpay.gateway.feeds import Feeds
from tests.conftest import own_cluster

cluster = own_cluster


async def read(shared, client, after, count, *, is_slow=False):
    sequences = []
    async for events in shared.follow(client, after):
        sequences += [json.loads(body)["sequence"] for body in events.bodies]
        if len(sequences) >= count:
            return sequences
        await asyncio.sleep(0.05 if is_slow else 0)


async def test_readers_share_their_requests_and_miss_nothing_wherever_they_join(cluster, monkeypatch):
    # Less than the test writes, so that slow readers fall out of what is kept.
    monkeypatch.setattr(feeds, "KEPT_BYTES_MAX", 10_000)
    asked, request = [], Connection.request

    def noted(self, method, *args, **options):
        asked.append(method)
        return request(self, method, *args, **options)

    monkeypatch.setattr(Connection, "request", noted)
    rounds, each, total = 20, 5, 102

    shared = Feeds()
    async with AsyncClient(cluster.addresses) as client:
        await client.create_accounts([Account("a", "EUR"), Account("b", "EUR")])
        readers = [asyncio.create_task(read(shared, client, "start", total, is_slow=True))]
        for number in range(rounds):
            readers += [asyncio.create_task(read(shared, client, "start", total)) for _ in range(50)]
            await client.create_transfers([Transfer(f"{number}-{n}", "a", "b", 1) for n in range(each)])
        seen = await asyncio.gather(*readers)
        await shared.close()
    assert all(sequences == list(range(1, total + 1)) for sequences in seen)

    # For each round: the tail, those who join, and those who have fallen behind.
    assert 0 < asked.count("packed_changes") < 10 * rounds


async def test_a_page_for_a_reader_that_was_behind_is_not_kept_for_long(cluster, monkeypatch):
    count = PAGE_EVENTS + 1
    shared = Feeds()
    async with AsyncClient(cluster.addresses) as client:
        await client.create_accounts([Account(f"a{n}", "EUR") for n in range(count)])
        await read(shared, client, "start", count)
        (feed,) = shared._feeds.values()
        kept_at_first = len(feed._older)

        monkeypatch.setattr(feeds, "OLDER_PAGE_AGE_S_MAX", 0)
        end = await client.changes_page("end")
        await client.create_accounts([Account("last", "EUR")])
        await feed.wait_for_poll(end.cursor)
        await shared.close()

    assert (kept_at_first, len(feed._older)) == (1, 0)
