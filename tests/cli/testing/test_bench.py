"""`raftpay bench` against a real cluster: what it shows, what it leaves behind, and how it ends early."""

import asyncio
import json
import random
import signal
import subprocess
import sys
import time
from pathlib import Path
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from raftpay import AccountsQuery, AsyncClient, Client, OperatorAction
from raftpay.gateway.gateway import GatewayOptions
from raftpay.local.cluster import LocalCluster
from raftpay_cli.exits import ExitCode
from raftpay_lab.bench.accounts import CURRENCY, FEES, PREFIX, SHAPE_ACCOUNTS, open_accounts
from raftpay_lab.bench.remarks import remarks_on
from raftpay_lab.bench.results import TimeSlice
from raftpay_lab.bench.wallet import NativeBackend, Visit
from raftpay_lab.drills.load import WARM_UP_S
from tests.cli.command_tree import raftpay
from tests.conftest import own_cluster
from tests.gateway.web import in_thread
from tests.lab.bench.sample_results import result as measured

cluster = own_cluster

SMALL = ("--seconds", "0.3", "--accounts", "20", "--payers", "4", "--batch", "50")


@pytest.fixture(autouse=True)
def this_cluster(cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTPAY_CONFIG", str(cluster.config_path))


def balances(cluster: LocalCluster) -> dict[str, int]:
    """Of the bench's accounts."""
    with Client(cluster.addresses) as client:
        found = client.list_accounts(AccountsQuery(PREFIX, limit=1000)).items
    assert {account.currency for account in found} <= {CURRENCY}
    return {account.id: account.credits_posted - account.debits_posted for account in found}


def longer_run(load):
    return json.loads(raftpay("bench", load, "--json", *SMALL, "--seconds", "3", "--yes").stdout)["runs"][0]


@pytest.mark.long
def test_every_load_is_measured_and_leaves_balances_of_zero(cluster: LocalCluster) -> None:
    done = raftpay("bench", "--json", *SMALL, "--yes", "--out", "a.json")

    found = json.loads(done.stdout)
    assert done.exit_code == ExitCode.OK, done.stderr
    assert [run["load"] for run in found["runs"]] == [
        *("bulk", "batches", "tasks", "connections", "single", "reads"),
        *("cards", "marketplace", "mixed"),
    ]
    for run in found["runs"]:
        assert (run["errors"], run["wrong_results"], run["unanswered"]) == ({}, {}, 0)
        assert sorted(node["name"] for node in run["nodes"]) == cluster.names
        assert all(node["processor_s"] > 0 for node in run["nodes"])
    # Two followers got each transfer from the leader, and every node has written it.
    bulk = found["runs"][0]
    leader = next(node for node in bulk["nodes"] if node["is_leader"])
    assert leader["sent_bytes"] > 2 * 50 * bulk["done_in_all"]
    assert set(balances(cluster).values()) == {0}
    assert len(balances(cluster)) == 20 + len(SHAPE_ACCOUNTS)
    with Client(cluster.addresses) as client:
        assert client.status(address=cluster.address(leader["name"])).transfers == found["left"]
    ElementTree.parse("a.svg")
    # A busy machine may stand still for the whole of so short a run.
    for run in (one if one["done"] else longer_run(one["load"]) for one in found["runs"]):
        assert run["done"] > 0
        assert run["latency_ms"]["p50"] <= run["latency_ms"]["p999"] <= run["latency_ms"]["max"]

    compared = raftpay("bench", "compare", "a.json", "a.json", "--json")
    assert {one["change"] for one in json.loads(compared.stdout)["differences"]} == {0.0}


def test_a_result_that_the_load_does_not_expect_fails_the_bench(cluster: LocalCluster) -> None:
    with Client(cluster.addresses) as client:
        client.create_accounts(SHAPE_ACCOUNTS)
        client.operate(OperatorAction.FREEZE, FEES)

        done = raftpay("bench", "marketplace", *SMALL, "--yes", "--json")

        client.operate(OperatorAction.UNFREEZE, FEES)
    assert done.exit_code == ExitCode.REFUSED
    assert "credit_account_frozen instead of created" in json.loads(done.stdout)["runs"][0]["wrong_results"]


@pytest.mark.long
def test_the_wallet_runs_natively_and_over_http(cluster):
    with Client(cluster.addresses) as client, in_thread(GatewayOptions(cluster.addresses)) as web:
        after = client.changes_page("end").cursor
        done = raftpay("bench", "wallet", "--gateway", web.url, "--json", *SMALL, "--yes")
        made = [
            change for change in client.changes(after, follow=False) if change.transfer and "expired" not in change.kind
        ]

    assert done.exit_code == ExitCode.OK, done.stderr
    found = json.loads(done.stdout)
    assert [(run["load"], run["errors"], run["done_in_all"] > 0) for run in found["runs"]] == [
        ("wallet", {}, True),
        ("wallet-http", {}, True),
    ]
    assert len(made) == found["left"]
    assert set(balances(cluster).values()) == {0}


def test_the_wallet_notices_payments_that_are_acknowledged_and_lost(cluster):
    class Losing(NativeBackend):
        async def write(self, event):
            return ""

    async def visit():
        async with AsyncClient(cluster.addresses) as client:
            await open_accounts(client, 2)
            return {await step.call() for step in Visit(Losing(client), f"{PREFIX}1").steps(random.Random(1))}

    assert asyncio.run(visit()) == {"", "wrong balance", "wrong history"}


def test_a_rate_plans_the_calls() -> None:
    done = raftpay("bench", "tasks", *SMALL, "--rate", "40", "--yes", "--json")

    (run,) = json.loads(done.stdout)["runs"]
    assert run["wanted_per_s"] == 40
    # Planned for 0.3 s, whether the machine keeps up or not; the first falls on the end of the warm-up.
    assert 11 <= run["done"] + run["unanswered"] <= 13


def test_it_says_what_it_will_do_to_which_ledger_and_does_nothing_without_a_yes(cluster: LocalCluster) -> None:
    # Another node may not have heard yet of the transfers that it has acknowledged.
    with Client([cluster.address(cluster.wait_leader())]) as client:
        before = client.status()

        asked = raftpay("bench", "single", "reads", *SMALL, "--rate", "5")

        after = client.status()
        assert asked.exit_code == ExitCode.USAGE
        assert f"The cluster {before.cluster_id} has {before.accounts} accounts" in asked.stderr
        assert "opens up to 20 accounts raftpay:bench:… in the currency XTS, and makes 5 transfers" in asked.stderr
        assert "run it again with --yes" in asked.stderr
        assert (after.accounts, after.transfers) == (before.accounts, before.transfers)


def test_ctrl_c_shows_what_was_measured_and_the_failover_in_it(cluster: LocalCluster) -> None:
    command = [sys.executable, "-m", "raftpay_cli", "bench", "tasks", "--yes", "--json", *SMALL, "--seconds", "600"]
    with (
        Client(cluster.addresses, deadline_s=60) as client,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as running,
    ):
        try:
            wait_for_payments(client, 2 * WARM_UP_S)
            killed = cluster.wait_leader()
            cluster.kill(killed)
            wait_for_payments(client, 2 * WARM_UP_S)
            running.send_signal(signal.SIGINT)
            stdout, stderr = running.communicate(timeout=60)
        finally:
            running.kill()
        cluster.start_node(killed)

        (run,) = json.loads(stdout)["runs"]
        assert running.returncode == ExitCode.INTERRUPTED
        assert [mark["label"] for mark in run["leaders"]] == [f"{cluster.wait_leader()} elected"]
        assert run["done"] > 0
        # Those that ran all the time.
        assert sorted(node["name"] for node in run["nodes"]) == [name for name in cluster.names if name != killed]
        assert "balances are zero" in stderr
        assert set(balances(cluster).values()) == {0}


def wait_for_payments(client: Client, seconds: float) -> None:
    """Wait until payments are made, and have gone on for so long by the time of the ledger, which they move."""
    deadline = time.monotonic() + 60
    before = client.status()
    began = None
    while began is None or client.status().ledger_time < began + seconds * 1e9:
        if began is None and client.status().transfers > before.transfers:
            began = client.status().ledger_time
        assert time.monotonic() < deadline, "the bench pays nothing"
        time.sleep(0.01)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["bulk", "--rate", "100"], "bulk sends 8,190 transfers a call; lower --batch"),
        (["bulks"], "'bulks' is not one of"),
        (["--out", "nowhere/a.json", "--yes"], "nowhere is not a writable folder"),
        (["--out", "a.svg", "--yes"], "expected a name that ends in .json"),
        (["compare", "none.json", "none.json"], "'none.json' does not exist"),
        (["compare", "other.json", "other.json"], "other.json has no result of `raftpay bench --out`"),
    ],
)
def test_what_cannot_be_done_is_said_before_anything_is_sent(words: list[str], said: str) -> None:
    Path("other.json").write_text("{}")

    done = raftpay("bench", *words)

    assert done.exit_code == ExitCode.USAGE
    assert said in done.stderr


@pytest.mark.parametrize(("silent", "said"), [(0, "choose a lower --rate"), (30, "nothing was answered for 3.0 s")])
def test_a_missed_rate_is_not_blamed_on_the_rate_if_the_cluster_was_silent(silent: int, said: str) -> None:
    (run,) = measured(per_s=40).runs

    (remark,) = remarks_on(replace(run, wanted_per_s=50, done_per_s=40, slices=run.slices + [TimeSlice()] * silent))

    assert said in remark
