"""The command line against a real cluster that has lost a node, or its majority."""

import pytest

from raftpay.client import new_id
from raftpay.local.cluster import LocalCluster
from raftpay_cli.exits import ExitCode
from tests.cli.payments.commands import answer, open_account, raftpay
from tests.conftest import own_cluster

pytestmark = pytest.mark.usefixtures("this_cluster")


cluster = own_cluster


def test_check_and_status_go_on_without_a_node_and_name_it(cluster: LocalCluster) -> None:
    leader = cluster.wait_leader()
    down = next(name for name in cluster.names if name != leader)
    cluster.kill(down)

    checked = answer("check")
    status = answer("status")
    table = raftpay("check").stdout
    cluster.start_node(down)
    cluster.wait_ready()

    assert checked["is_good"]
    assert checked["unreachable"] == [down]
    assert f"Not checked (no answer): {down}." in table
    assert [node["name"] for node in status["nodes"] if not node["is_up"]] == [down]
    assert answer("check")["unreachable"] == []


def test_without_a_majority_writes_are_not_committed_and_status_says_so(cluster: LocalCluster) -> None:
    followers = [name for name in cluster.names if name != cluster.wait_leader()]
    for name in followers:
        cluster.pause(name)

    status = raftpay("status")
    created = raftpay("account", "create", new_id(), "EUR", "--deadline", "1")
    for name in followers:
        cluster.resume(name)
    cluster.wait_ready()

    assert "1 of 3 nodes up" in status.stdout
    assert created.exit_code in (ExitCode.NOT_COMMITTED, ExitCode.OUTCOME_UNKNOWN)
    assert "Traceback" not in created.stderr


def test_one_node_answers_from_its_own_ledger_if_asked_to(cluster: LocalCluster) -> None:
    account_id = open_account()
    leader = cluster.wait_leader()
    followers = [name for name in cluster.names if name != leader]
    asked = ("--address", cluster.address(leader), "--deadline", "1", "account", "show")
    for name in followers:
        cluster.pause(name)

    shown = raftpay(*asked, account_id)
    known, unknown = raftpay("--local", *asked, account_id), raftpay("--local", *asked, "nobody")
    for name in followers:
        cluster.resume(name)
    cluster.wait_ready()

    assert shown.exit_code == ExitCode.NOT_COMMITTED
    assert (known.exit_code, unknown.exit_code) == (ExitCode.OK, ExitCode.INCOMPLETE)
    assert "may be stale" in unknown.stderr


def test_a_node_without_a_majority_is_live_but_not_ready(cluster: LocalCluster) -> None:
    leader = cluster.wait_leader()
    followers = [name for name in cluster.names if name != leader]

    def exit_codes() -> list[int]:
        asked = [("ready", leader), ("ready", followers[0]), ("live", leader), ("live", followers[0])]
        return [raftpay("node", what, "--name", name, "--deadline", "0.5").exit_code for what, name in asked]

    together = exit_codes()
    for name in followers:
        cluster.pause(name)
    alone = exit_codes()
    for name in followers:
        cluster.resume(name)
    cluster.wait_ready()

    assert together == [ExitCode.OK] * 4
    assert alone == [ExitCode.NODE_FAILED, ExitCode.NODE_FAILED, ExitCode.OK, ExitCode.NODE_FAILED]
