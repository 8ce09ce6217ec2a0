"""What the quotas, the scope check, the history gate and the reading ahead do with a write."""

from dataclasses import replace
from functools import partial

import pytest
from msgspec import msgpack, structs

from raftpay.config import KIB
from raftpay.core.ledger.ledger import Ledger
from raftpay.errors import HistoryMissingError
from raftpay.model import (
    Access,
    Account,
    Condition,
    CreateAccounts,
    CreateTransactions,
    CreateTransfers,
    Transaction,
    Transfer,
)
from raftpay.model import TransferFlag as Flag
from raftpay.model.internal_accounts import FILES_ACCOUNT
from raftpay.server.writes.requests import check_create_transactions, check_create_transfers
from raftpay.server.writes.scope_check import write_violation
from tests.harness.lone_node import OWN, lose_history
from tests.harness.tables import case, table
from tests.server.lone_service import CONFIG, LoneService

hold = partial(Transfer, debit_account="bank", credit_account="ann", amount=1, flags=Flag.PENDING)
PAYMENT = Transfer("z", "bank", "ann", 1)
SHOP = Access("shop", "payer", b"1", "shop:")


def accounts(*ids):
    return "create_accounts", [Account(id_, "EUR") for id_ in ids]


def transfers(*items):
    return "create_transfers", items


def ending(id_, target_id, flags=Flag.POST_PENDING):
    return Transfer(id_, "", "", None, flags=flags, target_id=target_id)


def with_quotas(node, **limits):
    """There is room for one account and one hold."""
    service = LoneService(node, {"limits": replace(CONFIG.limits, accounts_max=5, open_holds_max=2, **limits)})
    node.apply(CreateTransfers([hold("old"), hold("spent", credit_account="nobody")]))
    return service


@table(
    "request_",
    {
        "the last account": accounts("a"),
        "retries and the register of files": accounts("a", "a", "ann", FILES_ACCOUNT),
        "the last hold, beside a payment": transfers(hold("a"), PAYMENT),
        "retries of holds": transfers(hold("a"), hold("a"), hold("old"), hold("spent")),
        "a closing": transfers(hold("a"), hold("b", flags=Flag.PENDING | Flag.CLOSING_DEBIT)),
        "repeats after a loss": ("create_transfers+repeat", [hold("a"), hold("b")]),
    },
)
def test_only_what_is_new_counts_against_a_quota(node, request_):
    node.restore(lineage=OWN)
    node.change_epoch(is_open=True, tracks_loss=True)
    before = node.raft.last_index

    with_quotas(node).ask(*request_).assert_is("ok")

    assert node.raft.last_index == before + 1


@table(
    "request_, refusal",
    {
        "one account too many": (accounts("a", "b"), "invalid/quota: would add 2"),
        "one hold too many": (transfers(hold("a"), hold("b")), "invalid/quota: open_holds_max"),
        "two legs": (("create_transactions", [Transaction("x", [hold("")] * 2)]), "invalid/quota"),
    },
)
def test_a_request_beyond_a_quota_is_not_logged(node, request_, refusal):
    node.restore(lineage=OWN)
    node.change_epoch(is_open=True, tracks_loss=True)
    before = node.raft.last_index

    with_quotas(node).ask(*request_).assert_is(refusal)

    assert node.raft.last_index == before


TAKING_THE_LAST_ROOM = {"passed at once": accounts("a"), "counted": accounts("a", "ann")}


def ask_for_the_room_of(node, first, *, is_applied):
    """Check that the first write keeps its room until it has an outcome. Return a request for that room after it."""
    service = with_quotas(node)
    node.raft.majority_s = 0.5
    service.ask(*first)
    service.ask(*accounts("b")).assert_is("overloaded: the last room")

    node.change_epoch(is_open=is_applied)  # A closed ledger refuses the write.
    node.run_s(0.5)
    node.change_epoch(is_open=True)
    node.raft.majority_s = 0.001
    return service.ask(*accounts("b"))


@table("first", TAKING_THE_LAST_ROOM)
def test_a_write_that_is_applied_keeps_its_room(node, first):
    ask_for_the_room_of(node, first, is_applied=True).assert_is("invalid/quota")


@table("first", TAKING_THE_LAST_ROOM)
def test_a_write_that_is_refused_gives_its_room_back(node, first):
    ask_for_the_room_of(node, first, is_applied=False).assert_is("ok")


def test_room_is_free_again_once_a_hold_has_ended_and_a_retry_needs_none(node):
    service = with_quotas(node)
    for item in (hold("a"), ending("post", "a"), hold("b")):
        service.ask(*transfers(item)).assert_is("ok")

    node.apply(CreateTransfers([hold("beyond-the-quota")]))

    service.ask(*transfers(hold("b"))).assert_is("ok")


def test_a_retry_whose_first_attempt_commits_while_it_is_counted_is_not_refused_for_good(node, monkeypatch):
    def taken_among(*_):
        yield
        node.apply(CreateTransfers([hold("a")]))
        return set()

    monkeypatch.setattr(type(node.ledger.queries), "taken_among", taken_among)

    with_quotas(node).ask(*transfers(hold("a"), PAYMENT)).assert_is("overloaded")


@pytest.mark.parametrize("limits", [{"queue_requests_max": 1}, {"queue_bytes_max": 1500}], ids=str)
def test_the_writes_that_wait_for_a_stage_are_limited(node, limits):
    service = with_quotas(node, **limits)

    calls = [service.send(*accounts(*["ann"] * 80)) for _ in range(2)]
    node.run_s(1)

    calls[0].assert_is("ok")
    calls[-1].assert_is("overloaded: too many writes wait")


@table("request_", {"a payment": transfers(PAYMENT), "a hold that just fits": transfers(hold("a"))})
def test_a_write_that_needs_no_check_does_not_queue_behind_the_check_of_another_connection(node, request_):
    service = with_quotas(node, queue_requests_max=2)
    for _ in range(2):
        service.send(*accounts("a", "b"))

    service.ask(*request_).assert_is("ok")


def test_a_leader_that_is_not_ready_gives_no_verdict(node):
    call = with_quotas(node).send(*accounts("a", "b"))

    node.raft.is_ready = False
    node.run_s(0.1)

    call.assert_is("unavailable: the leader has changed")


@pytest.mark.parametrize(("size_kib", "pause_count"), [(64, 0), (65, 4)])
def test_the_scope_check_of_a_large_write_lets_payments_pass_between_its_steps(node, size_kib, pause_count):
    def steps(request):
        return len(list(write_violation(node.ledger, request, "shop", "bank", set())))

    small = check_create_transfers(msgpack.encode([PAYMENT]))

    assert steps(structs.replace(small, size_bytes=size_kib * KIB)) - steps(small) == pause_count


def test_the_scope_check_of_a_large_write_lets_payments_pass_between_its_reversals(node):
    def added_pauses(count):
        small = check_create_transactions(msgpack.encode([Transaction(f"r{n}", reverses="x") for n in range(count)]))
        requests = (small, structs.replace(small, size_bytes=65 * KIB))
        few, many = (len(list(write_violation(node.ledger, one, "shop", "bank", set()))) for one in requests)
        return many - few

    assert added_pauses(11) - added_pauses(1) == 10


@table(
    "payee, outcome",
    {
        "the caller was paid": ("shop:till", "forbidden: pay 'loan' without PENDING or conditions"),
        "the caller may not see it, so the ledger answers": ("ann", "ok"),
    },
)
def test_the_refusal_of_a_reversal_names_no_account_of_a_hidden_leg(node, payee, outcome):
    service = LoneService(node)
    shop = service.grant(SHOP)
    node.apply(CreateTransactions([Transaction("x", [Transfer("", "loan", payee, 5)])]))
    reversal = Transaction("back", conditions=[Condition("shop:till", 0)], reverses="x")

    service.ask("create_transactions", [reversal], by=shop).assert_is(outcome)

    assert [record is not None for record in node.ledger.lookup_transactions(["x", "back"])] == [True, False]


@table(
    "amount, flags, outcome",
    {
        "nothing": (0, 0, "ok"),
        "an amount": (1, 0, "forbidden: 'shop:mint' has no overdraft limit"),
        "an amount that the ledger works out": (None, Flag.TAKE_REST, "forbidden: 'shop:mint' has no overdraft limit"),
    },
)
def test_a_limited_caller_takes_no_money_from_an_account_without_an_overdraft_limit(node, amount, flags, outcome):
    service = LoneService(node)
    shop = service.grant(SHOP)
    node.apply(CreateAccounts([Account("shop:mint", "EUR")]))
    legs = [Transfer("", "shop:till", "shop:mint", 5), Transfer("", "shop:mint", "ann", amount, flags=flags)]

    service.ask("create_transactions", [Transaction("x", legs)], by=shop).assert_is(outcome)


@pytest.fixture
def sealed(node):
    """The transfers t3 and t4, and the open hold "old", are in a sealed segment."""
    node.machine.names_summaries = True
    node.pay(2)
    node.apply(
        CreateTransfers(
            [Transfer(f"t{n}", "alice", "bob", 1) for n in range(10, 40)]
            + [Transfer("old", "alice", "bob", 1, flags=Flag.PENDING)]
        )
    )
    return node.take_snapshot()


def serve_without_history(node, snapshot):
    lose_history(node.disk, snapshot)
    node.restart()
    service = LoneService(node)
    node.raft.majority_s = 0.5
    node.raft.distance_us = 90_000  # Over so long a link, several commands are in flight.
    return service


def ask_while_no_source_has_history(node, snapshot, items):
    """Return a call for each item, and how many entries were logged."""

    def wait(job, then):
        job.error = HistoryMissingError(0, "missing")
        node.loop.call_soon(then)

    service = serve_without_history(node, snapshot)
    node.fetcher.wait = wait
    before = node.raft.last_index
    calls = [service.ask(*transfers(item)) for item in items]
    node.run_s(1.5)
    return calls, node.raft.last_index - before


@table(
    "items",
    {
        "a new payment": [PAYMENT],
        "a capture behind a payment": [PAYMENT, ending("y", "old")],
    },
)
def test_a_leader_that_lacks_history_logs_what_needs_none(node, sealed, items):
    calls, logged_count = ask_while_no_source_has_history(node, sealed, items)

    for call in calls:
        call.assert_is("ok")
    assert logged_count == len(items)


@table(
    "item",
    {
        "a retry": Transfer("t3", "alice", "bob", 1),
        "a refund": ending("z", "t3", Flag.REVERSAL),
    },
)
def test_a_leader_logs_nothing_that_needs_history_which_it_lacks(node, sealed, item):
    (call,), logged_count = ask_while_no_source_has_history(node, sealed, [item])

    call.assert_is("overloaded/history")
    assert logged_count == 0


def test_a_capture_behind_another_of_the_same_hold_needs_history(node, sealed):
    captures = [ending("y", "old"), ending("z", "old")]

    (first, second), logged_count = ask_while_no_source_has_history(node, sealed, captures)

    first.assert_is("ok")
    second.assert_is("overloaded/history: changed")
    assert logged_count == 1


def test_a_leader_that_lacks_history_still_has_several_payments_in_flight(node, sealed):
    service = serve_without_history(node, sealed)

    for id_ in "yz":
        service.ask(*transfers(Transfer(id_, "bank", "ann", 1)))

    assert node.raft.last_index - node.raft.applied_index == 2


@table(
    "targets, majority_s, steps",
    {
        "one after the other": (["t3", "t4"], 0.1, ["read", "forget", "read", "forget"]),
        "the second does not wait for long": (["t3", "t4"], 3, ["read", "forget"]),
        "nobody pays": case(["t3", "t4"], 0.1, [], has_payers=False),
        "a small write": (["t3"], 0.1, []),
        "no old rows": (["z", "z"], 0.1, []),
    },
    has_payers=True,
)
def test_the_old_rows_of_large_batches_are_read_ahead_one_batch_at_a_time_while_others_pay(
    node, sealed, monkeypatch, has_payers, targets, majority_s, steps
):
    taken = []
    monkeypatch.setattr(Ledger, "read_ahead", lambda *_: map(taken.append, ["read"]))
    monkeypatch.setattr(Ledger, "forget_read_ahead", lambda _: taken.append("forget"))
    service = LoneService(node, {"commit": replace(CONFIG.commit, command_events_max=16)})
    if has_payers:
        service.ask(*transfers(PAYMENT))
    node.raft.majority_s = majority_s
    refunds = [ending(f"z{place}", target, Flag.REVERSAL) for place, target in enumerate(targets * len(targets))]

    calls = [service.send(*transfers(*refunds)) for _ in range(2)]
    node.run_s(7)

    assert taken == steps
    assert [call.outcome for call in calls] == ["ok", "ok"]


@table(
    "first",
    {
        "it has reserved room": accounts("a"),
        "it awaits receipts": ("create_transactions", [Transaction("x", [PAYMENT])]),
    },
)
def test_the_refusal_of_a_wrapped_write_reaches_its_caller_and_stops_its_follower(node, first):
    service = with_quotas(node)
    node.raft.full_disk_reason = "full"
    refused = service.ask(*first)
    node.raft.full_disk_reason = ""

    follower = service.ask(*transfers(PAYMENT), refused.message_id, connection=refused.connection)

    refused.assert_is("disk_full")
    follower.assert_is("unavailable: is to follow has failed")


def test_a_full_batch_is_accepted(node, monkeypatch):
    monkeypatch.setattr("raftpay.server.rpc.rpc_calls.BATCH_ITEMS_MAX", 2)

    LoneService(node).ask(*accounts("a", "b")).assert_is("ok")


@table(
    "request_, refusal",
    {
        "one event too many": (accounts("a", "b", "c"), "too_large: found 3"),
        "no events": (("create_accounts",), "invalid: params"),
        "no array": (("create_accounts", 7), "invalid: events"),
        "a bad leg": (("create_transactions", [["x", [7]]]), "invalid: events[0].legs[0]"),
    },
)
def test_a_batch_that_is_malformed_or_too_large_is_refused(node, monkeypatch, request_, refusal):
    monkeypatch.setattr("raftpay.server.rpc.rpc_calls.BATCH_ITEMS_MAX", 2)

    LoneService(node).ask(*request_).assert_is(refusal)
