"""`raftpay local load` and `logs`, while a tester breaks the cluster with the other `local` commands."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftpay import Client, Transfer, TransferQuery
from raftpay.config import load
from raftpay_cli.exits import ExitCode
from tests.cli.cluster.up_process import Up, prepare, raftpay, run_up

pytestmark = [pytest.mark.usefixtures("processes", "directory"), pytest.mark.long]


@pytest.fixture
def up() -> Iterator[Up]:
    prepare()
    with run_up() as up:
        up.wait_ready()
        yield up


def ledger() -> Client:
    return Client(load("raftpay-data/cluster.toml").client_addresses, deadline_s=60)


@contextmanager
def paying(*words: str) -> Iterator[subprocess.Popen[str]]:
    """Yield a running `raftpay local load`, once it has paid."""
    command = [sys.executable, "-m", "raftpay_cli", "local", "load", *words]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            with ledger() as client:
                while len(client.query_transfers(TransferQuery()).items) < 20:
                    assert process.poll() is None
            yield process
        finally:
            process.kill()


def wait_shown(process: subprocess.Popen[str], text: str) -> None:
    assert any(text in line for line in process.stderr)


def verdict(process: subprocess.Popen[str]) -> tuple[int, str]:
    process.send_signal(signal.SIGINT)
    output, _ = process.communicate(timeout=120)
    return process.returncode, output


def test_the_load_passes_through_a_partition_and_reports_its_timeline(up: Up) -> None:
    with paying("--json") as process:
        old = json.loads(raftpay("local", "cut", "leader", "--json").stdout)["node"]
        assert f"{old} cannot reach n" in raftpay("local", "list").stdout
        up.wait_said("is elected in term")
        assert raftpay("local", "heal").stdout == "the network is healed\n"
        wait_shown(process, "drops its uncommitted entr")
        assert raftpay("local", "kill", old).returncode == ExitCode.OK
        code, output = verdict(process)

    report = json.loads(output)
    assert (code, report["is_good"], report["lost"]["count"], report["unchecked"]) == (0, True, 0, [old])
    assert {"action", "elected", "overwritten"} < {event["kind"] for event in report["events"]}
    page = Path(report["report"]).read_text()
    assert all(text in page for text in ("PASSED", f"{old} cut off", "drops its uncommitted", "Not checked"))

    assert raftpay("down").returncode == ExitCode.OK
    logged = json.loads(raftpay("local", "logs", old, "--json", "--lines", "1000").stdout)
    assert {event["node"] for event in logged} == {"", old}
    assert "INFO node started" in raftpay("local", "logs", "--raw", "--lines", "1000").stdout


def test_a_payment_too_many_fails_the_load(up: Up) -> None:
    with paying() as process, ledger() as client:
        paid = client.query_transfers(TransferQuery()).items[0]
        assert client.create_transfer(Transfer("again", paid.debit_account, paid.credit_account, paid.amount)).is_ok
        code, output = verdict(process)

    assert (code, "FAILED" in output) == (ExitCode.REFUSED, True)


def test_without_a_majority_the_load_has_no_verdict(up: Up) -> None:
    with paying("--deadline", "1") as process:
        mistyped = raftpay("local", "kill", "n1", "n9")
        killed = raftpay("local", "kill", "n1", "n2")
        code, output = verdict(process)

    assert (mistyped.returncode, "there is no node 'n9'" in mistyped.stderr) == (ExitCode.USAGE, True)
    assert killed.stdout.count("was killed") == 2
    assert (code, "NO VERDICT" in output, "start a majority" in output) == (ExitCode.NODE_FAILED, True, True)
