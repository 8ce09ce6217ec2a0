"""/alive, /ready and /metrics of nodes on one loop."""

import asyncio
import socket
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from raftpay.local.ports import free_ports
from raftpay.model import Transfer
from raftpay.server.watch import monitoring
from raftpay.server.watch.monitoring import HealthPort, Metrics
from raftpay.support.indicators import INDICATORS, PEER_INDICATORS, Sample
from tests.docs.manual import ROOT
from tests.harness.timers import also_with_real_timers
from tests.harness.waiting import until
from tests.server.cluster import STEADY
from tests.server.monitoring_port import get


@pytest.fixture(autouse=True)
def _quick_looks(set_timer):
    set_timer(monitoring, "REFRESH_INTERVAL_S", 0.05)


def check_against_the_manual(families) -> None:
    page = (ROOT / "docs/reference/metrics.md").read_text().replace("`", "").replace("_total |", " |")
    for family in families:
        for sample in family.samples:
            labels = ", ".join(sorted(sample.labels.keys() - {"le"}))
            assert f"| {family.name} | {family.type} | {labels} |" in page


async def answer_with(port: int, path: str, words: str) -> tuple[int, str]:
    while True:
        with suppress(ConnectionRefusedError):
            if words in (answer := await asyncio.to_thread(get, port, path))[1]:
                return answer


@also_with_real_timers
async def test_a_node_is_alive_throughout_and_ready_only_while_the_cluster_takes_payments(
    run_cluster, monkeypatch
) -> None:
    async with run_cluster(STEADY, start=False) as cluster:
        ports = dict(zip(cluster.config.nodes, free_ports(3), strict=True))
        with ExitStack() as opened:
            for name, port in ports.items():
                await cluster.start(name)
                opened.enter_context(closing(HealthPort(cluster.nodes[name], f"127.0.0.1:{port}")))
                if name == "n1":
                    assert (await answer_with(port, "/ready", "no cluster yet"))[0] == 503
                    assert await answer_with(port, "/alive", "") == (200, "alive\n")
                    assert [get(port, path, "OPTIONS")[0] for path in ("/alive", "/ready")] == [200, 503]
            leader, (follower, other) = await cluster.leader(), await cluster.followers()
            for port in ports.values():
                assert await answer_with(port, "/ready", "ready\n") == (200, "ready\n")

            client = await cluster.client(leader)
            await client.create_accounts("alice")
            with monkeypatch.context() as stuck:
                stuck.setattr(follower.raft._engine.follower_log, "append", lambda _message: None)
                await client.create_accounts("bob")
                assert (await answer_with(ports[follower.name], "/ready", "catching up"))[0] == 503
            # rate() sees the first one only if the counter was there before.
            declined = 'declined_total{result="credit_account_not_found"}'
            await answer_with(ports[leader.name], "/metrics", f"{declined} 0")
            await client.result(client.send_transfers(Transfer("t1", "alice", "nobody", 1)))
            _, text = await answer_with(ports[leader.name], "/metrics", f"{declined} 1")
            families = list(text_string_to_metric_families(text))
            meanings = {about.meaning for about in (*INDICATORS.values(), *PEER_INDICATORS.values())}
            assert meanings <= {family.documentation for family in families}
            assert "raftpay_commit_duration_seconds_count 3.0" in text
            assert "alice" not in text
            check_against_the_manual(families)

            leader.host_refusal = lambda: "/secret/path was deleted"
            for port in ports.values():
                status, text = await answer_with(port, "/ready", "the leader takes no payments")
                assert (status, "secret" in text) == (503, False)

            for node in (leader, other):
                await cluster.close_node(node)
            assert (await answer_with(ports[follower.name], "/ready", "knows no leader"))[0] == 503
            assert await answer_with(ports[follower.name], "/alive", "") == (200, "alive\n")


async def test_the_port_answers_past_idle_callers_and_garbage_and_tells_when_the_loop_hangs(
    run_cluster, monkeypatch
) -> None:
    async with run_cluster(start=False) as cluster:
        await cluster.start("n1")
        (port,) = free_ports(1)
        with closing(HealthPort(cluster.nodes["n1"], f"127.0.0.1:{port}")), ExitStack() as callers:
            assert (await answer_with(port, "/", "there are /metrics"))[0] == 404
            monkeypatch.setattr(monitoring._Handler, "timeout", None)
            monkeypatch.setattr(monitoring, "DEAD_AFTER_S", 0.1)

            # These calls block the node's loop.
            idle = [callers.enter_context(socket.create_connection(("127.0.0.1", port), 20)) for _ in range(20)]
            idle[-1].sendall(b"\x16\x03\x01 \xff\n")
            status, text = get(port, "/alive")

            assert (status, "its event loop has hung" in text) == (503, True)
            assert get(port, "/metrics")[0] == 200
            assert idle[0].recv(1) == b""


async def test_a_node_runs_on_if_its_port_is_taken(run_cluster, caplog) -> None:
    async with run_cluster(start=False) as cluster:
        await cluster.start("n1")
        node = cluster.nodes["n1"]

        with closing(HealthPort(node, node.node_config.client)):
            await until(lambda: "free the port" in caplog.text)

            assert (await (await cluster.client(node)).call("status"))["name"] == "n1"


def test_a_counter_adds_up_its_own_indicator_and_a_gauge_shows_the_last_sample():
    no_timing = SimpleNamespace(last=[])
    health = SimpleNamespace(fsyncs=no_timing, commits=no_timing, loop_delays=no_timing)
    metrics = Metrics({})
    metrics.add(Sample(time_s=1, term=3, commits=1, events=10, declined={"exceeds_credits": 100}), health)
    metrics.add(Sample(time_s=2, term=4, commits=2, events=20, declined={"exceeds_credits": 200}), health)

    families = text_string_to_metric_families(metrics.render().decode())

    values = {(sample.name, *sample.labels.values()): sample.value for family in families for sample in family.samples}
    assert {series: value for series, value in values.items() if value and series[0].endswith("_total")} == {
        ("raftpay_commits_total",): 3,
        ("raftpay_events_total",): 30,
        ("raftpay_declined_total", "exceeds_credits"): 300,
    }
    assert values["raftpay_term",] == 4
