"""`hold`, `capture` and `refund`, on the blocking and the asynchronous client."""

import asyncio

import pytest
from msgspec.structs import replace

from raftpay import Account, AccountFlag, NotCommitted, OutcomeUnknown, Transaction, Transfer, TransferFlag
from raftpay.testing import AsyncInMemoryClient, InMemoryClient


@pytest.fixture
def client():
    with InMemoryClient() as client:
        limited = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
        assert client.create_accounts([Account("kim", "EUR"), Account("shop", "EUR", flags=limited)])
        assert client.hold("job", "kim", "shop", 100, timeout_s=60)
        yield client


@pytest.fixture(params=["blocking", "async"])
def call(request, client):
    """Calls a method by its name, on a client of either kind."""

    async def call_async(name, *arguments, **options):
        async with AsyncInMemoryClient(client.ledger) as twin:
            return await getattr(twin, name)(*arguments, **options)

    if request.param == "async":
        return lambda *arguments, **options: asyncio.run(call_async(*arguments, **options))
    return lambda name, *arguments, **options: getattr(client, name)(*arguments, **options)


def test_a_forced_capture_exceeds_its_hold_and_a_forced_refund_a_limit(client, call):
    assert call("capture", "plain", "job", 150).result.wire_name == "exceeds_pending_transfer_amount"
    assert call("capture", "bill", "job", 150, forced=True)
    assert client.create_transfer(Transfer("payout", "shop", "kim", 150))

    assert call("refund", "declined", "bill").result.wire_name == "exceeds_credits"
    assert call("refund", "back", "bill", forced=True)
    assert client.lookup_accounts(["shop"])[0].balance == -150


@pytest.mark.parametrize(
    ("steps", "waited_s", "result", "retry"),
    [
        pytest.param([], 0, "exists", None, id="open"),
        pytest.param([], 60, "pending_transfer_expired", "look_first", id="expired"),
        pytest.param([Transfer.void("v", "job")], 0, "pending_transfer_already_voided", "look_first", id="voided"),
        pytest.param([Transfer.capture("c", "job")], 60, "exists", None, id="captured"),
        pytest.param([Transfer.capture("c", "job", 1, keep_rest=True)], 60, "exists", None, id="partly captured"),
    ],
)
def test_a_retried_hold_is_false_if_it_has_ended_without_paying(client, call, steps, waited_s, result, retry):
    assert all(client.create_transfers(steps))
    client.advance(waited_s)

    outcome = call("hold", "job", "kim", "shop", 100, timeout_s=60)

    assert (outcome.result.wire_name, outcome.retry, bool(outcome)) == (result, retry, retry is None)
    assert ("under a new id" in outcome.sentence) == (retry is not None)


def test_only_a_retried_hold_is_looked_up_and_its_outcome_is_unknown_if_that_fails(call, monkeypatch):
    def fail(*_):
        raise NotCommitted("no node answers")

    monkeypatch.setattr("raftpay.client.core.encode_ids", fail)

    assert call("hold", "new", "kim", "shop", 100, timeout_s=60)
    with pytest.raises(OutcomeUnknown, match="was placed earlier"):
        call("hold", "job", "kim", "shop", 100, timeout_s=60)


def test_only_the_hold_that_has_ended_is_refused_in_a_retried_list(client, call):
    events = [
        Transfer("fee", "kim", "shop", 1),
        Transfer.hold("short", "kim", "shop", 5, timeout_s=1),
        Transfer.hold("long", "kim", "shop", 5, timeout_s=600),
    ]
    assert call("create_transfers", events)
    client.advance(2)

    retried = call("create_transfers", events)

    assert [outcome.result.wire_name for outcome in retried] == ["exists", "pending_transfer_expired", "exists"]
    assert [(position, outcome.retry) for position, outcome in retried.refused()] == [(1, "look_first")]
    assert not retried


def test_a_retry_succeeds_if_its_caller_expects_no_reservation(client, call):
    undone = [Transfer.hold("test", "kim", "shop", 5, timeout_s=0), Transfer.void("undo", "test")]
    with_fee = Transaction("order", [Transfer("", "kim", "shop", 1), Transfer.hold("", "kim", "shop", 5, timeout_s=1)])
    assert call("create_transfers", undone)
    assert call("create_transaction", with_fee)
    client.advance(2)
    assert client.lookup_transfers(["order/1"])[0].pending_status == "expired"
    client.advance(2)
    imported = Transfer("old", "kim", "shop", 5, flags=TransferFlag.PENDING | TransferFlag.IMPORTED)
    imported = replace(imported, timestamp=client.clock().time - 10**6)
    assert call("create_transfer", imported)
    assert client.void("end", "old")

    assert call("create_transfers", undone)
    assert call("create_transaction", with_fee)
    assert call("create_transfer", imported)


def test_a_hold_keeps_exists_if_the_retry_of_its_list_is_the_first_to_void_it(raftpay_memory):
    hold = Transfer.hold("hold", "a", "b", 1, timeout_s=0)
    assert raftpay_memory.create_accounts([Account("a", "EUR"), Account("b", "EUR")])
    assert raftpay_memory.create_transfer(hold)

    outcomes = raftpay_memory.create_transfers([hold, Transfer.void("void", "hold")])

    assert [outcome.result.wire_name for outcome in outcomes] == ["exists", "created"]


@pytest.mark.parametrize(("value_length", "lookups_max"), [(1, 1), (255, 4)])
def test_a_retried_list_of_holds_takes_few_lookups_however_large_its_records(raftpay_memory, value_length, lookups_max):
    metadata = {f"key{number}": "x" * value_length for number in range(16)}
    holds = [Transfer.hold(f"h{number}", "a", "b", 1, timeout_s=0, metadata=metadata) for number in range(2100)]
    assert raftpay_memory.create_accounts([Account("a", "EUR"), Account("b", "EUR")])
    assert raftpay_memory.create_transfers(holds)
    assert raftpay_memory.create_transfer(Transfer.void("void", "h2099"))
    creation, lookups = raftpay_memory._client.transfer_creation, []
    look_up = creation._look_up_holds
    creation._look_up_holds = lambda ids, **options: lookups.append(ids) or look_up(ids, **options)

    outcomes = raftpay_memory.create_transfers(holds)

    assert [position for position, _ in outcomes.refused()] == [2099]
    assert len(lookups) <= lookups_max
