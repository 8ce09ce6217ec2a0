"""Statements, sums for a period and the reasons of refusals, from both clients of the ledger in memory."""

from datetime import UTC, date, datetime

import pytest
from msgspec.structs import replace

from raftpay import Account, AccountFlag, ActivityQuery, BalancesQuery, Rejected, Transaction, Transfer, to_jsonable
from raftpay.testing import AsyncInMemoryClient, InMemoryClient, InMemoryLedger

DAY_S = 86_400
FEBRUARY = datetime(2030, 2, 1, tzinfo=UTC)
MARCH = datetime(2030, 3, 1, tzinfo=UTC)


@pytest.fixture(scope="module")
def ledger():
    """January has a top-up. February has a sale, a hold and a fee for January. March has another sale."""
    ledger = InMemoryLedger(now=datetime(2030, 1, 15, tzinfo=UTC))
    with InMemoryClient(ledger) as client:
        ann = Account("c:ann", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
        assert client.create_accounts([Account("bank", "EUR"), ann, Account("c:dan", "EUR")]).are_ok
        assert client.create_transfer(Transfer("top-up", "bank", "c:ann", 1000))
        assert client.create_transfer(Transfer("gift", "bank", "c:dan", 7))
        ledger.advance(20 * DAY_S)
        assert client.create_account(Account("c:bob", "EUR"))
        assert client.create_transfer(Transfer("sale", "c:ann", "c:bob", 300))
        assert client.hold("hold", "c:ann", "c:bob", 50, timeout_s=0)
        assert client.create_transfer(Transfer("fee", "c:ann", "bank", 5, value_date=date(2030, 1, 31)))
        ledger.advance(30 * DAY_S)
        assert client.create_transfer(Transfer("later", "c:ann", "c:bob", 1))
        assert not client.create_transfer(Transfer("too-much", "c:ann", "c:bob", 5000))
        assert not client.create_transaction(Transaction("order", [Transfer("", "c:ann", "nobody", 1)]))
    return ledger


@pytest.fixture(params=["blocking", "async"])
def ask(request, ledger):
    async def ask(method, *arguments, **options):
        is_iterator = method.startswith("iter_")
        if request.param == "blocking":
            with InMemoryClient(ledger) as client:
                answer = getattr(client, method)(*arguments, **options)
                return list(answer) if is_iterator else answer
        async with AsyncInMemoryClient(ledger) as client:
            answer = getattr(client, method)(*arguments, **options)
            return [item async for item in answer] if is_iterator else await answer

    return ask


async def test_the_activity_of_a_period_begins_with_its_newest_line(ask):
    lines = await ask("iter_account_activity", ActivityQuery("c:ann", FEBRUARY, MARCH, limit=2))

    assert [(line.amount, line.balance, line.held) for line in lines] == [(-5, 695, 0), (-50, 700, 50), (-300, 700, 0)]
    assert to_jsonable(lines[1]).items() >= {"kind": "hold", "counterparty": "c:bob", "change": 0}.items()


@pytest.mark.parametrize(
    ("period", "sums", "lines"),
    [
        ({}, (0, 306, 1000, 694), [("top-up", 1000), ("sale", 700), ("fee", 695), ("later", 694)]),
        ({"time_from": FEBRUARY, "time_to": MARCH}, (1000, 305, 0, 695), [("sale", 700), ("fee", 695)]),
        ({"first_day": date(2030, 2, 1), "last_day": date(2030, 2, 28)}, (995, 300, 0, 695), [("sale", 695)]),
        ({"time_from": MARCH, "time_to": MARCH}, (695, 0, 0, 695), []),
    ],
)
async def test_a_statement_leads_from_the_opening_to_the_closing_balance(ask, period, sums, lines):
    statement = await ask("statement", "c:ann", **period)

    assert (statement.opening, statement.debits, statement.credits, statement.closing) == sums
    assert [(line.transfer.id, line.balance) for line in statement.lines] == lines
    assert to_jsonable(statement)["account"]["id"] == "c:ann"


async def test_an_unknown_account_has_no_statement(ask):
    assert await ask("statement", "nobody") is None


@pytest.mark.parametrize(
    ("period", "field"),
    [
        ({"time_from": MARCH, "time_to": FEBRUARY}, "time_to"),
        ({"time_from": date(2030, 2, 1)}, "time_from"),
        ({"first_day": FEBRUARY}, "first_day"),
        ({"first_day": date(2030, 2, 1), "time_to": MARCH}, "first_day"),
        ({"first_day": date(2030, 2, 2), "last_day": date(2030, 2, 1)}, "last_day"),
    ],
)
async def test_a_statement_refuses_an_unclear_period(ask, period, field):
    with pytest.raises(Rejected, match=f"^{field}: found"):
        await ask("statement", "c:ann", **period)


def sums_of(lines):
    return [(line.group, line.opening, line.debits, line.credits, line.closing) for line in lines]


@pytest.mark.parametrize(
    ("end", "since", "ann", "bob", "dan"),
    [
        ({"at": MARCH}, FEBRUARY, (1000, 305, 0, 695), (0, 0, 300, 300), (7, 0, 0, 7)),
        ({"value_date": date(2030, 2, 28)}, date(2030, 2, 1), (995, 300, 0, 695), (0, 0, 300, 300), (7, 0, 0, 7)),
        ({}, MARCH, (695, 1, 0, 694), (300, 0, 1, 301), (7, 0, 0, 7)),
        ({}, 0, (0, 306, 1000, 694), (0, 0, 301, 301), (0, 0, 7, 7)),
        ({}, date.min, (0, 306, 1000, 694), (0, 0, 301, 301), (0, 0, 7, 7)),
    ],
)
async def test_the_sums_of_a_period_are_the_same_however_they_are_paged(ask, end, since, ann, bob, dan):
    expected = [("c:ann", *ann), ("c:bob", *bob), ("c:dan", *dan)]
    query = BalancesQuery("c:", 2, **end)

    assert sums_of((await ask("period_balances", query, since)).items) == expected
    first = await ask("period_balances", replace(query, limit=2), since)
    rest = replace(query, limit=2, cursor=first.cursor)
    assert sums_of(first.items + (await ask("period_balances", rest, since)).items) == expected
    for paged, wanted in ((replace(query, limit=1), expected), (rest, expected[2:])):
        pages = await ask("iter_period_balance_pages", paged, since)
        assert sums_of(line for page in pages for line in page) == wanted


@pytest.mark.parametrize(
    ("end", "since"),
    [
        ({"at": FEBRUARY}, MARCH),
        ({"at": MARCH}, date(2030, 2, 1)),
        ({"value_date": date(2030, 2, 28)}, FEBRUARY),
        ({"value_date": date(2030, 2, 28)}, date(2030, 3, 1)),
        ({}, "2030-02-01"),
    ],
)
async def test_sums_refuse_an_unclear_period(ask, end, since):
    with pytest.raises(Rejected, match=r"^since: found"):
        await ask("period_balances", BalancesQuery(**end), since)


async def test_a_declined_id_has_no_record_and_a_named_reason(ask):
    reasons = await ask("lookup_refusals", ["too-much", "order", "sale", "unused"])

    assert await ask("lookup_transfers", ["too-much"]) == await ask("lookup_transactions", ["order"]) == [None]
    assert [reason and reason.wire_name for reason in reasons] == ["exceeds_credits", "credit_account_not_found", 0, 0]
