"""Queries: what goes over the wire, and what comes back as typed records."""

import asyncio
from collections.abc import Callable, Coroutine

import msgspec
import pytest

from raftpay import (
    AccountQuery,
    AccountRecord,
    AccountsQuery,
    AsyncClient,
    BalanceRecord,
    CurrencyTotals,
    NotCommitted,
    OperatorAction,
    OperatorResult,
    Page,
    Rejected,
    StateDigest,
    TransferQuery,
    TransferRecord,
    TrialBalance,
)
from tests.client.peer import answer_with, node_and_client, stay_silent
from tests.client.samples import STATUS

pytestmark = pytest.mark.unhurried

ACCOUNT = AccountRecord("a", "EUR", 1, "r", 2, 0, "open", 5, 0, 10, 0, 20)
TRANSFER = TransferRecord("t", "a", "b", 7, "EUR", 1, "r", 0, "", 0, 9, "")
BALANCE = BalanceRecord(9, 0, 10, 0, 20, "t")
TOTALS = CurrencyTotals("EUR", 2, 0, 30, 0, 30)
FULL_QUERY = {
    "account_id": "a",
    "time_from": 0,
    "time_to": 2**63 - 1,
    "code": None,
    "direction": "debit",
    "limit": 100,
    "newest_first": False,
    "cursor": "",
}


@pytest.mark.parametrize(
    ("call", "method", "params", "answer"),
    [
        (lambda c: c.lookup_accounts(["a", "b"]), "lookup_accounts", [["a", "b"], "linearizable"], [ACCOUNT, None]),
        (lambda c: c.lookup_transfers(["t"], read="local"), "lookup_transfers", [["t"], "local"], [TRANSFER]),
        (
            lambda c: c.account_transfers(AccountQuery("a", direction="debit")),
            "account_transfers",
            [FULL_QUERY, "linearizable"],
            Page([TRANSFER], "more"),
        ),
        (
            lambda c: c.account_balances(AccountQuery("a", direction="debit")),
            "account_balances",
            [FULL_QUERY, "linearizable"],
            Page([BALANCE]),
        ),
        (lambda c: c.balance_at("a", 9), "balance_at", ["a", 9, "linearizable"], BALANCE),
        (lambda c: c.balance_at("a", 9, read="local"), "balance_at", ["a", 9, "local"], None),
        (
            lambda c: c.query_transfers(TransferQuery(reference="r")),
            "query_transfers",
            [{"reference": "r"}, "linearizable"],
            Page([TRANSFER]),
        ),
        (
            lambda c: c.list_accounts(AccountsQuery("users:")),
            "list_accounts",
            [{"prefix": "users:"}, "linearizable"],
            Page([ACCOUNT]),
        ),
        (lambda c: c.trial_balance(), "trial_balance", ["linearizable"], TrialBalance(8, [TOTALS])),
        (lambda c: c.state_digest(), "state_digest", [None], StateDigest(8, "ab" * 32)),
        (lambda c: c.state_digest(index=8), "state_digest", [8], StateDigest(8, "ab" * 32)),
        (lambda c: c.status(), "status", [], STATUS),
    ],
)
async def test_a_query_and_its_answer(
    call: Callable[[AsyncClient], Coroutine[object, object, object]], method: str, params: list, answer: object
) -> None:
    async with node_and_client() as (node, client):
        node.usual = answer_with(answer)

        got = await call(client)

        assert got == answer
        assert type(got) is type(answer)
        assert (node.arrivals[0].method, node.arrivals[0].params) == (method, params)


@pytest.mark.parametrize(
    ("call", "params"),
    [
        (lambda c: c.operate(OperatorAction.FREEZE, "a", id="f1"), [1, "a", 0, "", "", "f1"]),
        (lambda c: c.operate(OperatorAction.SET_OVERDRAFT_LIMIT, "a", overdraft_limit=500), [3, "a", 500, "", ""]),
    ],
)
async def test_an_admin_action_and_its_outcome(
    call: Callable[[AsyncClient], Coroutine[object, object, object]], params: list
) -> None:
    async with node_and_client() as (node, client):
        node.usual = answer_with([77, 3])

        outcome = await call(client)

        assert (outcome.result, outcome.timestamp) == (OperatorResult.OVERDRAFT_LIMIT_BELOW_USE, 77)
        assert not outcome.is_ok
        assert node.arrivals[0].params == params


@pytest.mark.parametrize("answer", ["rubbish", [{"id": 1}], [7], msgspec.msgpack.Ext(5, b"x"), None])
async def test_an_answer_of_another_form_is_no_answer(answer: object) -> None:
    async with node_and_client() as (node, client):
        node.usual = answer_with(answer)

        with pytest.raises(NotCommitted, match=r"lookup_accounts: .*cannot be read"):
            await client.lookup_accounts(["a"])


async def test_a_field_of_a_later_release_is_no_hindrance() -> None:
    async with node_and_client() as (node, client):
        node.usual = answer_with([{**msgspec.structs.asdict(ACCOUNT), "colour": "blue"}])

        assert await client.lookup_accounts(["a"]) == [ACCOUNT]


async def test_queries_beyond_the_limit_wait_for_their_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftpay.client.core.QUERIES_IN_FLIGHT_MAX", 3)

    async with node_and_client() as (node, client):
        node.usual = stay_silent
        asked = [asyncio.create_task(client.balance_at(str(n), 1)) for n in range(7)]
        for count in range(1, 8):
            await node.wait_for_requests(min(count + 2, 7))
            assert len(node.arrivals) <= count + 2
            node.arrivals[count - 1].answer_with(None)

        assert await asyncio.gather(*asked) == [None] * 7


async def test_answers_may_come_in_any_order() -> None:
    async with node_and_client() as (node, client):
        node.usual = stay_silent
        first = asyncio.create_task(client.lookup_accounts(["first"]))
        await node.wait_for_requests(1)
        second = asyncio.create_task(client.lookup_accounts(["a"]))
        await node.wait_for_requests(2)

        node.arrivals[1].answer_with([ACCOUNT])
        node.arrivals[0].answer_with([None])

        assert (await first, await second) == ([None], [ACCOUNT])


def test_a_client_is_not_shared_between_two_open_event_loops() -> None:
    client = AsyncClient(["127.0.0.1:7201"])

    with asyncio.Runner() as first:
        first.run(client.__aenter__())

        with pytest.raises(Rejected, match="another event loop"):
            asyncio.run(client.status())
