"""A node of a local cluster is made sick and cured while it runs.

A busy machine only adds to a time, so these tests demand a least time of a sick cluster, and wait for one quick payment
of a cured one.
"""

import time
from collections.abc import Iterator

import pytest

from raftpay import Account, Client, Transfer, new_id
from raftpay.errors import ConfigError
from raftpay.local.cluster import LocalCluster
from raftpay.local.sickness import HEALTHY, Link, Sickness, Symptoms, symptoms_of

PATIENCE_S = 60.0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Its leader outlasts links that lose every message once."""
    settings = "[raft]\nelection_timeout_min_s = 1.0\nelection_timeout_max_s = 1.5\ntransfer_timeout_s = 0.2\n"
    with LocalCluster(tmp_path_factory.mktemp("cluster"), settings=settings) as cluster:
        cluster.wait_ready()
        yield cluster


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client(cluster.addresses) as client:
        client.create_accounts([Account("a", "EUR"), Account("b", "EUR")])
        yield client


def payment_s(client: Client) -> float:
    begun_s = time.monotonic()
    assert client.create_transfers([Transfer(new_id(), "a", "b", 1)]).are_ok
    return time.monotonic() - begun_s


def wait_slow(cluster: LocalCluster, client: Client, least_s: float) -> None:
    cluster.wait(lambda: all(payment_s(client) >= least_s for _ in range(5)) or None, PATIENCE_S, "still quick")


def wait_quick(cluster: LocalCluster, client: Client, most_s: float) -> None:
    cluster.wait(lambda: payment_s(client) < most_s or None, PATIENCE_S, "still slow")


@pytest.mark.parametrize(
    ("sickness", "least_s"),
    [(Sickness(disk_ms=60), 0.06), (Sickness(link_ms=15), 0.06), (Sickness(loss_percent=50), 0.1)],
    ids=["disk", "link", "loss"],
)
def test_payments_are_slow_while_all_nodes_are_sick_and_no_node_restarts(
    processes, cluster: LocalCluster, client: Client, sickness: Sickness, least_s: float
) -> None:
    pids = [cluster.pid(name) for name in cluster.names]

    for name in cluster.names:
        cluster.slow(name, sickness)
    wait_slow(cluster, client, least_s)
    for name in cluster.names:
        cluster.cure(name)
    wait_quick(cluster, client, 0.05)

    assert [cluster.pid(name) for name in cluster.names] == pids


def is_starved(cluster: LocalCluster, name: str) -> bool:
    """Whether a node took at least half a second to answer ten queries that were 10 ms apart."""
    waited_s = 0.0
    for _ in range(10):
        time.sleep(0.01)
        begun_s = time.monotonic()
        cluster.wait_answer(name)
        waited_s += time.monotonic() - begun_s
    return waited_s >= 0.5


def test_a_starved_node_is_starved_again_after_a_restart_and_cured_when_its_owner_is_gone(
    processes,
    cluster: LocalCluster,
) -> None:
    cluster.slow("n3", Sickness(cpu_percent=5))
    cluster.kill("n3")
    cluster.start_node("n3")
    cluster.wait_answer("n3")
    cluster.wait(lambda: is_starved(cluster, "n3") or None, PATIENCE_S, "not starved")

    # All that a node on macOS notices at first when its owner dies.
    cluster._nodes["n3"].process.stdin.close()

    cluster.wait(lambda: not is_starved(cluster, "n3") or None, PATIENCE_S, "still starved")
    assert not any(word in cluster.log_path("n3").read_text() for word in ("sick", "cpu_share", "Traceback"))


def test_both_ends_of_a_sick_link_delay_what_they_send_and_nobody_else_does() -> None:
    sicknesses = {"n1": Sickness(disk_ms=20, link_ms=25, loss_percent=5, peers=("n2",)), "n2": HEALTHY, "n3": HEALTHY}

    assert symptoms_of("n1", sicknesses) == Symptoms(disk_s=0.02, links={"n2": Link(0.025, 0.05)})
    assert symptoms_of("n2", sicknesses) == Symptoms(links={"n1": Link(0.025, 0.05)})
    assert symptoms_of("n3", sicknesses) == Symptoms()


@pytest.mark.parametrize(
    "wrong", [{"cpu_percent": 0}, {"disk_ms": -1}, {"link_ms": float("nan")}, {"peers": ("n9",)}, {"peers": ("n1",)}]
)
def test_a_sickness_that_cannot_be_is_refused(processes, cluster: LocalCluster, wrong: dict) -> None:
    with pytest.raises(ConfigError, match=r"expected \d+ to \d+|has no link to"):
        cluster.slow("n1", Sickness(**wrong))

    assert cluster.sickness("n1") == HEALTHY
