"""`raftpay up`, `down`, `local …` and `node run` as a user meets them: processes, signals, messages, exit codes."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from raftpay import Account, Client, ClientError
from raftpay.errors import ConfigError
from raftpay.local.cluster import NEW_NAME, LocalCluster
from raftpay_cli.exits import ExitCode
from tests.cli.cluster.up_process import END_S, prepare, raftpay, run_up
from tests.conftest import QUICK
from tests.harness.waiting import wait_until

pytestmark = pytest.mark.usefixtures("processes", "directory")


def is_alive(pid: int) -> bool:
    """Whether the process still does anything; a zombie that nobody has buried does not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


@pytest.mark.long
def test_up_says_where_everything_is_and_ctrl_c_stops_it() -> None:
    prepare()
    with run_up() as up:
        up.wait_ready()
        advice = up.wait_said("Ctrl-C")
        up.process.send_signal(signal.SIGHUP)  # Harmless, because it has no terminal.
        status = raftpay("status", "--json")
        again = raftpay("up")
        code, said = up.end(signal.SIGINT)

    assert up.ready["leader"] in ("n1", "n2", "n3")
    assert [Path(node["log"]).name for node in up.ready["nodes"]] == ["n1.log", "n2.log", "n3.log"]
    assert "raftpay transfer mint zoe 12.34" in advice
    assert status.returncode == ExitCode.OK
    assert json.loads(status.stdout)["leader"] == up.ready["leader"]
    assert again.returncode == ExitCode.NODE_FAILED
    assert "already running in raftpay-data" in again.stderr
    assert code == ExitCode.OK
    assert "all nodes have stopped" in said
    assert not any(is_alive(pid) for pid in up.pids().values())
    assert not Path("raftpay-data/local.sock").exists()


def test_ctrl_c_during_the_start_leaves_nothing_running() -> None:
    prepare()
    with run_up() as up:
        up.wait_said("starting n1, n2, n3")
        code, said = up.end(signal.SIGINT)

    assert code == ExitCode.INTERRUPTED
    assert "Traceback" not in said
    # Taken by nobody any more: no node is left.
    prepare()


@pytest.mark.long
def test_after_up_was_killed_nothing_runs_and_it_starts_again() -> None:
    prepare()
    with run_up() as up:
        up.wait_ready()
        up.end(signal.SIGKILL)

    lost = raftpay("local", "list")

    assert lost.returncode == ExitCode.NODE_FAILED
    assert "no local cluster runs in raftpay-data" in lost.stderr
    assert "raftpay up --data raftpay-data" in lost.stderr
    with run_up() as successor:
        successor.wait_ready()
        code, said = successor.end(signal.SIGTERM)
    assert code == ExitCode.OK
    assert "all nodes have stopped" in said
    assert not any(is_alive(pid) for pid in up.pids().values())


@pytest.mark.long
def test_nodes_are_killed_paused_and_started_through_the_supervisor() -> None:
    prepare()
    with run_up() as up:
        up.wait_ready()
        leader = up.ready["leader"]
        other = next(name for name in up.pids() if name != leader)

        killed = raftpay("local", "kill", "leader")
        listed = json.loads(raftpay("local", "list", "--json").stdout)
        killed_again = raftpay("local", "kill", leader)
        started = raftpay("local", "start", leader)
        paused = raftpay("local", "pause", other, "--json")
        resumed = raftpay("local", "resume", other)
        slowed = raftpay("local", "slow", other, "--disk", "--link", "3", "--to", leader)
        sick = json.loads(raftpay("local", "list", "--json").stdout)
        too_slow = raftpay("local", "slow", other, "--cpu", "0")
        cured = raftpay("local", "cure", other)
        stopped = raftpay("local", "stop", other)
        unknown = raftpay("local", "kill", "n9")

    assert (
        killed.stdout
        == f"{leader}, the leader, was killed (SIGKILL); start it again with `raftpay local start {leader}`\n"
    )
    assert {node["name"]: node["state"] for node in listed}[leader] == "killed"
    assert (killed_again.returncode, f"{leader} is not running (killed)" in killed_again.stderr) == (3, True)
    assert started.returncode == ExitCode.OK
    assert f"{leader} runs (process " in started.stdout
    assert json.loads(paused.stdout)["node"] == other
    assert resumed.returncode == ExitCode.OK
    assert f"each fsync takes 50 ms longer; its links to {leader} take 3 ms longer each way" in slowed.stdout
    assert {node["name"] for node in sick if node["sickness"]["disk_ms"]} == {other}
    assert (too_slow.returncode, "expected 1 to 100" in too_slow.stderr) == (ExitCode.USAGE, True)
    assert cured.stdout == f"{other} is cured\n"
    assert f"{other} has stopped" in stopped.stdout.replace(", the leader,", "")
    assert unknown.returncode == ExitCode.USAGE
    assert "there is no node 'n9'" in unknown.stderr


@pytest.mark.long
def test_an_order_for_several_nodes_leaves_none_out() -> None:
    prepare()
    with run_up() as up:
        up.wait_ready()
        wiped = raftpay("local", "wipe", "n2", "n3")
        killed = raftpay("local", "kill", "n1", "n3")
        started = raftpay("local", "start", "n1", "n2", "n3")

    assert (wiped.returncode, killed.returncode) == (ExitCode.NODE_FAILED, ExitCode.OK)
    assert wiped.stderr.startswith("Error: n2, n3 were not wiped")
    assert started.returncode == ExitCode.NODE_FAILED
    assert [line[:14] for line in started.stderr.splitlines()] == ["Error: n2 runs", "Done: n1 runs ", "Done: n3 runs "]


@pytest.mark.long
def test_a_zone_is_warned_of_slowed_cut_off_and_killed() -> None:
    def nodes() -> list[dict[str, Any]]:
        return list(json.loads(raftpay("local", "list", "--json").stdout))

    with run_up("--zone=main=n1,n2", "--zone=far=n3", "--leader-zone=main") as up:
        up.wait_ready()
        up.wait_said("The loss of zone main would stop payments")
        status = raftpay("status")
        assert (status.returncode, "The loss of zone main" in status.stdout) == (ExitCode.OK, True)
        assert "Zones: n1 in main, n2 in main, n3 in far" in status.stdout
        assert "the zones are far, main" in raftpay("local", "kill", "zone:moon").stderr

        raftpay("local", "slow", "zone:main", "--link=2")
        raftpay("local", "cut", "zone:far", "--from=zone:main", "--one-way=out")
        raftpay("local", "kill", "zone:main")

        assert [(node["state"], node["sickness"]["peers"], node["cut_to"]) for node in nodes()] == [
            ("killed", ["n3"], []),
            ("killed", ["n3"], []),
            ("running", [], ["n1", "n2"]),
        ]


@pytest.mark.parametrize("other", [{"zones": {"n1": "a", "n2": "b", "n3": "b"}}, {"leader_zone": "b"}])
def test_a_cluster_keeps_its_zones(tmp_path: Path, other: dict[str, Any]) -> None:
    for wanted in ({"zones": {"n1": "a", "n2": "b", "n3": "c"}, "leader_zone": "a"}, {}):
        cluster = LocalCluster(tmp_path, **wanted)
        cluster.open()
        cluster.stop()
        assert cluster.config.preferred_leaders == ("n1",)

    with pytest.raises(ConfigError, match="has other zones"):
        LocalCluster(tmp_path, **other).open()


def test_a_node_that_dies_by_itself_is_reported_and_a_second_signal_kills_the_others() -> None:
    prepare()
    with run_up() as up:
        up.wait_ready()
        os.kill(up.pids()["n2"], signal.SIGABRT)
        said = up.wait_said("start it again with")
        started = raftpay("local", "start", "n2")
        code, last_said = up.end(signal.SIGINT, signal.SIGTERM)

    assert "n2 died by itself (signal SIGABRT)" in said
    assert re.search(r"\| \S+Z INFO ", said), "the message quotes the end of the log"
    assert "raftpay local start n2" in said
    assert started.returncode == ExitCode.OK
    assert code == ExitCode.INTERRUPTED
    assert ": killing the nodes" in last_said
    assert not any(is_alive(pid) for pid in up.pids().values())


@pytest.mark.long
def test_a_detached_cluster_is_stopped_by_down(monkeypatch: pytest.MonkeyPatch) -> None:
    # Longer than the name of a socket may be.
    long_name = "/".join(["a-name-of-some-length"] * 8)
    config_path = prepare(long_name).config_path
    started = raftpay("up", "--data", long_name, "--detach", "--json")
    monkeypatch.setenv("RAFTPAY_CONFIG", str(config_path))
    try:
        again = raftpay("up", "--detach")
        status = raftpay("status")
    finally:
        stopped = raftpay("down")

    pids = [node["pid"] for node in json.loads(started.stdout)["nodes"]]
    assert len(pids) == 3
    assert f"export RAFTPAY_CONFIG={config_path.absolute()}\n" in started.stderr
    assert again.returncode == ExitCode.NODE_FAILED
    assert "a local cluster is already running" in again.stderr
    assert status.returncode == ExitCode.OK
    assert stopped.stdout == "all nodes have stopped\n"
    assert not any(is_alive(pid) for pid in pids)
    assert raftpay("down").returncode == ExitCode.NODE_FAILED


def test_a_cluster_elsewhere_starts_even_if_the_current_folder_cannot_be_examined():
    prepare("elsewhere")
    Path("cluster.toml").symlink_to("cluster.toml")

    try:
        started = raftpay("up", "--data", "elsewhere", "--detach")
    finally:
        raftpay("down", "--data", "elsewhere")

    assert started.returncode == ExitCode.OK, started.stderr


def test_a_detached_start_that_fails_says_why() -> None:
    address = prepare().address("n1")
    with socket.create_server(("127.0.0.1", int(address.rpartition(":")[2]))):
        refused = raftpay("up", "--detach")
        left_over = raftpay("down")

    assert refused.returncode == ExitCode.NODE_FAILED
    assert "n1 died by itself (exit code 2)" in refused.stderr
    assert address in refused.stderr
    assert "Traceback" not in refused.stderr
    assert left_over.returncode == ExitCode.NODE_FAILED
    # Taken by nobody any more: no node is left.
    prepare()


def test_a_cluster_keeps_its_size() -> None:
    prepare()

    refused = raftpay("up", "--nodes", "5")

    assert refused.returncode == ExitCode.USAGE
    assert "has 3 nodes, not 5" in refused.stderr


def test_with_tls_commands_and_programs_work_as_before_and_a_token_limits_them(monkeypatch: pytest.MonkeyPatch) -> None:
    token = "raftpay-data/tls/audit.token"
    with run_up("--tls", "--nodes", "1") as up:
        up.wait_ready()
        created = raftpay("account", "create", "ann", "EUR")
        raftpay("access", "add", "audit", "--role", "reader", "--output", token)
        with Client.from_env() as operator:
            assert operator.create_account(Account("ben", "EUR"))
        monkeypatch.setenv("RAFTPAY_CERTIFICATE", token)
        with Client.from_env() as reader:
            assert None not in reader.lookup_accounts(["ann", "ben"])
            with pytest.raises(ClientError, match="requires the role payer"):
                reader.create_account(Account("cy", "EUR"))

    assert created.returncode == ExitCode.OK


def test_tls_is_refused_for_a_cluster_that_was_made_without_it() -> None:
    prepare()

    refused = raftpay("up", "--tls")

    assert refused.returncode == ExitCode.USAGE
    assert "has no TLS" in refused.stderr


def test_a_node_run_by_hand_ends_with_0_when_told_to_stop() -> None:
    config_path = prepare().config_path
    command = [sys.executable, "-m", "raftpay_cli", "node", "run", "--config", str(config_path), "--name", "n1"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as node:
        assert node.stderr is not None
        next(line for line in node.stderr if "node started" in line)

        in_use = raftpay("node", "run", "--config", str(config_path), "--name", "n1")
        node.send_signal(signal.SIGTERM)
        code = node.wait(END_S)

    assert code == ExitCode.OK
    assert in_use.returncode in (ExitCode.USAGE, ExitCode.NODE_FAILED)
    assert "Traceback" not in in_use.stderr


def test_data_that_is_gone_is_an_error_and_no_new_ledger_unless_asked_for() -> None:
    (prepare().directory / NEW_NAME).unlink()  # as after its bootstrap

    refused = raftpay("up")

    assert refused.returncode == ExitCode.NODE_FAILED
    assert "n3: no data there. If this cluster has run before, put the directories back" in refused.stderr
    with run_up(*refused.stderr.split("`")[1].removeprefix("raftpay up").split()) as up:
        up.wait_ready()


@pytest.mark.long
def test_a_cluster_that_is_run_by_hand_is_bootstrapped_once() -> None:
    cluster = prepare()
    (cluster.directory / NEW_NAME).unlink()
    command = [sys.executable, "-m", "raftpay_cli", "node", "run", "--name"]
    with ExitStack() as nodes:
        for name in cluster.names:
            process = nodes.enter_context(subprocess.Popen([*command, name], stderr=subprocess.DEVNULL))
            nodes.callback(process.kill)
        bootstrapped, again = raftpay("found", "--deadline", "60"), raftpay("found", "--json")

    assert (bootstrapped.returncode, bootstrapped.stdout) == (ExitCode.OK, "bootstrapped with n1, n2, n3\n")
    assert (again.returncode, json.loads(again.stdout)) == (
        ExitCode.OK, {"is_new": False, "members": ["n1", "n2", "n3"]}
    )  # fmt: skip
    refused = raftpay("found", "--deadline", "0.1")
    assert refused.returncode == ExitCode.NOT_COMMITTED
    assert "No answer from n1, n2, n3; all initial members must be up" in refused.stderr


def test_a_folder_named_like_the_package_does_not_keep_nodes_from_starting() -> None:
    for name in ("raftpay", "raftpay_cli"):
        Path(name).mkdir()
        Path(name, "__init__.py").write_text("raise SystemExit('the wrong package')")

    with LocalCluster("raftpay-data", settings=QUICK) as cluster:
        cluster.wait_ready()

        assert cluster.wait_leader() in cluster.names


@pytest.mark.long
def test_the_wrong_side_of_a_fork_keeps_its_data_under_up() -> None:
    def run(line):
        done = raftpay("--deadline=25", *line.split())
        assert done.returncode == ExitCode.OK, done.stderr
        return done

    prepare()
    with run_up("--found") as up:
        up.wait_ready()
        run("member lead n1")
        run("local kill n3 n2")
        shutil.copytree("raftpay-data/n2", "copy")
        run("local start n2")
        run("account create only-on-n1 EUR")
        run("node ready --name n1")
        run("local kill n2 n1")
        shutil.rmtree("raftpay-data/n2")
        Path("copy").rename("raftpay-data/n2")
        run("local start n2 n3")
        run("account create later EUR")
        run("local start n1")
        wait_until(lambda: "log_forked" in raftpay("status").stdout)
        assert "wipe" not in raftpay("status").stdout

        run("local kill n1")
        run(run("node rebuild --name n1 --force").stderr.partition("Start it now: raftpay ")[2])
        run("account create after-the-fork EUR")

    (kept,) = Path("raftpay-data").glob("n1.aside-*")
    assert "only-on-n1" in raftpay("sql", "--data", str(kept), "SELECT id FROM accounts").stdout


def printed(*words: str) -> str:
    done = raftpay(*words)
    return " ".join(f"{done.stdout} {done.stderr}".split())


@pytest.mark.long
def test_the_cluster_file_of_this_folder_is_found_and_advice_names_only_the_command_that_fits() -> None:
    prepare(".")
    with run_up("--config", "cluster.toml") as up:
        up.wait_ready()
        leader = up.ready["leader"]
        other = next(name for name in up.pids() if name != leader)
        raftpay("local", "pause", "leader")
        wait_until(lambda: json.loads(raftpay("status", "--json").stdout)["leader"] not in (None, leader))
        not_paused = printed("local", "resume", other)
        raftpay("local", "kill", other)
        without_majority = printed("status")
        resumed = printed("local", "resume", "leader")
        raftpay("local", "pause", leader)
        started = printed("local", "start", leader)
        down = raftpay("down")

    stopped = printed("status")

    assert not_paused == f"{other} was not paused; {leader} is still paused"
    assert f"`raftpay local resume {leader} --config cluster.toml`" in without_majority
    assert f"`raftpay local start {other} --config cluster.toml`" in without_majority
    assert "systemctl" not in without_majority
    assert resumed == started == f"{leader} continues (SIGCONT)"
    assert down.returncode == ExitCode.OK
    assert re.findall("`(.*?)`", stopped) == ["raftpay up --config cluster.toml"]
    assert len(json.loads(raftpay("status", "--json").stdout)["findings"]) == 1 + len(up.pids())


def test_advice_for_a_cluster_that_up_has_never_run_names_no_local_command() -> None:
    prepare(".")

    advice = printed("status")

    assert "sudo systemctl start raftpay@n1" in advice
    assert "raftpay local" not in advice


@pytest.mark.long
def test_a_local_read_goes_to_the_given_node_and_names_a_node_that_it_chooses() -> None:
    prepare()
    with run_up() as up:
        up.wait_ready()
        addresses = {node["name"]: node["client"] for node in up.ready["nodes"]}
        raftpay("local", "cut", "n3")
        created = raftpay("--deadline=25", "account", "create", "ann", "EUR")

        at_n3 = raftpay("--local", "--address", addresses["n3"], "account", "show", "ann")
        anywhere = raftpay("--local", "account", "show", "ann")

    assert (created.returncode, at_n3.returncode, anywhere.returncode) == (0, ExitCode.INCOMPLETE, 0)
    assert re.fullmatch(r"--local reads the node n[12]\.\n", anywhere.stderr)
