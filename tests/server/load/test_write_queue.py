"""Whose request goes into the next command, and how much of the queue one client may have."""

import random

import msgspec
import pytest

from raftpay.server.load.write_queue import QueuedWrite, WriteQueue
from raftpay.server.rpc.rpc_calls import RpcCall, RpcConnection
from raftpay.server.writes.requests import CheckedRequest
from tests.server.fake_connections import GREEDY, MODEST, Collected

FULL = 8190


@pytest.fixture
def queue() -> WriteQueue:
    return WriteQueue(size_bytes_max=10_000_000, small_items_max=1000, requests_max=1000)


def put(queue: WriteQueue, connection: RpcConnection, items: int, *, number: int = 0, queued_s: float = 1.0) -> None:
    request = CheckedRequest(msgspec.Raw(b""), items * 100, items)
    queue.add(QueuedWrite(RpcCall(connection, number), request, queued_s, is_action=False))


def taken(queue: WriteQueue) -> list[tuple[RpcConnection, int]]:
    return [(write.call.connection, write.call.message_id) for write in queue.take_batch(FULL, 10_000_000)]


def small_taken(queue: WriteQueue, items_max: int = FULL) -> list[tuple[RpcConnection, int]]:
    return [(write.call.connection, write.call.message_id) for write in queue.take_small(items_max, 10_000_000)]


def test_a_payment_can_go_first_whatever_others_have_sent_before(queue: WriteQueue) -> None:
    greedy, modest = [Collected() for _ in range(3)], Collected()
    for number in range(3):
        for connection in greedy:
            put(queue, connection, FULL, number=number)
    assert taken(queue) == [(greedy[0], 0)]

    put(queue, modest, 1)

    assert small_taken(queue) == [(modest, 0)]
    assert [taken(queue) for _ in range(3)] == [[(greedy[1], 0)], [(greedy[2], 0)], [(greedy[0], 1)]]


def test_a_small_request_does_not_overtake_a_large_one_of_its_connection(queue: WriteQueue) -> None:
    one, other = Collected(), Collected()
    for number, items in enumerate((1, 1001, 1)):
        put(queue, one, items, number=number)
    put(queue, other, 1000)

    assert small_taken(queue) == [(one, 0), (other, 0)]
    assert (queue.has_large, small_taken(queue)) == (True, [])
    assert taken(queue) == [(one, 1), (one, 2)]


def test_small_requests_are_taken_as_far_as_they_fit(queue: WriteQueue) -> None:
    connections = [Collected() for _ in range(3)]
    for connection in connections:
        put(queue, connection, 600)

    assert not queue.has_large
    assert small_taken(queue, 599) == []
    assert small_taken(queue, 1200) == [(connections[0], 0), (connections[1], 0)]


@pytest.mark.parametrize("take", [WriteQueue.take_batch, WriteQueue.take_small])
@pytest.mark.parametrize(("size_bytes_max", "count"), [(1999, 1), (2000, 2), (2999, 2)])
def test_a_command_is_filled_up_to_its_last_byte_and_no_further(queue, take, size_bytes_max, count):
    for _ in range(3):
        put(queue, Collected(), 10)

    assert len(take(queue, FULL, size_bytes_max)) == count


def test_the_requests_of_one_connection_keep_their_order(queue: WriteQueue) -> None:
    one, other = Collected(), Collected()
    for number, items in enumerate((5000, 1, 5000, 2, 3000)):
        put(queue, one, items, number=number)
    put(queue, other, 100)

    order = [item for _ in range(5) for item in taken(queue)]

    assert [number for connection, number in order if connection is one] == [0, 1, 2, 3, 4]
    assert len(queue) == queue.size_bytes == queue.item_count == 0


def test_a_full_batch_is_taken_however_many_small_requests_wait(queue: WriteQueue) -> None:
    heavy, shops = Collected(), [Collected() for _ in range(200)]
    for shop in shops:
        put(queue, shop, 100)
    put(queue, heavy, FULL)

    assert taken(queue) == [(heavy, 0)]
    assert taken(queue) == [(shop, 0) for shop in shops[: FULL // 100]]


def test_what_fits_into_one_command_goes_in_the_order_of_arrival(queue: WriteQueue) -> None:
    connections = [Collected() for _ in range(10)]
    for connection in connections:
        put(queue, connection, 800 if connection is connections[0] else 10)

    assert [connection for connection, _ in taken(queue)] == connections


def test_one_connection_never_fills_the_queue(queue: WriteQueue) -> None:
    greedy, late = Collected(), Collected()
    request = CheckedRequest(msgspec.Raw(b""), 819_000, FULL)
    while queue.has_room(RpcCall(greedy, 0), request):
        put(queue, greedy, FULL)

    assert queue.size_bytes <= 5_000_000
    assert queue.has_room(RpcCall(late, 0), request)


def test_what_has_waited_too_long_is_taken_out_wherever_it_stands(queue: WriteQueue) -> None:
    one, other = Collected(), Collected()
    for number, queued_s in enumerate((3.0, 1.0, 2.0)):
        put(queue, one, FULL, number=number, queued_s=queued_s)
    put(queue, other, 1, queued_s=4.0)

    due = queue.take_if(lambda write: write.queued_s <= 2.0)

    assert [write.call.message_id for write in due] == [1, 2]
    assert queue.oldest_queued_s == 3.0
    assert (len(queue), queue.item_count) == (2, FULL + 1)


@pytest.mark.parametrize(("size_bytes", "fits"), [(2_000_000, True), (2_000_001, False)])
def test_the_half_of_a_connection_counts_requests_that_never_had_to_wait(queue, size_bytes, fits):
    connection = Collected()
    put(queue, connection, 40_000)

    assert queue.has_room(RpcCall(connection, 0), CheckedRequest(msgspec.Raw(b""), size_bytes, 1)) == fits


def test_only_another_caller_gets_into_a_queue_that_one_has_filled_at_once(queue):
    request = CheckedRequest(msgspec.Raw(b""), 100, 1)
    for _ in range(1000):
        put(queue, Collected(GREEDY), 1)

    assert not queue.has_room(RpcCall(Collected(GREEDY), 0), request)
    assert queue.has_room(RpcCall(Collected(MODEST), 0), request)


def test_turns_do_not_depend_on_when_they_are_worked_out():
    """Asking for room for a request that is far too large makes a queue work out the turns at once."""
    rng = random.Random(1)
    eager, lazy = (WriteQueue(size_bytes_max=10**9, small_items_max=1000, requests_max=1000) for _ in range(2))
    connections = [Collected(caller) for caller in (GREEDY, GREEDY, GREEDY, MODEST)]
    too_large = CheckedRequest(msgspec.Raw(b""), 10**10, 1)

    def dropped(queue):
        return [write.call.message_id for write in queue.take_if(lambda write: write.call.message_id % 5 == 0)]

    for number in range(1000):
        connection, items = rng.choice(connections), rng.choice([1, 900, 5000])
        for queue in (eager, lazy):
            put(queue, connection, items, number=number)
        assert not eager.has_room(RpcCall(connection, 0), too_large)
        if rng.random() < 0.5:
            take = rng.choice([taken, small_taken, dropped])
            assert take(lazy) == take(eager)
