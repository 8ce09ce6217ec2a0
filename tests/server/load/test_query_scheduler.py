"""Who waits for whom: a client that asks for much is answered, and the others do not wait for the end of it."""

import asyncio
from collections.abc import Iterator
from functools import partial

import pytest

from raftpay.config import LimitsConfig
from raftpay.core.ledger.slices import LongWork, PageWait, as_disk_job
from raftpay.server.load.payment_priority import PaymentPriority
from raftpay.server.load.query_scheduler import PendingQuery, QueryScheduler
from raftpay.server.rpc.calls import Call
from raftpay.server.rpc.rpc_calls import RpcCall
from raftpay.server.rpc.rpc_server import BULK_BYTES, BULK_PER_TURN, RpcServer
from raftpay.support.wire.rpc import encode_request
from tests.harness.waiting import until
from tests.server.fake_connections import Collected, Line, RunningNode


async def test_a_query_waits_for_one_step_of_each_other_connection() -> None:
    """And not for the hundred queries, of a thousand steps each, that one of them has asked before."""
    queries = QueryScheduler("n1", RunningNode(), lambda job, then: then(), PaymentPriority(int))
    greedy, modest = Collected(), Collected()
    steps_done = steps_before_modest = 0

    def long(call: Call) -> Iterator[None]:
        nonlocal steps_done
        for _ in range(1000):
            steps_done += 1
            yield
        call.answer("long")

    def short(call: Call) -> Iterator[None]:
        nonlocal steps_before_modest
        steps_before_modest = steps_done
        call.answer("short")
        yield

    for number in range(100):
        call = RpcCall(greedy, number)
        queries.add(call, long(call))
    call = RpcCall(modest, 0)
    queries.add(call, short(call))
    await until(lambda: modest.responses)

    assert steps_before_modest == 1
    await until(lambda: len(greedy.responses) == 100)
    assert queries.count == 0


async def test_a_balance_that_waits_for_the_disk_holds_up_no_other():
    jobs, answered = [], []
    queries = QueryScheduler("n1", RunningNode(), lambda job, then: jobs.append(then), PaymentPriority(int))
    gateway = Collected()

    def answer(call, name):
        if name != "warm":
            yield from as_disk_job(int)
        answered.append(name)
        call.answer(name)

    for number, name in enumerate(["hanging", "cold", "warm"]):
        call = RpcCall(gateway, number)
        queries.enqueue(PendingQuery(call, answer(call, name), is_balance=True))
    await until(lambda: answered == ["warm"])
    jobs.pop()()
    await until(lambda: answered == ["warm", "cold"])
    queries.close()
    jobs.pop()()

    assert (len(gateway.responses), queries.count, queries.has_work_of(gateway)) == (3, 0, False)


def test_a_balance_passes_one_that_waits_for_the_disk_however_many_have_waited_before(node):
    jobs = []
    queries = QueryScheduler("n1", RunningNode(), lambda job, then: jobs.append(then), PaymentPriority(int))
    gateway = Collected()

    def answer(call, *, is_cold):
        if is_cold:
            yield from as_disk_job(int)
        call.answer(None)

    for _ in range(100):
        cold, warm = RpcCall(gateway, 0), RpcCall(gateway, 1)
        for call in (cold, warm):
            queries.enqueue(PendingQuery(call, answer(call, is_cold=call is cold), is_balance=True))
        node.run_s(0.01)
        jobs.pop()()
        node.run_s(0.01)

    assert [message.message_id for message in gateway.messages()] == [1, 0] * 100


async def test_a_query_that_waits_for_the_disk_holds_up_only_its_own_connection() -> None:
    jobs = []
    queries = QueryScheduler("n1", RunningNode(), lambda job, then: jobs.append((job, then)), PaymentPriority(int))
    reader, other = Collected(), Collected()

    def answer(call: Call, *, is_cold: bool) -> Iterator[None]:
        call.answer((yield from as_disk_job(lambda: "read")) if is_cold else "known")

    for number, connection in enumerate((reader, reader, other)):
        call = RpcCall(connection, number)
        queries.add(call, answer(call, is_cold=number == 0))
    await until(lambda: other.responses)
    assert not reader.responses

    ((job, then),) = jobs
    list(job.steps)
    then()
    await until(lambda: len(reader.responses) == 2)

    assert [bytes(message.result) for message in reader.messages()] == [b"\xa4read", b"\xa5known"]


async def test_long_work_holds_up_only_work_of_its_kind_and_is_refused_at_the_end() -> None:
    jobs, begun = [], []
    queries = QueryScheduler("n1", RunningNode(), lambda job, then: jobs.append(then), PaymentPriority(int))
    client = Collected()

    def answer(call: Call, kinds: str) -> Iterator[object]:
        for kind in kinds:
            yield LongWork(kind)
        begun.append(call.message_id)
        call.answer((yield from as_disk_job(lambda: "built")) if kinds.endswith("a") else "known")

    for number, kinds in enumerate(("a", "aa", "b", "", "ba")):
        call = RpcCall(client, number)
        queries.add(call, answer(call, kinds), is_heavy=True)
    await until(lambda: len(client.responses) == 2 and jobs)
    assert (sorted(begun), queries.count) == ([0, 2, 3], 3)

    jobs.pop()()
    await until(lambda: jobs)
    queries.close()
    jobs.pop()()

    outcomes = {one.message_id: one.error and one.error.code for one in client.messages()}
    assert outcomes == {0: None, 1: "unavailable", 2: None, 3: None, 4: "unavailable"}
    assert queries.count == 0


async def test_a_query_that_raises_is_the_only_one_refused() -> None:
    queries = QueryScheduler("n1", RunningNode(), lambda job, then: then(), PaymentPriority(int))
    client = Collected()

    def answer(call: Call, reply: int) -> Iterator[None]:
        if reply > 9:
            raise OverflowError("a sum is too large")
        call.answer(reply)
        yield

    for number, reply in ((1, 10), (2, 9)):
        call = RpcCall(client, number)
        queries.add(call, answer(call, reply))
    await until(lambda: len(client.responses) == 2)

    refused, answered = client.messages()
    assert refused.error is not None
    assert refused.error.code == "unavailable"
    assert refused.error.message == "n1 could not answer this query, ask another node: a sum is too large"
    assert answered.error is None


async def test_bulk_senders_are_read_in_parts_and_only_a_few_per_loop_iteration() -> None:
    """uvloop reads eight megabytes of one connection in a row, if it may."""
    rpc_server = RpcServer(
        LimitsConfig(), lambda call, operation, read: call.answer(None), dict, lambda _: "", PaymentPriority(int)
    )
    part = encode_request(1, "create_transfers", [bytes(4 * 1024 * 1024)])[:BULK_BYTES]
    lines = [Line() for _ in range(3 * BULK_PER_TURN)]
    for line in lines:
        connection = rpc_server.connect()
        connection.connection_made(line)
        connection.data_received(part)
    modest, quick = Line(), rpc_server.connect()
    quick.connection_made(modest)
    quick.data_received(encode_request(1, "status", [])[:-1])

    read = []
    for _ in range(4):
        read.append(sum(line.is_read for line in lines))
        await asyncio.sleep(0)

    assert read == [0, BULK_PER_TURN, 2 * BULK_PER_TURN, 3 * BULK_PER_TURN]
    assert modest.is_read


@pytest.mark.parametrize(
    ("has_room", "expected"),
    [(True, ["cached", "wrong", "deep", "full", "deep", "full"]), (False, [])],
)
async def test_the_next_queries_of_a_connection_share_a_wait_for_pages_and_keep_their_order(has_room, expected) -> None:
    added = []
    queries, reader = QueryScheduler("n1", RunningNode(), lambda job, then: then(), PaymentPriority(int)), Collected()
    # On a busy machine the slice could end before the queries are added.
    queries._now_s = float

    def rehearse(name: str) -> Iterator[PageWait | None]:
        added.append(name)
        yield None
        if name == "wrong":
            raise ValueError(name)
        if name != "cached":
            yield PageWait(iter(()), has_room=name != "full")

    def answer(call: Call) -> Iterator[PageWait]:
        for _ in range(2 if call.message_id == 0 else 0):
            yield PageWait(iter(()), has_room=has_room)
        call.answer(None)

    for number, name in enumerate(("first", "cached", None, "wrong", "deep", "full", "too many")):
        call = RpcCall(reader, number)
        queries.enqueue(PendingQuery(call, answer(call), rehearse=name and partial(rehearse, name)))
    await until(lambda: len(reader.responses) == 7)

    assert added == expected
    assert [message.message_id for message in reader.messages()] == [*range(7)]
