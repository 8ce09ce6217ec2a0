"""Sums, statements by value date and the period lock give the same in Python, over HTTP and on the command line."""

import asyncio
import csv
from datetime import date, datetime, timedelta

import pytest

from raftpay import Account, AsyncClient, BalancesQuery, PeriodLock, Transfer, TransferFlag, ValueQuery
from raftpay.app.bulk_sender import send
from raftpay.client.periods import Period
from raftpay.client.statement import Statement
from raftpay.model.internal_accounts import FILES_ACCOUNT, RUNS_ACCOUNT
from raftpay.payment_files.iso20022.camt import camt_head
from raftpay.support.times import parse_time
from tests.cli.payments.commands import answer, raftpay
from tests.conftest import own_cluster

cluster = own_cluster

MARCH = date(2024, 3, 31)
QUERY, WORDS = "from=2024-03-01&to=2024-03-31&by=value", ("--from=2024-03-01", "--to=2024-03-31", "--by=value")


@pytest.fixture(scope="module", autouse=True)
def ledger(client):
    """Days end an hour before they do in UTC. Two transfers of today belong to February and March."""
    names = ("bank", "c:ann", "c:bob", "=1+1")
    events = [Account(name, "EUR", flags=8, timestamp=n) for n, name in enumerate(names, 1)]
    for id_, amount, time in (
        ("first", 100, "02-29T23:30"),
        ("last", 200, "03-31T22:30"),
        ("april", 400, "03-31T23:30"),
    ):
        at = parse_time(f"2024-{time}").start
        events.append(Transfer(id_, "bank", "c:ann", amount, flags=TransferFlag.IMPORTED, timestamp=at))
    events.append(Transfer("fee", "c:ann", "bank", 10, value_date=date(2024, 3, 15)))
    events.append(Transfer("bonus", "bank", "c:ann", 1000, value_date=date(2024, 2, 1)))
    client.set_day_offset(60)
    assert all(outcome for _, outcome in send(client, events, warn=print))


def test_the_clock_goes_on_between_writes_and_has_the_offset_of_the_days(client, cluster):
    (last,) = client.lookup_transfers(["bonus"])
    first, second = client.clock(), client.clock()

    assert last.timestamp < first.time < second.time
    assert first.now.isoformat().endswith("+01:00")
    assert first.now.timestamp() == pytest.approx(first.time / 1e9, abs=0.001)
    assert all(client.clock(address=address).time >= last.timestamp for address in cluster.addresses)


def test_sums_by_booking_and_by_value(client, web, cluster):
    for by, balance in (("booking", 700), ("value", 1290)):
        query, words = f"prefix=c:&at={MARCH}&by={by}", ("balances", "c:", f"--at={MARCH}", f"--by={by}")
        (line,) = web.get(f"/v1/balances?{query}")["items"]

        assert (line["group"], line["accounts"], line["balance"]) == ("c:", 2, str(balance))
        assert answer(*words)["balances"][0]["balance"] == balance
        assert f"{balance / 100:.2f}" in raftpay(*words).stdout
    for address in cluster.addresses:
        assert client.balances(BalancesQuery("c:", value_date=MARCH), address=address).items[0].balance == 1290


def test_pages_and_files_are_of_one_instant(web):
    first, file = web.get("/v1/balances?depth=2&limit=2"), raftpay("balances", "--depth=2", "--format=csv").stdout
    assert web.pay("between", "bank", "c:bob", 5).status == 201
    second = web.get(f"/v1/balances?depth=2&limit=2&cursor={first['next']}")

    assert [line["balance"] for line in first["items"] + second["items"]] == ["0", "-1690", "1690", "0"]
    assert second["next"] is None
    assert web("GET", f"/v1/balances.csv?depth=2&position={first['position']}").data.decode().split() == file.split()
    assert raftpay("balances", "--depth=2", "--format=csv", f"--position={first['position']}").stdout == file
    assert file.split()[1] == "'=1+1,EUR,1,0.00,0.00,0.00,0.00,0.00"


@pytest.mark.parametrize(
    "query",
    ["depth=-1", "at=soon", "by=value&at=2024-03-31T12:00", "by=value&at=2024-03-31Z", "cursor=x", "position=x"],
)
def test_a_bad_query_is_explained(query, web):
    reply = web("GET", f"/v1/balances?{query}")

    assert reply.status in (400, 422)
    assert query.rpartition("&")[2].partition("=")[0] in reply["detail"]


def test_a_statement_by_value_date(web):
    expected = [("first", "2024-03-01", 1100), ("fee", "2024-03-15", 1090), ("last", "2024-03-31", 1290)]
    items, page = [], {"next": ""}
    while page["next"] is not None:
        page = web.get(f"/v1/accounts/c:ann/statement?{QUERY}&limit=1&cursor={page['next']}")
        items += page["items"]
    file = raftpay("statement", "c:ann", *WORDS, "--format=csv").stdout.splitlines()

    assert (page["opening_balance"], page["closing_balance"]) == ("1000", "1290")
    for lines in (items, answer("statement", "c:ann", *WORDS)["lines"]):
        assert [(one["transfer"]["id"], one["value_date"], int(one["balance"])) for one in lines] == expected
    assert [(one["id"], one["value_date"]) for one in csv.DictReader(file)] == [one[:2] for one in expected]
    assert web("GET", f"/v1/accounts/c:ann/statement.csv?{QUERY}").data.decode().splitlines() == file
    assert "\n2024-03-15 " in raftpay("statement", "c:ann", *WORDS).stdout
    assert "(value date 2024-03-15)" in raftpay("statement", "c:ann").stdout
    assert answer("statement", "c:ann", "--by=value", "--to=9999-12-31")["closing"]["balance"] == 1690
    assert answer("statement", "c:ann", "--by=value")["lines"][0]["transfer"]["id"] == "bonus"


def test_the_csv_of_a_statement_by_booking_shows_which_lines_are_backdated(web):
    file = raftpay("statement", "c:ann", "--format=csv").stdout.splitlines()

    dates = {one["id"]: one["value_date"] for one in csv.DictReader(file)}
    assert dates == {"first": "", "last": "", "april": "", "fee": "2024-03-15", "bonus": "2024-02-01"}
    assert web("GET", "/v1/accounts/c:ann/statement.csv").data.decode().splitlines() == file


@pytest.mark.long
def test_camt053_without_a_period_dates_its_balances_by_the_days_of_the_ledger(client):
    (account,) = client.lookup_accounts(["c:ann"])
    found = Statement(client, account, Period(offset_minutes=60))

    assert "<Dt>2100-04-01</Dt>" in camt_head(found, now_ns=parse_time("2100-03-31T23:30Z").start)


def test_camt053_has_both_dates(web):
    from tests.payment_files.iso20022.messages import valid  # noqa: PLC0415 - only long tests have its packages

    printed = raftpay("statement", "c:ann", *WORDS, "--format=camt.053").stdout.encode()
    for root in map(valid, (web("GET", f"/v1/accounts/c:ann/camt053?{QUERY}").data, printed)):
        assert [one.text for one in root.iterfind(".//ValDt/Dt")] == ["2024-03-01", "2024-03-15", "2024-03-31"]
        assert [one.text for one in root.iterfind(".//Bal/Amt")] == ["10.00", "12.90"]
        assert root.findall(".//BookgDt/DtTm")[1].text > "2025"
        assert root.findtext(".//ToDtTm") == "2024-03-31T23:59:59+01:00"
    by_booking = raftpay("statement", "c:ann", "--format=camt.053").stdout.encode()
    for root in map(valid, (web("GET", "/v1/accounts/c:ann/camt053").data, by_booking)):
        days = [one.text for one in root.iterfind(".//ValDt/Dt")]
        assert days == ["2024-03-01", "2024-03-31", "2024-04-01", "2024-03-15", "2024-02-01"]


def test_the_day_offset_is_set_over_http(web):
    for minutes in (-300, 60):
        assert web("POST", "/v1/period/offset", {"offset_minutes": minutes})["offset_minutes"] == minutes
    assert web("POST", "/v1/period/offset", {"offset_minutes": 900})["field"] == "offset_minutes"


def test_a_period_is_closed_only_on_purpose(client, web):
    for through, confirm in (("2024-03-31", "2024-05-31"), ("2024-03-13", "2024-03-13"), ("2124-03-31", "2124-03-31")):
        assert web("POST", "/v1/period/close", {"through": through, "confirm": confirm}).status == 422
        assert "Nothing was closed" in raftpay("period", "close", through, "--confirm", confirm).stderr
    assert "Sunday, 31 March 2024" in raftpay("period", "close", "2024-03-31").stderr
    assert "is not over yet" in raftpay("period", "close", "2124-03-31").stderr
    assert client.period() == PeriodLock(None, 60)

    assert answer("period", "close", "2024-02-29", "--confirm=2024-02-29")["closed_through"] == "2024-02-29"
    for day in ("2024-03-31", "2024-03-31", "2024-01-31"):
        assert web("POST", "/v1/period/close", {"through": day, "confirm": day})["closed_through"] == "2024-03-31"

    assert web.get("/v1/period") == answer("period", "show") == {"closed_through": "2024-03-31", "offset_minutes": 60}
    assert client.create_transfer(Transfer("late", "bank", "c:ann", 1, value_date=MARCH)).result.name == "PERIOD_CLOSED"
    assert sum("close_period" in change.act for change in client.changes(follow=False)) == 2
    assert "would change its figures" in raftpay("period", "offset", "-05:00").stderr
    assert web("POST", "/v1/period/offset", {"offset_minutes": 0})["field"] == "offset_minutes"


@pytest.mark.parametrize(
    ("day", "by", "zone", "balance", "notice"),
    [
        ("2024-03-31", "value", "ledger", 1290, "Final: the ledger is closed through 2024-03-31."),
        ("2024-04-01", "value", "utc", 1690, "can still change these figures."),
        ("2024-03-31", "booking", "ledger", 300, "a period is closed by value date."),
        ("2024-03-31", "booking", "utc", 700, "which end at midnight UTC+01:00."),
        ("2024-03-31Z", "booking", "ledger", 700, "which end at midnight UTC+01:00."),
    ],
)
def test_sums_and_statements_say_whether_they_are_final(client, web, day, by, zone, balance, notice):
    client.close_period(MARCH, confirm=MARCH)
    is_final = notice.startswith("Final")
    for command, path, end, figure in (
        ("balances", "balances{}?prefix=c:ann&", "at", lambda page: page["items"][0]["balance"]),
        ("statement", "accounts/c:ann/statement{}?", "to", lambda page: page["closing_balance"]),
    ):
        url = f"/v1/{path}{end}={day}&by={by}&zone={zone}"
        words = command, "c:ann", f"--{end}={day}", f"--by={by}", f"--zone={zone}"
        page, text = web.get(url.format("")), " ".join(raftpay(*words).stdout.split())

        assert (figure(page), page["is_final"], answer(*words)["is_final"]) == (str(balance), is_final, is_final)
        assert page["notice"].endswith(notice)
        assert text.endswith(notice)
        assert f"{balance / 100:.2f}" in text
        assert web("GET", url.format(".csv")).headers["Raftpay-Final"] == str(is_final).lower()
        assert ("Not final" in raftpay(*words, "--format=csv").stderr) != is_final


def test_a_state_that_may_be_older_than_the_lock_is_not_called_final(client, web):
    client.close_period(MARCH, confirm=MARCH)
    first = web.get(url := f"/v1/balances?at={MARCH}&by=value&depth=2&limit=1")

    later = [web.get(f"{url}&position={first['position']}"), web.get(f"{url}&cursor={first['next']}")]

    assert [page["is_final"] for page in (first, *later)] == [True, False, None]


def test_history_and_the_clock_follow_the_ledgers_days(web):
    for path in ("transfers", "accounts/c:ann/transfers"):
        found = web.get(f"/v1/{path}?from=2024-03-01&to={MARCH}&zone=ledger")["items"]
        assert [one["id"] for one in found] == ["first", "last"]
    lines = answer("history", "c:ann", *WORDS[:2], "--zone=ledger")["lines"]
    assert [line["transfer"]["id"] for line in lines] == ["last", "first"]
    assert web.get(f"/v1/accounts/c:ann/balance?at={MARCH}&zone=ledger")["balance"] == "300"
    clock = web.get("/v1/clock")
    assert clock["today"] == str((datetime.fromisoformat(clock["time"]) + timedelta(hours=1)).date())


def test_a_statement_is_dated_by_the_ledger_whatever_this_machines_clock_says(client, web, monkeypatch):
    before = client.clock().time - 10**9
    monkeypatch.setattr("time.time_ns", lambda: 10**18)

    printed = raftpay("statement", "c:ann", "--format=camt.053").stdout
    for text in (printed, web("GET", "/v1/accounts/c:ann/camt053").data.decode()):
        assert parse_time(text.partition("<CreDtTm>")[2].partition("<")[0]).start >= before


@pytest.mark.long
def test_sql_has_the_lock_and_the_offset_for_the_final_figures(client, cluster):
    client.close_period(MARCH, confirm=MARCH)
    query = (
        "SELECT sum(change) FROM postings, period WHERE account = 'c:ann' "
        "AND least(value_date, (time + to_minutes(offset_minutes))::DATE) <= closed_through"
    )

    assert raftpay("sql", query, "--format=csv").stdout.split()[-1] == "1290"


def test_closing_an_account_leaves_no_line_of_zero(client, web):
    client.create_account(Account("leaver", "EUR"))
    client.create_transfer(Transfer("top-up", "bank", "leaver", 50))
    assert client.close_account("goodbye", "leaver", credit_account="bank")

    for lines in (web.get("/v1/accounts/leaver/statement")["items"], answer("statement", "leaver")["lines"]):
        assert [line["transfer"]["id"] for line in lines] == ["top-up", "goodbye/0"]
    assert [one.id for one in client.value_transfers(ValueQuery("leaver")).items] == ["top-up", "goodbye/0"]


def test_the_table_of_balances_leaves_out_the_record_of_paid_files(client):
    client.create_accounts([Account(name, "XXX") for name in (FILES_ACCOUNT, RUNS_ACCOUNT)])

    assert ["XXX" in raftpay("balances", f"--depth={depth}").stdout for depth in range(3)] == [False] * 3
    assert "XXX" in raftpay("balances", "raftpay:").stdout


def test_a_story_tells_why_a_payment_was_declined(web):
    web.pay("declined", "bank", "nobody", 1)

    assert web.get("/v1/transfers/declined/story")["declined"]["result"] == "credit_account_not_found"
    assert "only if it is still owed" in web.get("/v1/transfers/declined/story")["declined"]["sentence"]
    assert [one["id"] for one in web.get("/v1/transfers/fee/story")["items"]] == ["fee"]
    assert web("GET", "/v1/transfers/never/story").status == 404
    told = raftpay("transfer", "show", "declined").stderr
    assert "credit_account_not_found" in told
    assert "may still arrive" not in told


def test_both_clients_list_all_groups_after_a_short_first_page(client, cluster):
    query = BalancesQuery(depth=2, limit=1)

    async def listed():
        async with AsyncClient(cluster.addresses) as other:
            return [line async for page in other.iter_balance_pages(query) for line in page]

    whole = client.balances(BalancesQuery(depth=2)).items

    assert len(whole) > 2
    assert [line for page in client.iter_balance_pages(query) for line in page] == asyncio.run(listed()) == whole
