"""A caller gains nothing by opening more connections, and waits for what its requests cost."""

import asyncio
import threading
import time
from types import SimpleNamespace

import pytest
from msgspec.msgpack import encode

from raftpay import Account, AsyncClient
from raftpay.client.arguments import TRANSFER_ITEMS, encode_items, join_items
from raftpay.client.transactions import _encode_transactions
from raftpay.config import MIB, LimitsConfig
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.slices import run_slices
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.replica.epochs import Epoch
from raftpay.errors import Rejected, TooLargeError
from raftpay.model import CreateTransfers, Transaction, Transfer, TransferFlag
from raftpay.model.types import METADATA_BYTES_MAX
from raftpay.server.load.payment_priority import PaymentPriority
from raftpay.server.load.query_scheduler import HEAVY_MAX, QueryScheduler
from raftpay.server.load.write_queue import ALLOWANCE_BYTES, UNSEALED_BYTES_MAX, QueuedWrite, WriteQueue, WriteThrottle
from raftpay.server.rpc.rpc_calls import RpcCall
from raftpay.server.rpc.rpc_server import RpcServer
from raftpay.server.writes.requests import PAIRS_AND_CONDITIONS_MAX, check_create_transactions, check_create_transfers
from raftpay.support.wire.fair_share import TURN_BUDGET_S
from raftpay.support.wire.rpc import encode_request
from tests.harness.waiting import until
from tests.server.cluster import STEADY
from tests.server.fake_connections import GREEDY, MODEST, Collected, RunningNode, connect
from tests.server.sealed_history import LedgerFixture

MOST = {f"{key:x}": "é" * 250 for key in range(16)}
LEG = Transfer("", "alice", "bob", 1)


def write_of(caller, count=1):
    return QueuedWrite(RpcCall(Collected(caller), 0), check_create_transfers(encode([LEG] * count)), queued_s=1.0)


def waiting_for(item):
    while not item.wait(60):
        yield


def refunds(name, count, flags=0):
    return [
        Transfer(f"{name}{n}", "", "", 0, flags=TransferFlag.REVERSAL | flags, target_id="fat") for n in range(count)
    ]


async def test_a_full_node_takes_connections_from_the_caller_that_has_most():
    rpc_server = RpcServer(LimitsConfig(connections_max=6), lambda *_: None, dict, lambda _: "", PaymentPriority(int))
    for caller in [GREEDY] * 9 + [MODEST] * 9 + [GREEDY]:
        connect(rpc_server, caller)

    assert sorted(one.caller.name for one in rpc_server.connections) == ["greedy"] * 3 + ["modest"] * 3


async def test_the_longest_idle_connection_gives_way_and_a_refusal_is_reported(monkeypatch):
    def begin(call, operation, _):
        if operation.name != "changes":
            call.answer(None)

    server = RpcServer(LimitsConfig(connections_max=3), begin, dict, lambda _: "", PaymentPriority(int))
    polling, paying, greeting = (connect(server, GREEDY) for _ in range(3))
    for connection, method in ((polling, "changes"), (paying, "status"), (greeting, "greet")):
        connection.data_received(encode_request(1, method, []))
    await until(lambda: paying.is_idle and greeting.is_idle)

    with monkeypatch.context() as patch:
        patch.setattr("raftpay.server.rpc.rpc_server.IDLE_S", 0)
        first = connect(server, GREEDY)
        assert server.connections == {polling, paying, first}
        second = connect(server, GREEDY)
    assert server.occupancy() == (3, False)
    connect(server, GREEDY)

    assert server.connections == {polling, first, second}
    assert server.occupancy() == (3, True)
    assert server.refused == {"overloaded/connections": 1}


async def test_slow_requests_on_many_connections_delay_another_caller_by_one():
    begun = []

    def begin(call, *_):
        begun.append(call.caller.name)
        time.sleep(TURN_BUDGET_S)

    rpc_server = RpcServer(LimitsConfig(), begin, dict, lambda _: "", PaymentPriority(int))
    for caller in [GREEDY] * 5 + [MODEST]:
        connect(rpc_server, caller).data_received(encode_request(1, "status", []))

    await until(lambda: len(begun) == 6)
    assert begun.index("modest") == 1


async def test_queries_take_turns_by_caller_and_few_heavy_ones_are_under_way():
    queries, done, running, most = (
        QueryScheduler("n1", RunningNode(), lambda _, then: then(), PaymentPriority(int)),
        [],
        set(),
        0,
    )

    def steps(call):
        nonlocal most
        running.add(call)
        most = max(most, len(running))
        yield from [None] * 10
        running.remove(call)
        done.append(call.caller.name)

    for caller in [GREEDY] * 50 + [MODEST]:
        queries.add(call := RpcCall(Collected(caller), 0), steps(call), is_heavy=True)

    await until(lambda: len(done) == 51)
    assert (done[0], most) == ("modest", HEAVY_MAX + 1)


@pytest.mark.parametrize(("size_bytes_max", "requests_max"), [(MIB, 50), (1500, 1000)])
def test_a_caller_that_fills_the_write_queue_neither_keeps_another_out_nor_goes_first(size_bytes_max, requests_max):
    queue = WriteQueue(size_bytes_max=size_bytes_max, small_items_max=10, requests_max=requests_max)
    while queue.has_room((write := write_of(GREEDY)).call, write.request):
        queue.add(write)

    write = write_of(MODEST)
    assert queue.has_room(write.call, write.request)
    queue.add(write)
    assert write in queue.take_batch(2, MIB)


@pytest.mark.unhurried
async def test_a_caller_rests_after_a_slow_command_only_if_others_write():
    large, small = write_of(GREEDY, 20), write_of(GREEDY)
    pacing = WriteThrottle(Ledger(), PaymentPriority(int), small_items_max=10, memory_free_bytes=lambda: None)
    pacing.ended([large], 0.6)
    assert not pacing.held([large])

    pacing.ended([write_of(MODEST)], 0.001)
    pacing.ended([large], 0.6)
    assert pacing.held([large, small, write_of(MODEST, 20)]) == {large}
    await until(lambda: not pacing.held([large]))


def test_a_caller_that_has_used_up_its_allowance_of_metadata_waits_for_the_next_second(node):
    def write_with_metadata(caller):
        transfers = [Transfer("t", "alice", "bob", 1, metadata=MOST)] * (ALLOWANCE_BYTES // METADATA_BYTES_MAX)
        return QueuedWrite(RpcCall(Collected(caller), 0), check_create_transfers(encode(transfers)), queued_s=1.0)

    # Sealing is behind in this ledger.
    ledger = SimpleNamespace(
        boundaries=[0, 1], unsealed_metadata_bytes=UNSEALED_BYTES_MAX + 1, count_open_metadata_bytes=int
    )
    throttle = WriteThrottle(ledger, PaymentPriority(int), small_items_max=10, memory_free_bytes=lambda: None)
    throttle.ended([write_of(MODEST)], 0.001)
    first, second, other = map(write_with_metadata, (GREEDY, GREEDY, MODEST))
    assert not throttle.held([first])
    ledger.unsealed_metadata_bytes += ALLOWANCE_BYTES
    throttle.ended([first], 0.001)

    node.run_s(0.9)
    assert throttle.held([second, other]) == {second}
    node.run_s(0.2)
    assert not throttle.held([second, other])


async def test_requests_that_may_store_much_wait_for_sealing_and_for_memory(run_cluster, monkeypatch):
    monkeypatch.setattr("raftpay.server.load.write_queue.UNSEALED_BYTES_MAX", MIB)

    def payroll(id_):
        return [Transaction(id_, [LEG] * 256, [], MOST)]

    async with run_cluster(STEADY + "[limits]\nrequest_timeout_s = 60\n", start=False) as cluster:
        await cluster.start(sizes=WindowSizes(block_entries=20, segment_entries=100))
        leader = await cluster.leader()
        commit, (one, other, small) = leader.service.group_commit, [await cluster.client(leader) for _ in range(3)]
        await one.create_accounts("alice", "bob")
        leader.replica.sealer._retry_at_s = float("inf")
        await one.call("create_transactions", payroll("first"))

        shared, inherited = (
            one.send("create_transactions", payroll("second")),
            other.send_transfers(*refunds("r", 200)),
        )
        await until(lambda: len(commit._queue.held) == 2)
        assert (await small.call("create_transfers", [Transfer("fat", "alice", "bob", 1, metadata=MOST)]))[1] == bytes(
            1
        )
        assert leader.replica.ledger.transfer_count == 257

        leader.replica.sealer._retry_at_s = 0
        leader.replica.sealer.look()
        assert ((await one.result(shared))[1], (await other.result(inherited))[1]) == (bytes(1), bytes(200))

        leader._memory_free_bytes = lambda: 130 * MIB
        code, message = await one.refusal("create_transactions", payroll("third"))
        assert (code, "it has 130" in message) == ("overloaded", True)


def test_long_chains_are_read_one_at_a_time(monkeypatch):
    monkeypatch.setattr("raftpay.core.ledger.query.changes._LONG_CHAIN_METADATA", 1000)
    fixture = LedgerFixture()
    fixture.is_put_off = True
    fixture.apply(CreateTransfers([Transfer("fat", "alice", "bob", 1, metadata={"k": "v" * 200})]))
    changes, at = fixture.ledger.changes, fixture.ledger.changes.extent
    fixture.apply(CreateTransfers(refunds("r", 600, TransferFlag.LINKED) + refunds("last", 1)))
    first, second = (changes.page(at, limit=100, lineages=Epoch().lineages(1)) for _ in range(2))

    for page in [first] * 2 + [second] * 100:
        next(page)

    assert run_slices(first) == run_slices(second)


def test_a_batch_that_would_take_too_long_to_decode_is_refused():
    pairs = b"\xdf" + (PAIRS_AND_CONDITIONS_MAX + 1).to_bytes(4) + b"\xa0\xa0" * (PAIRS_AND_CONDITIONS_MAX + 1)
    with pytest.raises(TooLargeError, match="pairs of metadata"):
        check_create_transfers(encode([LEG])[:-2] + pairs + encode(None))
    with pytest.raises(TooLargeError, match="and conditions"):
        check_create_transactions(encode([["t", [LEG], [[""]] * (PAIRS_AND_CONDITIONS_MAX + 1)]]))


@pytest.mark.parametrize("reference", ["", "x" * 200], ids=["short", "long"])
def test_the_legs_of_a_request_are_limited_like_its_items(reference):
    legs = [Transfer("", "alice", "bob", 1, reference=reference)] * 2
    transactions = [Transaction(f"t{number}", legs) for number in range(4096)]

    assert check_create_transactions(encode(transactions[1:])).item_count == 8190
    with pytest.raises(TooLargeError, match="found 8192 legs, expected at most 8190"):
        check_create_transactions(encode(transactions))


def continuing(count, flags=TransferFlag.ADJUST, linked=0):
    return [
        Transfer(f"a{left}", "", "", 1, flags=flags | linked * bool(left), target_id="hold")
        for left in reversed(range(count))
    ]


@pytest.mark.parametrize("flags", [TransferFlag.ADJUST, TransferFlag.POST_PENDING | TransferFlag.KEEP_REST])
@pytest.mark.parametrize("reference", ["", "x" * 141], ids=["scanned", "decoded"])
@pytest.mark.parametrize("as_legs", [False, True])
def test_a_request_that_continues_holds_enters_no_more_rows_than_any_other(flags, reference, as_legs):
    def check(items):
        if as_legs:
            return check_create_transactions(encode([Transaction(one.id, [one]) for one in items]))
        return check_create_transfers(encode(items))

    plain = [Transfer("last", "alice", "bob", 1, reference=reference)] * 2
    assert check([*continuing(4094, flags), *plain]).weight == 8190
    assert check(continuing(100, flags)).weight == 200
    with pytest.raises(TooLargeError, match="found 8192 rows"):
        check([*continuing(4095, flags), *plain])


def test_the_client_splits_such_a_list_between_its_chains():
    chains = [*continuing(3000, linked=TransferFlag.LINKED), *continuing(4095, linked=TransferFlag.LINKED)]
    batches = encode_items(TRANSFER_ITEMS, chains)
    wholes = _encode_transactions(None, [Transaction(one.id, [one]) for one in continuing(8190)])

    assert [(one.count, one.extra_rows) for one in batches] == [(3000, 3000), (4095, 4095)]
    assert [check_create_transactions(join_items([one.body], one.count)).weight for one in wholes] == [8190, 8190]
    # So that the calls of many tasks do not add up to too much.
    assert encode_items(TRANSFER_ITEMS, continuing(1))[0].extra_rows == 1
    with pytest.raises(Rejected, match=r"transfers\[1\]: 4096 items must travel together"):
        encode_items(TRANSFER_ITEMS, [*continuing(1), *continuing(4096, linked=TransferFlag.LINKED)])


async def test_more_steps_of_holds_than_fit_into_a_request_arrive_from_one_call_or_from_many(run_cluster):
    def capture(number):
        return Transfer(
            f"c{number}", "", "", 1, flags=TransferFlag.POST_PENDING | TransferFlag.KEEP_REST, target_id="h"
        )

    async with (
        run_cluster(STEADY) as cluster,
        AsyncClient(cluster.config.client_addresses, deadline_s=50) as client,
    ):
        await client.create_accounts([Account("alice", "EUR"), Account("bob", "EUR")])
        await client.create_transfer(Transfer("h", "alice", "bob", 10_000, flags=TransferFlag.PENDING))
        calls = [range(4200), range(4200, 6300), range(6300, 8400)]
        results = await asyncio.gather(*(client.create_transfers([*map(capture, one)]) for one in calls))
        (bob,) = await client.lookup_accounts(["bob"])

        assert [(len(one), one.are_ok) for one in results] == [(4200, True), (2100, True), (2100, True)]
        assert (bob.credits_posted, bob.credits_pending) == (8400, 1600)


async def test_an_update_that_is_too_long_is_rejected_and_not_in_doubt(run_cluster):
    async with run_cluster() as cluster, AsyncClient(cluster.config.client_addresses) as client:
        for size in (2 * MIB, 9 * MIB):
            with pytest.raises(Rejected) as caught:
                await client.update_account("alice", {"k": "v" * size})
            assert caught.value.code == "limit"


@pytest.mark.parametrize(("limit", "value"), [("_METADATA_BYTES_MAX", 3 * MIB), ("_ROWS_MAX", 400)])
async def test_a_follower_that_seals_slowly_stops_applying_and_then_catches_up(run_cluster, monkeypatch, limit, value):
    monkeypatch.setattr(f"raftpay.core.replica.sealer.{limit}", value)

    async with run_cluster(STEADY, start=False) as cluster:
        await cluster.start(sizes=WindowSizes(block_entries=20, segment_entries=100))
        client, slow = await cluster.client(await cluster.leader()), (await cluster.followers())[0]
        await client.create_accounts("alice", "bob")
        may_seal = threading.Event()
        slow.replica.background.run(waiting_for(may_seal), lambda _: None)

        for number in range(4):
            await client.call("create_transactions", [Transaction(f"t{number}", [LEG] * 256, [], MOST)])
        await until(lambda: slow.replica.sealer._resume)
        applied = slow.replica.ledger.transfer_count
        may_seal.set()

        assert applied == 2 * 256
        await until(lambda: slow.replica.ledger.transfer_count == 4 * 256)


async def test_a_leader_with_too_many_unsealed_rows_makes_payments_wait_and_keeps_its_term(run_cluster, monkeypatch):
    monkeypatch.setattr("raftpay.core.replica.sealer._ROWS_MAX", 400)

    async with run_cluster(STEADY, start=False) as cluster:
        await cluster.start(sizes=WindowSizes(block_entries=20, segment_entries=100))
        leader = await cluster.leader()
        client = await cluster.client(leader)
        await client.create_accounts("alice", "bob")
        term = leader.replica.raft.term
        may_seal = threading.Event()
        leader.replica.background.run(waiting_for(may_seal), lambda _: None)

        async def pay():
            for number in range(4):
                await client.call("create_transactions", [Transaction(f"t{number}", [LEG] * 256)])

        paying = asyncio.create_task(pay())
        await until(lambda: leader.replica.sealer._resume)
        applied = leader.replica.ledger.transfer_count
        may_seal.set()
        await paying

        assert (applied, leader.replica.ledger.transfer_count) == (2 * 256, 4 * 256)
        assert leader.replica.raft.term == term
