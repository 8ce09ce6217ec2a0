"""The wallet of examples/wallet: its rules on a ledger in memory, and the whole of it on nodes with tokens."""

import ast
import importlib
import sys
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from itertools import pairwise

import pytest
from httpx import ASGITransport, AsyncClient

from raftpay import AsyncClient as LedgerClient
from raftpay import Client
from raftpay.local.cluster import LocalCluster
from raftpay.testing import AsyncInMemoryClient, InMemoryLedger
from tests.docs.manual import ROOT

pytestmark = pytest.mark.medium
WALLET = ROOT / "examples/wallet"
DAY_S = 86_400


class Wallet:
    def __init__(self, http):
        self.http = http

    async def put(self, path, amount, **more):
        body = {"customer": "ann", "amount": amount, "currency": "EUR", **more}
        # As a caller does whose reply is lost.
        order, again = [(await self.http.put(path, json=body)).json() for _ in range(2)]
        assert order == again
        return f"{order['state']} {order['reason']}".strip()

    async def bank(self, id_, answer):
        path = f"/withdrawals/{id_}/bank"
        order, again = [(await self.http.post(path, json={"answer": answer})).json() for _ in range(2)]
        assert order == again
        return order["state"]

    async def freeze(self):
        assert (await self.http.put("/customers/ann/freeze", json={"reason": "fraud review"})).status_code == 202

    async def money(self, customer="ann", currency="EUR"):
        account = (await self.http.get(f"/customers/{customer}/balances")).json()[currency]
        return account["balance"], account["available"]


@pytest.fixture
def memory(monkeypatch):
    """Every `from_env` returns a client of this ledger."""
    ledger = InMemoryLedger(now=datetime(2026, 1, 15, tzinfo=UTC))
    monkeypatch.setattr(LedgerClient, "from_env", lambda: AsyncInMemoryClient(ledger))
    return ledger


@pytest.fixture
def tokens(tmp_path, monkeypatch):
    """A node with TLS, and in the environment the tokens of a payer without further rights and of a controller."""
    monkeypatch.chdir(tmp_path)
    with LocalCluster(tmp_path / "cluster", nodes=1, settings="[tls]") as cluster:
        cluster.wait_ready()
        certificate = cluster.config.certificate
        with Client(cluster.addresses, certificate=certificate) as operator:
            monkeypatch.setenv("RAFTPAY_TOKEN", operator.add_access("wallet", "payer"))
            monkeypatch.setenv("CONTROLLER_TOKEN", operator.add_access("wallet-freezes", "controller"))
        monkeypatch.setenv("RAFTPAY_ADDRESSES", ",".join(cluster.addresses))
        monkeypatch.setenv("RAFTPAY_CERTIFICATE", str(certificate))
        yield


@pytest.fixture
def start(outside_programs, tmp_path, monkeypatch):
    """Returns a function that imports a module of the wallet as a new process would."""
    monkeypatch.syspath_prepend(WALLET.parent)
    monkeypatch.setenv("DATABASE_URL", f"sqlite+aiosqlite:///{tmp_path}/wallet.db")

    def forget():
        for name in [name for name in sys.modules if name.partition(".")[0] == "wallet"]:
            del sys.modules[name]

    yield lambda name: forget() or importlib.import_module(name)
    forget()


@asynccontextmanager
async def running(start):
    """Ann has 3,000.00 EUR, and Bob has nothing."""
    await start("wallet.__main__").set_up()
    api = start("wallet.api")
    async with (
        api.with_worker(api.app),
        AsyncClient(transport=ASGITransport(api.app), base_url="http://wallet") as http,
    ):
        for name in "ann", "bob":
            assert (await http.put(f"/customers/{name}")).json()["state"] == "done"
        wallet = Wallet(http)
        assert await wallet.put("/top-ups/t1", 300_000) == "done"
        yield wallet


def test_at_most_thirty_lines_are_not_about_the_wallets_own_business():
    """Those are ledger.py and `set_up`. Imports count, and blank lines, comments and docstrings do not."""
    glue = ast.parse((WALLET / "ledger.py").read_text()).body[1:]
    (set_up,) = [node for node in ast.parse((WALLET / "__main__.py").read_text()).body if hasattr(node, "name")]

    assert 0 < sum(node.end_lineno - node.lineno + 1 for node in [*glue, set_up]) <= 30


async def test_a_repeated_order_pays_once_and_its_id_cannot_be_used_for_another(start, memory):
    async with running(start) as wallet:
        memory.lose_next_reply()
        assert [await wallet.put("/payments/p1", 500, payee="bob") for _ in range(2)] == ["done", "done"]
        other = await wallet.http.put("/top-ups/p1", json={"customer": "bob", "amount": 1, "currency": "EUR"})
        assert (other.status_code, await wallet.money("bob")) == (422, (500, 500))


async def test_an_exchange_takes_a_fee_and_a_spread(start, memory):
    async with running(start) as wallet:
        assert await wallet.put("/exchanges/x1", 10_000, target="JPY") == "done"
        assert (await wallet.money(), await wallet.money(currency="JPY")) == ((290_000,) * 2, (16_279,) * 2)


async def test_the_daily_limit_comes_back_and_is_named_even_after_a_lost_reply(start, memory):
    async with running(start) as wallet:
        assert await wallet.put("/payments/p1", 90_000, payee="bob") == "done"
        memory.lose_next_reply()
        assert await wallet.put("/payments/p2", 20_000, payee="bob") == "declined daily_limit"
        memory.advance(DAY_S)
        assert await wallet.put("/payments/p3", 20_000, payee="bob") == "done"


@pytest.mark.parametrize(
    ("answers", "state", "left"),
    [
        (["success", "success"], "paid", 289_950),
        (["failure", "failure"], "failed", 300_000),
        (["success", "return", "return"], "returned", 299_950),
        (["return", "success"], "returned", 299_950),
        (["success", "failure"], "review", 289_950),
    ],
)
async def test_the_bank_answers_late_for_a_customer_who_is_frozen_by_then(start, memory, answers, state, left):
    async with running(start) as wallet:
        assert await wallet.put("/withdrawals/w1", 10_000) == "pending"
        assert await wallet.money() == (300_000, 289_950)
        await wallet.freeze()
        memory.advance(3 * DAY_S)

        assert [await wallet.bank("w1", answer) for answer in answers][-1] == state
        assert (await wallet.money())[0] == left


async def test_activity_pages_keep_their_balances_while_payments_arrive(start, memory):
    async with running(start) as wallet:
        for number in range(5):
            await wallet.put(f"/exchanges/x{number}", 1_000, target="USD")
        lines, cursor = [], ""
        while cursor or not lines:
            page = (await wallet.http.get("/customers/ann/EUR/activity", params={"limit": 3, "cursor": cursor})).json()
            lines, cursor = lines + page["lines"], page["cursor"]
            await wallet.put(f"/top-ups/later{len(lines)}", 7)

    assert len(lines) == 11
    assert all(new["balance"] - new["amount"] == old["balance"] for new, old in pairwise(lines))


async def test_a_withdrawal_is_on_the_statement_of_the_month_that_paid_it(start, memory):
    async with running(start) as wallet:
        await wallet.put("/withdrawals/w1", 10_000)
        memory.advance(20 * DAY_S)
        await wallet.bank("w1", "success")
        months = [(await wallet.http.get(f"/customers/ann/EUR/statements/2026/{month}")).json() for month in (1, 2)]

    sums = [(month["opening"], len(month["lines"]), month["closing"]) for month in months]
    assert sums == [(0, 1, 300_000), (300_000, 2, 289_950)]


async def test_a_frozen_customer_cannot_spend_and_needs_no_force_to_be_credited(start, tokens):
    async with running(start) as wallet:
        assert await wallet.put("/withdrawals/w1", 10_000) == "pending"
        await wallet.freeze()

        assert await wallet.put("/payments/p1", 1, payee="bob") == "declined debit_account_frozen"
        assert await wallet.put("/top-ups/t2", 1) == "done"
        assert [await wallet.bank("w1", answer) for answer in ("success", "return")] == ["paid", "returned"]
        await wallet.http.delete("/customers/ann/freeze")
        assert await wallet.put("/payments/p2", 1, payee="bob") == "done"
