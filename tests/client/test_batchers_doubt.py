"""However a shared request ends, its ids are in doubt afterwards exactly if one of its attempts was."""

import asyncio

import pytest

from raftpay import OutcomeUnknown, Rejected, Transfer
from tests.client.peer import hang_up_after, node_and_client


@pytest.mark.parametrize("refusals", ["forbidden", "restored", "overloaded/history forbidden"])
@pytest.mark.parametrize("was_lost", [False, True])
@pytest.mark.unhurried
async def test_a_request_that_is_split_failed_or_halved_passes_on_its_doubt_and_adds_none(refusals, was_lost):
    async with node_and_client() as (node, client):

        async def errors():
            calls = [client.create_transfer(Transfer(id_, "a", "b", 1)) for id_ in ("t1", "t2")]
            return [type(error) for error in await asyncio.gather(*calls, return_exceptions=True)]

        codes = refusals.split()
        if was_lost:
            node.script.append(hang_up_after)
        node.script.append(lambda arrival: arrival.refuse(codes[0]))
        node.usual = lambda arrival: arrival.refuse(codes[-1])

        assert (await errors()).count(OutcomeUnknown) == (2 if was_lost else 0)
        assert node.batches()[0] == ["t1", "t2"]
        await client.close()
        assert await errors() == [OutcomeUnknown if was_lost else Rejected] * 2
