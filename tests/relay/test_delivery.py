"""The order of deliveries, without a cluster."""

import asyncio
import contextlib

import pytest

from raftpay.relay.delivery import Delivery
from raftpay.relay.events import RelayEvent
from raftpay.relay.position import EndpointPosition
from tests.relay.receivers import Receiver, sender, until


@pytest.mark.medium
async def test_it_stops_cleanly_while_thousands_of_events_wait_for_each_other(tmp_path):
    async def pages():
        yield [RelayEvent(f"ab-{number}-2", "transfer.made", 1, b"{}", ("a",)) for number in range(30_000)]

    async with Receiver(lambda *_: 500) as shop, sender(tmp_path, shop.table("concurrency = 8")) as to:
        position = EndpointPosition(tmp_path / "webhook.shop", target="shop", holder="test")
        position._held_until = float("inf")
        delivery, before = Delivery(to, position), asyncio.all_tasks()
        running = asyncio.create_task(delivery.run(pages()))
        await until(lambda: delivery.failures)

        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running

        assert not [task for task in asyncio.all_tasks() - before if "send_after" in repr(task.get_coro())]
