"""No node answers from state that a failed allocation may have changed."""

import asyncio
import subprocess
import sys
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from raftpay import AccountsQuery, AsyncClient, ClientError, Rejected, Transfer
from raftpay.core.ledger.slices import PageWait
from raftpay.core.storage.background import StepThread
from raftpay.errors import EngineStoppedError
from raftpay.recovery.backup.worker import StoreWorker
from raftpay.recovery.failover.standby import StandbyFollower
from raftpay.server.load.payment_priority import PaymentPriority
from raftpay.server.load.query_scheduler import PendingQuery, QueryScheduler
from raftpay.server.process import _close_after_error, _stop_at_once
from raftpay.server.rpc.rpc_calls import RpcCall
from tests.harness.waiting import until
from tests.server.cluster import STEADY
from tests.server.fake_connections import Collected, RunningNode


def run_out_of_memory(*_arguments, **_options):
    raise MemoryError


@pytest.mark.parametrize(("error", "stops"), [(MemoryError, True), (KeyError, False)])
async def test_no_query_is_answered_after_one_has_run_out_of_memory(error, stops):
    node = RunningNode()
    queries = QueryScheduler("n1", node, lambda _, then: then(), PaymentPriority(int))
    failing, following = RpcCall(Collected(), 1), RpcCall(Collected(), 1)

    def fail():
        raise error
        yield

    def answer():
        yield
        following.answer("a balance")

    queries.add(following, answer())
    queries.add(failing, fail())
    await until(lambda: not queries.count)

    assert failing.is_refused
    assert (node.failure.done(), following.is_refused) == (stops, stops)


@pytest.mark.parametrize(("error", "stops"), [(MemoryError, True), (KeyError, False)])
def test_no_query_is_answered_after_a_rehearsal_has_run_out_of_memory(node, error, stops):
    raft = RunningNode()
    queries = QueryScheduler("n1", raft, lambda _, then: then(), PaymentPriority(int))
    connection = Collected()
    waiting, rehearsed = RpcCall(connection, 1), RpcCall(connection, 2)

    def fail():
        raise error

    def answer(call):
        yield PageWait(iter(()), has_room=True)
        call.answer("a balance")

    queries.add(waiting, answer(waiting))
    queries.enqueue(PendingQuery(rehearsed, answer(rehearsed), rehearse=fail))
    node.run_s(1)

    assert len(connection.responses) == 2
    assert (raft.failure.done(), waiting.is_refused, rehearsed.is_refused) == (stops, stops, stops)


async def test_a_large_query_stops_one_node_and_is_not_taken_to_the_others(run_cluster, monkeypatch):
    async with run_cluster(STEADY) as cluster:
        await cluster.leader()
        monkeypatch.setattr("raftpay.core.ledger.query.queries.Queries.list_accounts", run_out_of_memory)
        async with AsyncClient(cluster.config.client_addresses, deadline_s=5) as client:
            with pytest.raises(Rejected, match="ran out of memory"):
                await client.list_accounts(AccountsQuery(limit=8000))

        assert sum(node.raft.failure.done() for node in cluster.nodes.values()) == 1


@pytest.mark.usefixtures("processes")
def test_a_reply_that_does_not_fit_into_memory_raises_instead_of_crashing():
    program = """
import resource
from raftpay.support.wire.rpc import encode_response
reply = ["x" * 1000] * 1_000_000
resource.setrlimit(resource.RLIMIT_DATA, (256 << 20, 256 << 20))
encode_response(1, reply)
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)

    assert (ended.returncode, ended.stderr.split()[-1:]) == (1, ["MemoryError"])


async def test_a_node_without_memory_says_so_even_if_it_cannot_close():
    async def close():
        raise RuntimeError("can't start new thread")

    with pytest.raises(EngineStoppedError, match="give this process more memory"):
        await _close_after_error(SimpleNamespace(close=close), "n1", MemoryError())


async def test_the_check_of_a_write_stops_the_node(run_cluster, monkeypatch):
    monkeypatch.setattr("raftpay.server.writes.quotas.Quotas._count_new", run_out_of_memory)
    async with run_cluster("[limits]\nopen_holds_max = 1\n") as cluster:
        leader = await cluster.leader()
        async with AsyncClient([leader.node_config.client], deadline_s=0.3) as client:
            with pytest.raises(ClientError):
                await client.create_transfers([Transfer.hold(id_, "a", "b", 1, timeout_s=0) for id_ in "xy"])

        assert isinstance(await leader.wait_failed(), MemoryError)


async def test_work_in_a_thread_stops_the_node_before_its_caller_goes_on():
    loop = asyncio.get_running_loop()
    node = SimpleNamespace(raft=RunningNode())
    loop.set_exception_handler(lambda _, context: _stop_at_once(node, Future(), context))
    was_stopped = loop.create_future()
    thread = StepThread(loop)

    thread.submit(map(run_out_of_memory, [None]), lambda _: was_stopped.set_result(node.raft.failure.done()))

    assert await was_stopped
    thread.stop()


async def test_the_jobs_of_a_backup_and_a_standby_stop_the_node():
    backup = SimpleNamespace(_replica=SimpleNamespace(raft=RunningNode()))
    standby = SimpleNamespace(_raft=RunningNode(), _has_taken_over=run_out_of_memory)

    await StoreWorker.repeat(backup, "a job", run_out_of_memory, None)
    await StandbyFollower._run(standby)

    assert backup._replica.raft.failure.done()
    assert standby._raft.failure.done()
