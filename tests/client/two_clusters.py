"""Runs a client whose addresses lead to two scripted clusters."""

from collections.abc import Awaitable, Callable

from raftpay import AsyncClient
from raftpay.protocol import EpochInfo
from tests.client.clock import run_unhurried
from tests.client.peer import Peer, peers


def with_two(first: EpochInfo, second: EpochInfo, test: Callable[[Peer, Peer, AsyncClient], Awaitable[None]]) -> None:
    """The client knows both, and asks the second first."""

    async def scenario() -> None:
        async with peers(2) as (one, two), AsyncClient([one.address, two.address], deadline_s=5) as client:
            one.epoch, two.epoch = first, second
            client._router.leader = two.address
            await test(one, two, client)

    run_unhurried(scenario())
