"""A call that needs history which the cluster is still fetching delays no other call of its client."""

import asyncio

import pytest

from raftpay import AsyncClient, NotCommitted, OutcomeUnknown, Transfer
from tests.client.peer import Arrival, answer, hang_up_after, node_and_client
from tests.client.samples import look_up, record

pytestmark = pytest.mark.unhurried


def pay(client: AsyncClient, id_: str, deadline_s: float = 10.0) -> asyncio.Task:
    return asyncio.create_task(client.create_transfer(Transfer(id_, "a", "b", 1), deadline_s=deadline_s))


def lack_old_ids(arrival: Arrival) -> None:
    if any(item.id.startswith("old") for item in arrival.params[0]):
        arrival.refuse("overloaded/history")
    else:
        arrival.answer()


async def test_requests_that_wait_for_history_leave_room_for_new_payments() -> None:
    async with node_and_client() as (node, client):
        node.usual, waiting = lack_old_ids, []
        for number in range(3):
            waiting.append(pay(client, f"old-{number}"))
            await node.wait_until(lambda number=number: [f"old-{number}"] in node.batches())

        await pay(client, "new")

        assert node.created == ["new"]
        assert not any(task.done() for task in waiting)
        node.usual = answer
        await asyncio.gather(*waiting)
        assert sorted(node.created) == ["new", "old-0", "old-1", "old-2"]


async def test_the_calls_that_shared_a_request_with_an_old_id_go_on_without_it() -> None:
    async with node_and_client() as (node, client):
        node.usual = lack_old_ids
        calls = [pay(client, "old" if number == 40 else f"new-{number}") for number in range(64)]
        old = calls.pop(40)

        await asyncio.gather(*calls)

        assert len(node.batches()[0]) == 64
        assert len(node.arrivals) <= 1 + 2 * 6
        assert (len(node.created), old.done()) == (63, False)
        node.usual = answer
        await old


async def test_the_halves_of_a_request_remember_an_attempt_that_may_have_happened() -> None:
    async with node_and_client() as (node, client):
        node.script.append(hang_up_after)
        node.usual = lack_old_ids

        errors = await asyncio.gather(pay(client, "old-1", 0.4), pay(client, "old-2", 0.4), return_exceptions=True)

        assert ["old-1"] in node.batches()
        assert [type(error) for error in errors] == [OutcomeUnknown, OutcomeUnknown]


async def test_a_deadline_does_not_cut_short_an_attempt_that_would_be_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftpay.client.retries.BUSY_PAUSE_S_MAX", 0.001)

    async with node_and_client() as (node, client):
        loop = asyncio.get_running_loop()
        node.usual = lambda arrival: loop.call_later(0.06, lack_old_ids, arrival)

        with pytest.raises(NotCommitted):
            await pay(client, "old", 0.4)

        assert len(node.arrivals) > 2


async def test_the_lookups_that_shared_a_request_with_an_old_id_are_answered() -> None:
    async with node_and_client() as (node, client):
        node.usual = lambda one: one.refuse("unavailable/history") if "old" in one.params[0] else look_up(one)
        old = asyncio.create_task(client.lookup_accounts(["old"]))

        assert await asyncio.gather(*(client.lookup_accounts([id_]) for id_ in "ab")) == [[record("a")], [record("b")]]

        assert node.arrivals[0].params[0] == ["old", "a", "b"]
        node.usual = look_up
        assert await old == [record("old")]


async def test_lookups_that_are_too_many_together_for_a_nodes_memory_are_answered_apart() -> None:
    async with node_and_client() as (node, client):
        node.usual = lambda one: one.refuse("unavailable/memory") if len(one.params[0]) > 2 else look_up(one)
        ids = [*"abcdefgh"]

        found = await asyncio.gather(*(client.lookup_accounts([id_], deadline_s=3) for id_ in ids))

        assert node.arrivals[0].params[0] == ids
        assert found == [[record(id_)] for id_ in ids]
