"""`hold`, `capture` and `refund`, on the blocking and the asynchronous client."""

import asyncio

import pytest

from raftpay import Account, AccountFlag, NotCommitted, OutcomeUnknown, Transfer
from raftpay.client.core import ClientCore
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
    async def fail(*_, **__):
        raise NotCommitted("no node answers")

    monkeypatch.setattr(ClientCore, "_look_up", fail)

    assert call("hold", "new", "kim", "shop", 100, timeout_s=60)
    with pytest.raises(OutcomeUnknown, match="was placed earlier"):
        call("hold", "job", "kim", "shop", 100, timeout_s=60)
