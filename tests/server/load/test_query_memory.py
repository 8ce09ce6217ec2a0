"""A query is refused before it uses memory that the node lacks, and a reader of events still gets past a long chain."""

import pytest
from msgspec.structs import astuple

from raftpay import Account, AsyncClient, NotCommitted, Transfer, TransferFlag
from raftpay.config import MIB
from raftpay.core.ledger.slices import LongWork, run_slices
from raftpay.errors import MemoryShortError
from raftpay.model import AccountFlag, CreateAccounts, CreateTransfers
from raftpay.model.protocol import PartedChangesRequest
from raftpay.server.load.query_memory import FreeMemory, QueryMemoryGuard
from tests.server.cluster import STEADY
from tests.server.lone_service import LoneService

MOST = {f"{key:x}": "v" * 250 for key in range(16)}
COUNT = 400
IDS = [f"n{number}" for number in range(COUNT)]
TRANSFER_CHAIN = [
    Transfer(id_, "bank", "ann", 1, flags=TransferFlag.LINKED * (id_ != IDS[-1]), metadata=MOST) for id_ in IDS
]
ACCOUNT_CHAIN = [Account(id_, "EUR", flags=AccountFlag.LINKED * (id_ != IDS[-1]), metadata=MOST) for id_ in IDS]
HISTORY = {"account_id": "ann", "limit": 100}


def service_with(node, free_bytes):
    service = LoneService(node)
    service.host.free_bytes = free_bytes
    return service


@pytest.mark.parametrize(
    "query",
    [
        *((method, IDS) for method in ("lookup_accounts", "lookup_transfers", "lookup_transactions")),
        *((method, IDS) for method in ("lookup_refusals", "audit_subjects")),
        *((method, HISTORY) for method in ("account_transfers", "account_balances", "account_activity")),
        ("value_transfers", HISTORY),
        *((method, {}) for method in ("query_transfers", "open_holds", "list_accounts", "balances")),
        ("related_transfers", "n1"),
        *((method,) for method in ("trial_balance", "state_digest", "changes", "packed_changes")),
    ],
    ids=lambda query: query[0],
)
def test_a_heavy_query_is_refused_until_the_node_has_memory_again(node, query):
    service = service_with(node, MIB)
    service.ask(*query).assert_is("unavailable/memory: the node has 1: ask for less")

    service.host.free_bytes = 20 * MIB

    service.ask(*query).assert_is("ok")


@pytest.mark.parametrize(
    "query",
    [("lookup_accounts", IDS[:32]), ("account_transfers", HISTORY | {"limit": 32}), ("units",), ("losses",)],
    ids=lambda query: query[0],
)
def test_a_light_query_is_never_refused(node, query):
    service_with(node, 0).ask(*query).assert_is("ok")


@pytest.mark.parametrize(
    ("chain", "lookup"),
    [(CreateTransfers(TRANSFER_CHAIN), "lookup_transfers"), (CreateAccounts(ACCOUNT_CHAIN), "lookup_accounts")],
    ids=["transfers", "accounts"],
)
def test_a_large_reply_needs_more_memory_unless_it_may_come_in_parts(node, chain, lookup):
    service = service_with(node, 17 * MIB)
    cursor = service.ask("changes", "end").reply["cursor"]
    node.apply(chain)
    service.ask(lookup, IDS).assert_is("unavailable/memory")
    service.host.free_bytes = 6 * MIB

    service.ask("changes", cursor).assert_is("unavailable/memory")
    part = service.ask("packed_changes", *astuple(PartedChangesRequest(cursor, part="first")))

    assert part.reply["is_cut"]


def test_a_query_is_ended_between_two_steps_if_others_have_used_the_memory():
    measurements = iter([100 * MIB, MIB, MIB])
    clock = iter(range(100))
    free = FreeMemory(lambda: next(measurements), lambda: None, lambda: next(clock))
    steps_taken = []

    def query():
        while True:
            yield steps_taken.append(None)

    with pytest.raises(MemoryShortError):
        run_slices(QueryMemoryGuard(free, None).watch(query()))
    assert len(steps_taken) == 2


def test_long_work_may_need_more_memory_than_an_ordinary_step():
    def query():
        yield LongWork("an index", step_bytes=64 * MIB)

    with pytest.raises(MemoryShortError, match="at least 64 MiB"):
        run_slices(QueryMemoryGuard(FreeMemory(lambda: 60 * MIB, lambda: None, float), None).watch(query()))


def test_memory_that_the_allocator_has_kept_keeps_out_no_query():
    free_bytes = [0]
    free = FreeMemory(lambda: free_bytes[-1], lambda: free_bytes.append(64 * MIB), float)

    QueryMemoryGuard(free, None).check()


async def test_a_client_reads_a_chain_whole_that_no_node_could_send_at_once(run_cluster, monkeypatch):
    # The free memory falls faster here than a reused measurement allows for.
    monkeypatch.setattr("raftpay.server.load.query_memory._REUSE_S_MAX", 0)
    async with run_cluster(STEADY) as cluster:
        await cluster.leader()
        async with AsyncClient(cluster.config.client_addresses, deadline_s=20) as client:
            assert all(await client.create_accounts([Account("bank", "EUR"), Account("ann", "EUR")]))
            cursor = (await client.changes_page("end")).cursor
            assert all(await client.create_transfers(TRANSFER_CHAIN))
            for node in cluster.nodes.values():
                node._memory_free_bytes = lambda: 6 * MIB
            with pytest.raises(NotCommitted, match="give the nodes more memory"):
                await client.lookup_transfers(IDS, deadline_s=1)

            page = await client.changes_page(cursor, limit=10)

        assert [event.transfer.id for event in page.items] == IDS
        assert not any(node.raft.failure.done() for node in cluster.nodes.values())
