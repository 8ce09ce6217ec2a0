"""What the ledger records about a loss in which an earlier release had a part, and what an outbox then does."""

import shutil
from contextlib import closing

import pytest

from raftpay import Client, Transfer
from raftpay.admin.check import check_ledgers
from raftpay_lab.drills.cluster_loss import nodes_of
from tests.outbox.running_shop import ACCOUNTS, FLOAT, RunningShop
from tests.releases.table import DEADLINE_S, LAST, PRESENT, RELEASES

pytestmark = pytest.mark.usefixtures("earlier_releases")

V0_13, V0_14 = (release for release in RELEASES if release.version in ("0.13.0", "0.14.0"))
MISTAKE = Transfer("wire-17", FLOAT, "thief", 900)


@pytest.fixture
def disaster(code_of, make_nodes, tmp_path, monkeypatch):
    """Yield stopped nodes and a shop. The folder `stale` lacks its last two requests, and `old` only the last."""
    monkeypatch.setattr("raftpay.outbox.worker._CHECK_S", 0.1)
    # Only 0.14.0 both serves an outbox and writes a log that 0.13.0 can recover.
    code, nodes = code_of(V0_14), make_nodes("ledger")
    nodes.run(code)
    code.run(nodes.directory, ["must", "found"])
    client = Client(nodes.addresses, deadline_s=DEADLINE_S)
    assert client.create_accounts(ACCOUNTS).are_ok
    with closing(RunningShop(tmp_path / "shop.db", client)) as shop:
        for name, request in (("stale", Transfer("kept", FLOAT, "supplier", 1)), ("old", MISTAKE)):
            shop.pay(request)
            leader = nodes.wait_leader(timeout_s=DEADLINE_S)
            nodes.stop_node(leader)
            shutil.copytree(nodes.config.nodes[leader].data, nodes.directory / name)
            nodes.run(code, leader)
        shop.pay(Transfer("lost", FLOAT, "supplier", 1))
        for node in nodes.config.nodes.values():
            nodes.stop_node(node.name)
            shutil.rmtree(node.data)
        yield nodes, shop


def recover(code, nodes):
    code.run(nodes.directory, ["must", "recover plan --rolled-back stale", "recover apply recovery-plan.json"])


def lead(nodes, name):
    if nodes.wait_ready(timeout_s=DEADLINE_S) != name:
        with Client(nodes.addresses, deadline_s=DEADLINE_S) as client:
            client.hand_over(name)


def check_digests(nodes):
    compared = check_ledgers(nodes_of(nodes), deadline_s=DEADLINE_S)
    assert (compared.unreachable, compared.has_equal_digests) == ([], True)


def test_the_outbox_waits_for_a_person_after_a_recovery_by_0_13_0(disaster, code_of):
    nodes, shop = disaster
    recover(code_of(V0_13), nodes)
    nodes.run(PRESENT)
    nodes.wait_ready(timeout_s=DEADLINE_S)

    PRESENT.run(nodes.directory, ["must", "open --yes", "admit --yes"])

    assert [loss.omission for loss in shop.client.lineage().losses] == ["unknown"]
    shop.wait_for_pause("does not say whether")
    assert shop.missing() == [MISTAKE.id, "lost"]
    assert shop.outbox.resolve_loss(give_up=[MISTAKE.id]) == ""
    shop.check(shop.client, lost=[MISTAKE.id])
    check_digests(nodes)


def test_a_leader_of_the_last_release_keeps_the_record_and_stores_a_mistake(disaster, code_of):
    nodes, shop = disaster
    recover(PRESENT, nodes)
    nodes.run(code_of(LAST), "n1")
    nodes.run(PRESENT, "n2", "n3")
    lead(nodes, "n2")
    PRESENT.run(nodes.directory, ["must", "open --yes"])
    assert [loss.omission for loss in shop.client.lineage().losses] == ["none"]
    lead(nodes, "n1")

    PRESENT.run(nodes.directory, ["must", f"reconcile --old old --mistake {MISTAKE.id} --apply --yes", "admit --yes"])

    shop.wait_for_pause("left something out on purpose")
    assert shop.outbox.resolve_loss(give_up=[]) == ""
    shop.check(shop.client, lost=[MISTAKE.id])
    check_digests(nodes)
