"""The network of a local cluster is cut and healed, and a node loses its disk."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftpay import Account, Client, Transfer
from raftpay.errors import ConfigError, LocalClusterError
from raftpay.local.cluster import LocalCluster
from raftpay.local.sickness import HEALTHY, Sickness, Symptoms, cut_links, symptoms_of
from raftpay.local.timeline import ClusterEvent

PATIENCE_S = 60.0
ALL_HEALTHY = dict.fromkeys(("n1", "n2", "n3"), HEALTHY)


@pytest.fixture
def cluster(processes, tmp_path: Path) -> Iterator[LocalCluster]:
    """Its leader stays in office for three seconds without a majority, which leaves time to send it a payment."""
    settings = "[raft]\nelection_timeout_min_s = 1.0\nelection_timeout_max_s = 1.5\n"
    with LocalCluster(tmp_path, settings=settings) as cluster:
        cluster.wait_ready()
        yield cluster
        cluster.kill_all()


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client(cluster.addresses, deadline_s=PATIENCE_S) as client:
        assert client.create_accounts([Account("a", "EUR"), Account("b", "EUR")]).are_ok
        yield client


def wait_event(cluster: LocalCluster, node: str, kind: str, text: str = "") -> ClusterEvent:
    """Wait for an event after the latest action."""

    def look() -> ClusterEvent | None:
        events = cluster.timeline()
        start = max(number for number, one in enumerate(events) if one.kind == "action")
        return next((one for one in events[start:] if (one.node, one.kind) == (node, kind) and text in one.text), None)

    return cluster.wait(look, PATIENCE_S, f"{node} logs no {kind}")


@pytest.mark.long
def test_a_cut_leader_commits_nothing_and_its_entry_is_overwritten(cluster: LocalCluster, client: Client) -> None:
    old = cluster.wait_leader()

    cluster.cut(old)
    assert client.create_transfer(Transfer("once", "a", "b", 5)).is_ok

    stepped_down = wait_event(cluster, old, "steps_down")
    assert stepped_down.last_index > stepped_down.commit_index
    assert cluster.wait_leader() != old

    cluster.kill(old)
    cluster.start_node(old)
    wait_event(cluster, old, "pre_vote", "reaches no voter")
    assert cluster.wait_answer(old).term == stepped_down.term

    cluster.heal()
    assert wait_event(cluster, old, "overwritten").last_index == stepped_down.commit_index
    cluster.wait(lambda: cluster.wait_answer(old).transfers == 1 or None, PATIENCE_S, "it does not catch up")


@pytest.mark.long
def test_a_one_way_cut_blocks_only_that_direction(cluster: LocalCluster, client: Client) -> None:
    leader = cluster.wait_leader()
    follower = next(name for name in cluster.names if name != leader)

    cluster.cut(follower, one_way="out")
    wait_event(cluster, leader, "peer_lost", follower)
    assert client.create_transfer(Transfer("heard", "a", "b", 1)).is_ok
    cluster.wait(lambda: cluster.wait_answer(follower).transfers == 1 or None, PATIENCE_S, "it hears nothing")

    cluster.heal()
    wait_event(cluster, leader, "peer_back", follower)
    cluster.cut(follower, one_way="in")
    assert client.create_transfer(Transfer("unheard", "a", "b", 1)).is_ok
    wait_event(cluster, leader, "refusal", f"refuses {follower} a pre-vote")
    assert (cluster.wait_answer(follower).transfers, cluster.leader()) == (1, leader)


@pytest.mark.long
def test_a_wiped_node_fetches_everything_and_the_last_copies_are_kept(cluster: LocalCluster, client: Client) -> None:
    assert client.create_transfer(Transfer("kept", "a", "b", 1)).is_ok

    cluster.wipe("n1")
    assert not cluster.config.node("n1").data.exists()
    with pytest.raises(LocalClusterError, match="n2 was not wiped, because the ledger could be lost"):
        cluster.wipe("n2")
    assert cluster.state("n2") == "running"

    cluster.start_node("n1")
    wait_event(cluster, "n1", "caught_up")
    assert cluster.wait_answer("n1").transfers == 1


@pytest.mark.long
def test_a_voter_that_is_cut_off_does_not_count_as_a_copy(cluster: LocalCluster) -> None:
    leader = cluster.wait_leader()
    cut, victim = (name for name in cluster.names if name != leader)
    cluster.cut(cut)
    cluster.wait(lambda: cluster.wait_answer(cut).leader is None or None, 20, "it still follows")

    with pytest.raises(LocalClusterError, match=f"{victim} was not wiped"):
        cluster.wipe(victim)


def test_both_ends_of_a_cut_link_block_it() -> None:
    cuts = cut_links(["n1"], ["n2"], "out")

    assert symptoms_of("n1", ALL_HEALTHY, cuts) == Symptoms(cut_to=frozenset({"n2"}))
    assert symptoms_of("n2", ALL_HEALTHY, cuts) == Symptoms(cut_from=frozenset({"n1"}))
    assert symptoms_of("n3", ALL_HEALTHY, cuts) == Symptoms()


def test_a_link_that_loses_every_packet_is_cut() -> None:
    sicknesses = ALL_HEALTHY | {"n1": Sickness(loss_percent=100)}

    assert symptoms_of("n2", sicknesses) == Symptoms(cut_to=frozenset({"n1"}), cut_from=frozenset({"n1"}))


@pytest.mark.parametrize(
    ("names", "options", "message"),
    [
        ([], {}, "at least one node on each side"),
        (["n1", "n2", "n3"], {}, "at least one node on each side"),
        (["n1"], {"peers": ["n9"]}, "there is no node 'n9'"),
        (["n1"], {"one_way": "up"}, "expected 'in', 'out' or None"),
    ],
)
def test_an_impossible_cut_is_refused(tmp_path: Path, names: list[str], options: dict, message: str) -> None:
    cluster = LocalCluster(tmp_path)
    cluster.open()
    cluster.stop()

    with pytest.raises(ConfigError, match=message):
        cluster.cut(*names, **options)

    assert (cluster.cuts, cluster.timeline()) == ([], [])
