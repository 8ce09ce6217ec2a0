"""Activity, sums for a period and declined ids, as a token that is limited to some accounts gets them."""

import csv
import io
from functools import partial

import pytest
from click.testing import CliRunner

from raftpay import Account, AccountFlag, Client, Role, Transaction, Transfer, TransferFlag, to_datetime
from raftpay.gateway import server
from raftpay.gateway.gateway import GatewayOptions
from raftpay_cli.root import root
from tests.gateway.web import in_thread


@pytest.fixture(scope="module")
def token(secure_cluster):
    certificate = secure_cluster.config.certificate
    with Client(secure_cluster.addresses, certificate=certificate, deadline_s=60) as admin:
        token = admin.add_access("wallet", Role.PAYER, accounts="w:")
        ann = Account("w:ann", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
        assert admin.create_accounts([ann, Account("w:shop", "EUR"), Account("bank", "EUR")]).are_ok
        assert admin.create_transfer(Transfer("top-up", "bank", "w:ann", 50_000))
        assert admin.hold("hotel", "w:ann", "w:shop", 1000, timeout_s=0)
        assert admin.create_transfer(Transfer("raise", "", "", 25_000, flags=TransferFlag.ADJUST, target_id="hotel"))
        assert admin.create_transaction(Transaction("order", [Transfer("", "w:ann", "w:shop", 700)]))
        assert not admin.create_transfer(Transfer("of-another", "bank", "nobody", 1))
    return token


@pytest.fixture(scope="module")
def send(secure_cluster, token):
    options = GatewayOptions(secure_cluster.addresses, server.nodes_ca_of(secure_cluster.config.certificate))
    with in_thread(options) as web:
        yield partial(web, Authorization=f"Bearer {token}")


@pytest.fixture
def run(secure_cluster, send):
    def run(*words):
        done = CliRunner().invoke(root, ["--config", str(secure_cluster.config_path), *words])
        assert done.exit_code == 0, done.output
        return done.stdout

    return run


@pytest.fixture
def since(admin, send):
    """The time just after the top-up."""
    return to_datetime(admin.lookup_transfers(["hotel"])[0].timestamp).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def test_the_activity_has_a_hold_once_and_in_its_present_state(send):
    first = send("GET", "/v1/accounts/w:ann/activity?limit=3")
    rest = send("GET", f"/v1/accounts/w:ann/activity?cursor={first['next']}")

    keys = "kind", "amount", "change", "counterparty", "transaction_id", "balance", "state", "held"
    assert [tuple(map(line.get, keys)) for line in first["items"] + rest["items"]] == [
        ("payment", "-700", "-700", "w:shop", "order", "49300", "", "0"),
        ("hold", "-25000", "0", "w:shop", "", "50000", "pending", "25000"),
        ("payment", "50000", "50000", "bank", "", "50000", "", "0"),
    ]
    assert send("GET", "/v1/accounts/w:ann/activity?holds_only=true")["items"] == rest["items"][:1]
    assert [send("GET", f"/v1/accounts/{id_}/activity").status for id_ in ("w:nobody", "bank")] == [404, 403]


def test_history_shows_the_same_lines(run):
    rows = csv.DictReader(io.StringIO(run("history", "w:ann", "--format", "csv")))

    keys = "kind", "out", "in", "balance", "hold_amount", "held_out", "held_in"
    assert [[row[key] for key in keys] for row in rows] == [
        ["", "7.00", "", "493.00", "", "", ""],
        ["pending", "", "", "500.00", "250.00", "250.00", ""],
        ["", "", "500.00", "500.00", "", "", ""],
    ]
    holds = run("history", "w:ann", "--holds")
    assert ("250.00 held" in holds, "top-up" in holds) == (True, False)


def test_the_sums_of_a_period_are_the_same_at_each_entrance(send, run, since):
    lines = send("GET", f"/v1/balances?prefix=w:&depth=2&from={since}")["items"]
    file = send("GET", f"/v1/balances.csv?prefix=w:&depth=2&from={since}").data.decode()

    assert [[line[key] for key in ("group", "opening", "debits", "credits", "closing")] for line in lines] == [
        ["w:ann", "50000", "700", "0", "49300"],
        ["w:shop", "0", "0", "700", "700"],
    ]
    assert file.splitlines() == [
        "group,currency,accounts,opening,debits,credits,closing",
        "w:ann,EUR,1,500.00,7.00,0.00,493.00",
        "w:shop,EUR,1,0.00,0.00,7.00,7.00",
    ]
    words = "balances", "w:", "--depth=2", "--from", since
    assert run(*words, "--format=csv").splitlines() == file.splitlines()
    assert '"closing": 49300' in run(*words, "--json")
    assert "opening" in run(*words)
    assert "opening" not in send("GET", "/v1/balances?prefix=w:")["items"][0]


@pytest.mark.parametrize("by", ["booking", "value"])
def test_a_period_must_not_begin_after_its_end(send, by):
    reply = send("GET", f"/v1/balances?prefix=w:&from=2026-02-01&at=2026-01-31&by={by}")

    assert (reply.status, reply["field"]) == (422, "from")


@pytest.mark.parametrize("kind", ["transfers", "holds", "transactions"])
def test_the_404_of_a_declined_id_says_why(send, kind):
    payment = {"debit_account": "w:ann", "credit_account": "w:shop", "amount": "99999"}
    body = {"legs": [payment]} if kind == "transactions" else payment
    assert send("PUT", f"/v1/{kind}/big-{kind}", body).status == 409

    reply = send("GET", f"/v1/{kind}/big-{kind}")

    assert (reply.status, reply["code"], reply["reason"]) == (404, "not_found", "exceeds_credits")
    assert "It was declined with exceeds_credits" in reply["detail"]
    for id_ in ("unused", "of-another"):
        reply = send("GET", f"/v1/{kind}/{id_}")
        assert (reply.status, "reason" in reply.json, "declined" in reply["detail"]) == (404, False, False)
