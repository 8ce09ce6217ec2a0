"""Writes through real sockets, the group commit and the log of three nodes."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager

import msgspec
import pytest

from raftpay.errors import ClockError, StorageError
from raftpay.model import (
    BATCH_ITEMS_MAX,
    Command,
    CreateAccountResult,
    CreateTransferResult,
    OperatorAction,
    OperatorResult,
    Transfer,
    TransferFlag,
)
from raftpay.model.types import COMMAND_VERSION
from raftpay.server.node import Node
from raftpay.server.rpc.rpc_calls import RpcCall
from raftpay.server.writes.admission import LEADER_CHANGED
from raftpay.server.writes.requests import check_create_transfers
from tests.harness.waiting import until
from tests.server.cluster import Cluster
from tests.server.fake_connections import Collected

RunCluster = Callable[..., AbstractAsyncContextManager[Cluster]]

CREATED = CreateTransferResult.CREATED


def payment(id: str, amount: int = 1, **fields: object) -> Transfer:
    return Transfer(id, "alice", "bob", amount, **fields)  # type: ignore[arg-type]  # of the struct's own types


def commands_of(node: Node) -> list[Command]:
    """What the log of a node holds for the ledger, oldest first."""
    journal = node.replica.journal
    entries = journal.entries(journal.first_index, journal.last_index, bytes_max=1 << 30)
    # The engine's type byte and our version byte come first; its own no-ops have no command.
    return [
        msgspec.msgpack.decode(entry.payload[2:], type=Command)
        for entry in entries
        if entry.payload[:2] == bytes((0, COMMAND_VERSION))
    ]


async def test_a_transfer_that_was_answered_is_on_all_nodes(run_cluster: RunCluster) -> None:
    async with run_cluster() as cluster:
        leader = await cluster.leader()
        client = await cluster.client(leader)
        await client.create_accounts("alice", "bob")

        timestamp, results = await client.result(client.send_transfers(payment("t1", 100)))

        assert results == bytes([CREATED])
        for node in cluster.nodes.values():
            await until(lambda node=node: node.replica.ledger.transfer_count == 1)
            (record,) = node.replica.ledger.lookup_transfers(["t1"])
            assert record is not None
            assert (record.amount, record.timestamp) == (100, timestamp)
        assert len({node.replica.ledger.state_digest() for node in cluster.nodes.values()}) == 1


async def test_each_request_gets_its_own_results(run_cluster: RunCluster) -> None:
    async with run_cluster() as cluster:
        leader = await cluster.leader()
        clients = [await cluster.client(leader) for _ in range(3)]
        await clients[0].create_accounts("alice", "bob")

        # All in one turn of the loop, so that they share commands.
        sent = [
            (
                clients[number % 3],
                clients[number % 3].send_transfers(
                    *(payment(f"t{number}-{i}") for i in range(number % 4)),
                    Transfer(f"t{number}-last", "alice", f"nobody-{number}", 1),
                ),
                [CREATED] * (number % 4) + [CreateTransferResult.CREDIT_ACCOUNT_NOT_FOUND],
            )
            for number in range(60)
        ]
        answers = [(await client.result(number), expected) for client, number, expected in sent]

        assert [list(results) for (_, results), _ in answers] == [expected for _, expected in answers]
        times = [timestamp for (timestamp, _), _ in answers]
        assert len(set(times)) == 60
        for number, ((timestamp, _), _) in enumerate(answers):
            if number % 4:
                (record,) = leader.replica.ledger.lookup_transfers([f"t{number}-0"])
                assert record is not None
                assert record.timestamp == timestamp


async def test_requests_that_arrive_together_become_one_command(run_cluster: RunCluster) -> None:
    async with run_cluster("[commit]\ncommands_in_flight_max = 1\n") as cluster:
        leader = await cluster.leader()
        client = await cluster.client(leader)
        await client.create_accounts("alice", "bob")
        before = len(commands_of(leader))

        # In one segment of TCP, so that they arrive together.
        with client.held_back():
            numbers = [client.send_transfers(payment(f"t{i}")) for i in range(100)]
        answers = [await client.result(number) for number in numbers]

        commands = commands_of(leader)[before:]
        assert len(commands) == 1
        ids = [item.id for command in commands for request in command.requests for item in request.items]
        assert ids == [f"t{i}" for i in range(100)]
        assert [timestamp for timestamp, _ in answers] == sorted(timestamp for timestamp, _ in answers)


async def test_a_lone_request_waits_for_no_turn_of_the_loop(run_cluster: RunCluster) -> None:
    async with run_cluster() as cluster:
        leader = await cluster.leader()
        await (await cluster.client(leader)).create_accounts("alice", "bob")
        commit, connection, seen = leader.service.group_commit, Collected(), []
        await until(lambda: not commit.proposer.in_flight and not commit._is_flush_due)
        connection.sent_several, call = False, RpcCall(connection, 1)
        loop = asyncio.get_running_loop()
        leader.replica.machine.on_applied.append(lambda: loop.call_soon(lambda: seen.append(call.is_open)))

        commit.submit(call, check_create_transfers(msgspec.msgpack.encode([payment("t")])))

        assert (len(commit.proposer.in_flight), call.is_open) == (1, True)
        await until(lambda: bool(seen))
        assert (seen[0], call.is_refused) == (False, False)


async def test_no_command_holds_more_items_than_configured_unless_one_request_does(run_cluster: RunCluster) -> None:
    async with run_cluster("[commit]\ncommand_events_max = 10\n") as cluster:
        leader = await cluster.leader()
        client = await cluster.client(leader)
        await client.create_accounts("alice", "bob")
        before = len(commands_of(leader))

        sizes = [4, 4, 4, 10, 1, 25, 3, 9, 1, 1]
        numbers = [
            client.send_transfers(*(payment(f"t{place}-{i}") for i in range(size))) for place, size in enumerate(sizes)
        ]
        answers = [await client.result(number) for number in numbers]

        assert [len(results) for _, results in answers] == sizes
        grouped = [[len(request.items) for request in command.requests] for command in commands_of(leader)[before:]]
        assert [size for group in grouped for size in group] == sizes
        assert all(sum(group) <= 10 or len(group) == 1 for group in grouped)
        assert any(len(group) > 1 for group in grouped)


async def test_a_full_batch_is_accepted_and_one_item_more_is_not(run_cluster: RunCluster) -> None:
    async with run_cluster() as cluster:
        client = await cluster.client(await cluster.leader())
        await client.create_accounts("alice", "bob")
        batch = [payment(f"t{i}") for i in range(BATCH_ITEMS_MAX + 1)]

        _, results = await client.result(client.send_transfers(*batch[:-1]))
        refused = await client.refusal_of(client.send_transfers(*batch))

        assert results == bytes(BATCH_ITEMS_MAX)
        assert refused == ("too_large", "events: found 8191, expected at most 8190 in one request")


async def test_a_leader_hashes_full_batches_after_their_replies_and_agrees_with_its_followers(
    run_cluster: RunCluster,
) -> None:
    async with run_cluster(SLOW) as cluster:
        leader = await cluster.leader()
        client = await cluster.client(leader)
        await client.create_accounts("alice", "bob")
        ledgers = [node.replica.ledger for node in cluster.nodes.values()]

        for name in "tuv":
            await client.result(client.send_transfers(*(payment(f"{name}{i}") for i in range(BATCH_ITEMS_MAX))))
            await until(lambda: not leader.replica.ledger.has_deferred_hashing)

        await until(lambda: all(ledger.transfer_count == 3 * BATCH_ITEMS_MAX for ledger in ledgers))
        assert len({ledger.state_digest() for ledger in ledgers}) == 1


async def test_items_may_come_as_a_plain_array_of_any_msgpack_client(run_cluster: RunCluster) -> None:
    async with run_cluster() as cluster:
        client = await cluster.client(await cluster.leader())

        _, accounts = await client.call("create_accounts", [["alice", "EUR"], ["bob", "EUR"]])
        _, transfers = await client.call("create_transfers", [["t1", "alice", "bob", 5]])

        assert accounts == bytes([CreateAccountResult.CREATED] * 2)
        assert transfers == bytes([CREATED])


async def test_an_operators_action_is_logged_and_answered_with_one_number(run_cluster: RunCluster) -> None:
    async with run_cluster() as cluster:
        client = await cluster.client(await cluster.leader())
        await client.create_accounts("alice", "bob")

        timestamp, done = await client.call("operate", OperatorAction.FREEZE, "alice", 0)
        _, missing = await client.call("operate", OperatorAction.FREEZE, "carol")
        _, frozen = await client.result(client.send_transfers(payment("t1")))

        assert timestamp > 0
        assert (done, missing) == (OperatorResult.DONE, OperatorResult.ACCOUNT_NOT_FOUND)
        assert frozen == bytes([CreateTransferResult.DEBIT_ACCOUNT_FROZEN])


async def test_a_malformed_write_is_refused_with_its_field_and_nothing_is_logged(run_cluster: RunCluster) -> None:
    cases = [
        (
            "create_transfers",
            ([["t", "a", "b", 1], ["t", "a", "b", 1.5]],),
            "events[1].amount: expected int or null, found float",
        ),
        ("create_transfers", ([],), "events: found none, expected at least one"),
        ("create_transfers", ("x",), "events: expected a msgpack array, found byte 0xa1"),
        ("create_transfers", (b"",), "events: expected a msgpack array, found nothing"),
        ("create_transfers", (), "params: expected [events], or [events, the number of a request]"),
        ("create_transfers", ([], []), "params: expected [events], or [events, the number of a request]"),
        ("create_accounts", ([["a"]],), "events[0]: expected array of at least length 2, found 1"),
        ("operate", (1,), "params: expected array of at least length 2, found 1"),
        ("operate", (1, 2), "account_id: expected str, found int"),
        ("operate", (1, "a", None), "overdraft_limit: expected int, found null"),
        ("operate", (7, "a"), "action: invalid enum value 7"),
    ]

    async with run_cluster() as cluster:
        leader = await cluster.leader()
        client = await cluster.client(leader)
        before = leader.raft.last_index

        for method, params, expected in cases:
            assert await client.refusal(method, *params) == ("invalid", expected)

        assert leader.raft.last_index == before


async def test_a_follower_sends_writers_to_the_leaders_client_address(run_cluster: RunCluster) -> None:
    async with run_cluster() as cluster:
        leader = await cluster.leader()
        follower = (await cluster.followers())[0]
        client = await cluster.client(follower)

        response = await client.response(client.send_transfers(payment("t1")))

        assert response.error is not None
        assert (response.error.code, response.error.leader) == ("not_leader", leader.node_config.client)
        assert response.error.message == f"{follower.name} does not lead, {leader.name} does"


async def test_a_node_of_a_cluster_that_was_not_bootstrapped_says_how_to_bootstrap_it(run_cluster: RunCluster) -> None:
    async with run_cluster(start=False) as cluster:
        await cluster.start("n1")
        client = await cluster.client(cluster.nodes["n1"])

        code, message = await client.refusal_of(client.send_transfers(payment("t1")))

        assert code == "unavailable"
        assert "n1 knows no leader that is ready" in message
        assert "run `raftpay found`" in message
        assert "try again" not in message


# Long enough that a leader without followers goes on believing in itself while a test looks at its queue.
SLOW = "[raft]\nelection_timeout_min_s = 1.0\nelection_timeout_max_s = 1.5\n"


async def cut_off_leader(cluster: Cluster) -> Node:
    """The leader, its followers gone: what it proposes stays in flight until it notices."""
    leader = await cluster.leader()
    client = await cluster.client(leader)
    await client.create_accounts("alice", "bob")
    for node in await cluster.followers():
        await cluster.close_node(node)
    # As on a short link, however busy this machine is.
    leader.raft._engine.timeouts.scale_to(1)
    return leader


async def test_a_repeat_waits_for_its_first_copy_while_other_writes_go_on(run_cluster: RunCluster) -> None:
    async with run_cluster("[commit]\ncommands_in_flight_max = 8\n") as cluster:
        leader = await cluster.leader()
        proposer = leader.service.group_commit.proposer
        first, repeating, other = [await cluster.client(leader) for _ in range(3)]
        await first.create_accounts("alice", "bob")
        unfinished = []
        proposer._finish = lambda *outcome: unfinished.append(outcome)
        first.send_transfers(payment("slow"))
        await until(lambda: unfinished)

        repeat = repeating.send_transfers(payment("slow"))
        repeating.send_transfers(payment("behind"))
        await repeating.call("status")
        other.send_transfers(payment("other"))
        await until(lambda: len(unfinished) > 1)

        logged = [one.id for command in commands_of(leader) for batch in command.requests for one in batch.items]
        assert logged[-3:] == ["bob", "slow", "other"]
        del proposer._finish
        for outcome in unfinished:
            proposer._finish(*outcome)
        assert (await repeating.result(repeat))[1] == bytes([CreateTransferResult.EXISTS])


async def test_while_sealing_is_behind_a_few_payments_and_all_reads_pass(run_cluster: RunCluster) -> None:
    async with run_cluster(SLOW + "[commit]\ncommand_events_max = 16\n") as cluster:
        leader = await cluster.leader()
        bulk, client = await cluster.client(leader), await cluster.client(leader)
        await client.create_accounts("alice", "bob")

        for listener in leader.replica.sealer.on_behind:
            listener(2.0)
        large = bulk.send_transfers(*(payment(f"b{i}") for i in range(3)))
        for id_ in ("t1", "t2"):
            assert (await client.result(client.send_transfers(payment(id_))))[1] == b"\0"
        index = leader.raft.last_index
        one_too_many = client.send_transfers(payment("t3"))

        assert await client.call("lookup_transfers", ["b0", "t3"]) == [None, None]
        assert leader.raft.last_index == index
        assert (await bulk.result(large))[1] == bytes(3)
        assert (await client.result(one_too_many))[1] == b"\0"


async def test_a_flood_of_reads_does_not_keep_out_the_only_read_of_another_client(run_cluster: RunCluster) -> None:
    async with run_cluster(SLOW + "[limits]\nqueue_requests_max = 3\n") as cluster:
        leader = await cut_off_leader(cluster)
        flood, modest = await cluster.client(leader), await cluster.client(leader)
        asked = [flood.send("lookup_accounts", ["alice"]) for _ in range(10)]
        assert (await flood.refusal_of(asked[-1]))[0] == "overloaded"

        assert await modest.call("lookup_accounts", ["nobody"], "local") == [None]


async def test_a_queued_write_whose_caller_has_given_up_or_gone_is_not_logged(run_cluster: RunCluster) -> None:
    async with run_cluster(SLOW) as cluster:
        leader = await cluster.leader()
        group_commit = leader.service.group_commit
        client, leaving = await cluster.client(leader), await cluster.client(leader)
        group_commit.proposer.has_room = lambda: False
        hasty = client.send("create_transfers@100", [payment("hasty")])
        patient = client.send("create_transfers@60000", [payment("patient")])
        leaving.send_transfers(payment("gone"))
        await until(lambda: len(group_commit._queue) == 3)
        leaving.writer.close()
        await asyncio.sleep(0.6)
        del group_commit.proposer.has_room
        group_commit.flush_soon()

        assert (await client.refusal_of(hasty))[0] == "overloaded"
        await client.result(patient)
        assert group_commit.proposer.answered_count == 1
        assert (await client.refusal_of(client.send("status@soon")))[0] == "method_not_found"


async def test_a_write_that_timed_out_may_still_take_effect_and_its_retry_tells(run_cluster: RunCluster) -> None:
    settings = SLOW + "[limits]\nrequest_timeout_s = 0.2\n"

    async with run_cluster(settings) as cluster:
        leader = await cut_off_leader(cluster)
        client = await cluster.client(leader)
        code, _ = await client.refusal_of(client.send_transfers(payment("t0")))
        await cluster.start(*(name for name in cluster.config.nodes if name != leader.name))

        again = await cluster.client(await cluster.leader())
        _, results = await again.result(again.send_transfers(payment("t0")))

        assert code == "unknown"
        assert results[0] in (CREATED, CreateTransferResult.EXISTS)
        assert sum(node.replica.ledger.transfer_count for node in [await cluster.leader()]) == 1


async def test_a_new_leader_sweeps_what_fell_due_under_the_old_one(run_cluster: RunCluster) -> None:
    async with run_cluster() as cluster:
        leader = await cluster.leader()
        client = await cluster.client(leader)
        await client.create_accounts("alice", "bob")
        await client.result(client.send_transfers(payment("t1", timeout_s=1, flags=TransferFlag.PENDING)))
        survivors = await cluster.followers()

        await cluster.close_node(leader)

        for node in survivors:
            await until(
                lambda node=node: node.replica.ledger.transfer_count == 1 and node.replica.ledger.open_hold_count == 0
            )


async def test_a_request_follows_one_that_is_waiting_or_answered(run_cluster: RunCluster) -> None:
    async with run_cluster() as cluster:
        client = await cluster.client(await cluster.leader())
        await client.create_accounts("alice", "bob")

        with client.held_back():
            first = client.send_transfers(payment("t1"))
            second = client.send("create_transfers", [payment("t2")], first)
        answers = [await client.result(first), await client.result(second)]
        answers.append(await client.call("create_transfers", [payment("t3")], second))

        assert [results for _, results in answers] == [bytes([CREATED])] * 3
        assert answers == sorted(answers)


async def test_nothing_follows_a_refused_request_or_one_of_another_connection(run_cluster: RunCluster) -> None:
    async with run_cluster() as cluster:
        leader = await cluster.leader()
        client, other = await cluster.client(leader), await cluster.client(leader)
        await client.create_accounts("alice", "bob")

        with client.held_back():
            first = client.send("create_transfers", [["t1", "alice", "bob", "much"]])
            second = client.send("create_transfers", [payment("t2")], first)
            third = client.send("create_transfers", [payment("t3")], second)
        refusals = [await client.refusal_of(number) for number in (first, second, third)]
        refusals.append(await other.refusal("create_transfers", [payment("t4")], 1))

        assert [code for code, _ in refusals] == ["invalid", *["unavailable"] * 3]
        assert leader.replica.ledger.transfer_count == 0


def submitted(node: Node, *items: Transfer, prefix: str = "") -> Collected:
    """Hand a write to the node within this turn of the loop, and return the connection that gets its response."""
    connection = Collected()
    request = check_create_transfers(msgspec.msgpack.encode(items))
    node.service.group_commit.submit(RpcCall(connection, 1), request, prefix=prefix)
    return connection


async def test_a_leader_that_does_not_know_the_time_logs_nothing_and_says_why(
    run_cluster: RunCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unknown_time() -> int:
        raise ClockError("the clocks have never agreed")

    async with run_cluster() as cluster:
        leader = await cluster.leader()
        commit = leader.service.group_commit
        with monkeypatch.context() as patch:
            patch.setattr(leader.raft._engine.cross_checks, "time_ns", unknown_time)
            index = leader.raft.last_index
            refused = submitted(leader, payment("t"))
            commit._flush()

            assert commit.refusal == "the clocks have never agreed"
            assert commit.proposer.time.wait_s(0) > 0
            assert (refused.only().error.code, leader.raft.last_index) == ("unavailable", index)


async def test_writes_that_wait_for_a_check_are_limited_and_refused_if_it_fails(
    run_cluster: RunCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_failed = asyncio.Event()

    def slow_check(*_: object) -> Iterator[None]:
        while not has_failed.is_set():
            yield
        raise StorageError("a read has failed")

    monkeypatch.setattr("raftpay.server.writes.scope_check.write_violation", slow_check)

    async with run_cluster("[limits]\nqueue_requests_max = 2\n") as cluster:
        leader = await cluster.leader()
        *waiting, one_too_many = [submitted(leader, payment(f"t{i}"), prefix="a") for i in range(3)]
        assert one_too_many.only().error.code == "overloaded"

        has_failed.set()
        await until(lambda: all(one.responses for one in waiting))

        assert {(one.only().error.code, one.only().error.message) for one in waiting} == {
            ("unavailable", "nothing was written, because this node could not check it: a read has failed")
        }


async def test_only_a_leader_checks_the_write_of_a_limited_caller(run_cluster: RunCluster) -> None:
    async with run_cluster() as cluster:
        follower, _ = await cluster.followers()

        refused = submitted(follower, payment("t"), prefix="a")

        await until(lambda: refused.responses)
        assert (refused.only().error.code, refused.only().error.message) == ("unavailable", LEADER_CHANGED)
