"""The whole road with nothing simulated: three node processes, a file, and everything killed on the way."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

from raftpay.client import Client
from raftpay.local.cluster import LocalCluster
from raftpay.payment_files import Acknowledgement, PayOptions, Summary, pay_file
from tests.conftest import own_cluster
from tests.payment_files.sample_file import PAYMENTS, WAIT_S, assert_paid_once, posted, sample

cluster = own_cluster


def pay_and_break(options: PayOptions, cluster: LocalCluster) -> Summary:
    """Pay, and kill the leading node at half of the file."""
    lines = 0

    def acknowledged(answer: Acknowledgement) -> None:
        nonlocal lines
        before, lines = lines, lines + answer.lines
        if before < PAYMENTS // 2 <= lines:
            cluster.kill(cluster.wait_leader())

    return pay_file(options, on_acknowledged=acknowledged)


def test_a_killed_leader_loses_nothing_and_doubles_nothing(cluster: LocalCluster, tmp_path: Path) -> None:
    made = sample(tmp_path, cluster, seed=1)
    with Client(cluster.addresses) as client:
        before = posted(client)

    summary = pay_and_break(PayOptions(made.payments, cluster.addresses, workers=2, batch=50), cluster)
    cluster.start()
    cluster.wait_ready()

    assert (summary.lines, summary.rejected, summary.ending) == (PAYMENTS, 0, "done")
    assert_paid_once(cluster, made.payments, before)


@pytest.mark.long
def test_a_killed_command_is_resumed_by_running_it_again(cluster: LocalCluster, tmp_path: Path) -> None:
    made = sample(tmp_path, cluster, seed=2)
    # Without the column of ids, so that they are made from the lines.
    path = tmp_path / "no-ids.csv"
    path.write_text("".join(line.partition(",")[2] for line in made.payments.read_text().splitlines(keepends=True)))
    command = ["--config", str(cluster.config_path), "pay", str(path), "--workers", "2", "--batch", "20"]
    command += ["--run", "june", "--new", "--key", "line"]
    with Client(cluster.addresses) as client:
        before = posted(client)
        parent = subprocess.Popen([sys.executable, "-m", "raftpay_cli", *command], stderr=subprocess.PIPE)
        give_up_at = time.monotonic() + WAIT_S
        while posted(client) == before:
            assert time.monotonic() < give_up_at, "nothing is paid"
        parent.kill()
        parent.communicate(timeout=WAIT_S)

    summary = pay_file(PayOptions(path, cluster.addresses, workers=2, run="june"))

    assert (summary.lines, summary.rejected) == (PAYMENTS, 0)
    assert summary.exists > 0
    assert summary.created > 0
    assert_paid_once(cluster, path, before)
