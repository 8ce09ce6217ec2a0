"""History goes to the followers that are well and keep up, and to the leader if there is none."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftpay import AsyncClient, NotCommitted, Rejected
from raftpay.client import MemberInfo, MemberList
from raftpay.client.connections.read_routing import GROUP_SIZE_MAX
from raftpay.client.core import QUERIES_IN_FLIGHT_MAX
from raftpay.client.record_client import RecordClient
from tests.client.peer import hang_up_before, peers, refuse, stay_silent


@asynccontextmanager
async def cluster(*, sick=-1, lagging=-1, kind=AsyncClient):
    """The first of three nodes leads, and the client has looked for the others."""
    async with peers(3) as nodes, kind([node.address for node in nodes]) as client:
        members = [
            MemberInfo(
                f"n{n}",
                "peer:1",
                node.address,
                is_voter=True,
                connected=True,
                match_index=1,
                sickness="its disk is slow" * (n == sick),
            )
            for n, node in enumerate(nodes)
        ]

        def usual(arrival):
            if arrival.method == "members":
                arrival.answer_with(MemberList(1, "n0", members))
            elif nodes.index(arrival.peer) != lagging:
                arrival.answer_with([] if arrival.method == "lookup_accounts" else None)

        for node in nodes:
            node.usual = usual
        client._router.leader = nodes[0].address
        await client.balance_at("a", 1)
        await client._session.discovery._asking
        for node in nodes:
            node.arrivals.clear()
        yield nodes, client


async def shares(nodes, client, times=6, **how):
    for _ in range(times):
        await client.balance_at("a", 1, **how)
    return [sum(one.method == "balance_at" and one.params[-1] == "linearizable" for one in n.arrivals) for n in nodes]


@pytest.mark.parametrize(
    ("trouble", "how", "expected"),
    [
        ({}, {}, [0, 3, 3]),
        ({"sick": 1}, {}, [0, 0, 6]),
        ({"sick": 1, "lagging": 2}, {}, [6, 0, 0]),
        ({}, {"deadline_s": 1.9}, [6, 0, 0]),
    ],
)
async def test_history_goes_to_the_followers_that_are_well(trouble, how, expected):
    async with cluster(**trouble) as (nodes, client):
        assert await shares(nodes, client, **how) == expected
        assert client._router.leader == nodes[0].address


@pytest.mark.parametrize("fault", [hang_up_before, stay_silent, refuse("overloaded"), refuse("method_not_found")])
async def test_a_follower_that_fails_is_asked_once_and_the_leader_answers_for_it(fault):
    async with cluster() as (nodes, client):
        nodes[1].usual = fault
        assert await shares(nodes, client) == [1, 1, 5]


async def test_a_long_query_stays_with_its_follower_and_others_go_around_it():
    async with cluster() as (nodes, client):
        busy = next(node for node in nodes if node.address == client._session.discovery.followers.addresses[0])
        busy.script.append(stay_silent)
        long = asyncio.ensure_future(client.balance_at("a", 1))
        await busy.wait_for_requests(4)

        assert sorted(await shares(nodes, client)) == [0, 1, 6]
        assert not long.done()
        busy.arrivals[0].answer_with(None)
        await long


@pytest.mark.unhurried
async def test_queries_that_a_healthy_follower_never_answers_end_at_their_own_deadlines_and_free_their_slots(
    monkeypatch,
):
    monkeypatch.setattr("raftpay.client.connections.read_routing.DEADLINE_S_MIN", 0)

    async def failure(deadline_s):
        with pytest.raises(NotCommitted, match=f"no answer within {deadline_s} s") as caught:
            await client.balance_at("a", 1, deadline_s=deadline_s)
        ended.append((deadline_s, "never sent" in str(caught.value)))

    async with cluster(sick=1) as (nodes, client):
        usual, ended = nodes[2].usual, []
        nodes[2].usual = lambda arrival: arrival.method == "balance_at" or usual(arrival)
        others = [0.2] * (QUERIES_IN_FLIGHT_MAX - 2)

        await asyncio.gather(*map(failure, [0.3, 0.1, *others, 0.05]))

        assert ended == [(0.05, True), *((deadline_s, False) for deadline_s in (0.1, *others, 0.3))]
        nodes[2].usual = usual
        assert await shares(nodes, client, 1) == [0, 0, QUERIES_IN_FLIGHT_MAX + 1]


async def test_a_rejection_is_not_carried_to_the_leader():
    async with cluster(sick=2) as (nodes, client):
        nodes[1].script.append(refuse("too_large"))
        with pytest.raises(Rejected):
            await client.balance_at("a", 1)
        assert await shares(nodes, client, 1) == [0, 2, 0]


async def test_only_the_leader_may_forbid_a_query_because_a_follower_may_not_know_a_grant_yet():
    async with cluster(sick=2) as (nodes, client):
        nodes[1].script.append(refuse("forbidden"))
        assert await shares(nodes, client, 3) == [1, 3, 0]


async def test_concurrent_queries_leave_in_one_write():
    async with cluster(sick=1) as (nodes, client):
        transport, writes = client._session.connections.ready(nodes[2].address)._transport, []
        transport.write = lambda data, write=transport.write: (writes.append(data), write(data))

        await asyncio.gather(*(client.balance_at("a", 1) for _ in range(10)))

        assert [data.count(b"balance_at") for data in writes[:2]] == [1, 9]


@pytest.mark.unhurried
async def test_a_gateway_sends_the_queries_of_one_iteration_to_one_follower_and_the_next_to_the_other():
    async with cluster(kind=RecordClient) as (nodes, client):
        counts = []
        for count in (10, 10, GROUP_SIZE_MAX + 5):
            await asyncio.gather(*(client.balance_at("a", 1) for _ in range(count)))
            counts.append(sorted(await shares(nodes, client, 0)))

        assert counts == [[0, 0, 10], [0, 10, 10], [0, 15, 10 + GROUP_SIZE_MAX]]
