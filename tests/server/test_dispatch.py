"""What the service does with a request before its handler sees it, apart from checking rights."""

import pytest
from msgspec import msgpack

from raftpay.ledger import AccountQuery, Transfer
from raftpay.server.load.query_scheduler import LIGHT_ROWS_MAX
from tests.server.lone_service import ROOT, LoneService
from tests.tables import table

PAY = "create_transfers", [Transfer("t", "bank", "ann", 1)]


@table(
    "is_leader, request_, has_served, redirect_count",
    {
        "a payment": (True, PAY, True, 0),
        "an invalid one": (True, ("create_transfers", "garbage"), True, 0),
        "a query": (True, ("lookup_accounts", ["ann"]), True, 0),
        "a probe": (True, ("lookup_accounts", []), False, 0),
        "a payment at a follower": (False, PAY, True, 1),
        "a revocation at a follower": (False, ("remove_access", "app"), False, 0),
    },
)
def test_which_requests_show_that_clients_reach_a_node_or_miss_the_leader(
    node, is_leader, request_, has_served, redirect_count
):
    service = LoneService(node)
    traffic = node.raft.health.clients
    traffic.has_served = False
    if not is_leader:
        node.raft.step_down()

    service.ask(*request_, by=ROOT)

    assert (traffic.has_served, traffic.redirect_count) == (has_served, redirect_count)


@table(
    "request_, excess_bytes, outcome",
    {
        "at the limit": (("update_account", "ann", {}), 0, "ok"),
        "beyond it": (("update_account", "ann", {}), 1, "too_large: params"),
        "a batch": (PAY, 1, "ok"),
        "a lookup": (("lookup_accounts", ["ann"]), 1, "ok"),
    },
)
def test_only_batches_and_lookups_may_be_long(node, monkeypatch, request_, excess_bytes, outcome):
    monkeypatch.setattr("raftpay.server.service.REQUEST_BYTES_MAX", len(msgpack.encode(request_[1:])) - excess_bytes)

    LoneService(node).ask(*request_).assert_is(outcome)


@pytest.mark.parametrize(("size_bytes", "heartbeat_count"), [(100, 0), (100_000, 2)])
def test_a_large_request_is_decoded_between_heartbeats_even_if_it_is_invalid(node, size_bytes, heartbeat_count):
    heartbeats = []
    node.raft.keep_alive = lambda: heartbeats.append(node.loop.time())

    LoneService(node).send("lookup_accounts", bytes(size_bytes)).assert_is("invalid")

    assert len(heartbeats) == heartbeat_count


@table(
    "request_, is_heavy, is_balance, wanted",
    {
        "some balances": (("lookup_accounts", ["ann"] * LIGHT_ROWS_MAX), False, True, None),
        "many balances": (("lookup_accounts", ["ann"] * (LIGHT_ROWS_MAX + 1)), True, True, None),
        "a probe": (("lookup_accounts", []), False, False, None),
        "a transfer": (("lookup_transfers", ["t"]), False, False, None),
        "an earlier balance": (("balance_at", "ann", 7), False, False, ("ann", 7)),
        "a history": (("account_transfers", AccountQuery("ann", limit=5)), False, False, AccountQuery("ann", limit=5)),
        "a report": (("trial_balance",), True, False, None),
    },
)
def test_what_the_scheduler_is_told_about_a_query(node, request_, is_heavy, is_balance, wanted):
    service = LoneService(node)
    queries = []
    service.reads.submit = lambda query, _ahead: queries.append(query)

    service.send(*request_)

    assert [(query.is_heavy, query.is_balance, query.wanted) for query in queries] == [(is_heavy, is_balance, wanted)]


def test_a_monitor_gets_the_samples_after_the_time_that_it_names(node):
    service = LoneService(node)
    service.host.samples = lambda after_s: [time_s for time_s in (1, 2, 3) if time_s > after_s]

    assert service.ask("indicators", 1.5).reply == [2, 3]
