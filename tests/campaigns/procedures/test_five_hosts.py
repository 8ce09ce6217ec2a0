"""The five hosts of docs/operate/deploy.md get a bucket, Prometheus and a further gateway, and shrink to three."""

from contextlib import closing

import pytest

from tests.campaigns.procedures.applications import Shop, pay_through, wait_for_webhooks, webhook_options
from tests.campaigns.procedures.deployment import Site, bootstrap, wait_until
from tests.campaigns.procedures.member_steps import announce_members, node_section, remove_member
from tests.campaigns.procedures.prometheus import Prometheus
from tests.manual import block
from tests.scripted_s3 import error

pytestmark = pytest.mark.usefixtures("outside_programs", "scripted_s3")


def deploy_as_written(machines, bucket, receiver):
    """The bucket accepts only the key of aws.env."""
    refusal = error(403, "InvalidAccessKeyId")
    bucket.script = lambda request: None if "=pay-key/" in request.headers["authorization"] else refusal
    (machines.operator / "aws.env").write_text("AWS_ACCESS_KEY_ID=pay-key\nAWS_SECRET_ACCESS_KEY=x\nAWS_REGION=none\n")
    site = Site(machines, "pay", ["n1", "n2", "n3", "n4", "n5"])
    own_receiver = ("--webhook https://shop.example/raftpay", webhook_options(receiver))
    site.run(block("init-cluster", own_receiver), on=machines.operator)
    receiver.secret = (site.folder / "webhook.secret").read_text().strip()
    bootstrap(site)
    site.wait_for_success(f"{block('load-bucket-variables').strip()}\n{block('check-deployment')}")
    return site


def add_a_gateway(site):
    site.run(block("make-gateway-certificate", ("NAME HOST", "edge host9")))
    site.run(
        "scp tls/gateway-edge.crt host9:gateway.crt; scp tls/gateway-edge.key host9:gateway.key\n"
        "ssh host9 mkdir tls; scp tls/nodes-ca.crt host9:tls/"
    )
    serve = block("start-gateway", ("--address pay", "--address host"), ("0.0.0.0", "host9"))
    with site.machines.start(serve, on="host9", output=None):
        pay_through(site, "https://host9:7300/ledger")


def shrink_to_three(site):
    assert "Keep [nodes.n5] in the cluster file for now" in remove_member(site, "n5")
    announce_members(site)
    site.restart("n1")

    assert "Remove [nodes.n4] and [nodes.n5] from the cluster file" in remove_member(site, "n4")
    for node in ("n4", "n5"):
        site.edit(node_section(site, node), "")
    announce_members(site)
    site.restart("n2")


def test_five_hosts_are_deployed_monitored_and_shrunk_to_three(machines, scripted_s3, receiver):
    site = deploy_as_written(machines, scripted_s3, receiver)
    hosts = {"gateway1": "host1", "gateway2": "host3", "relay1": "host3", "relay2": "host4"}

    with closing(Prometheus(site, hosts)) as prometheus, Shop(site) as shop:
        add_a_gateway(site)
        wait_until(lambda: prometheus.count_healthy_targets() == 9, "five nodes, two gateways and two relays are up")
        assert prometheus.jobs_of("raftpay_is_leader") == {"raftpay"}
        assert prometheus.jobs_of("raftpay_gateway_reaches_ledger") == {"raftpay-gateway"}
        assert prometheus.jobs_of('{__name__=~"raftpay_relay_.+"}') == {"raftpay-relay"}
        assert "RaftpayNoLeader" in prometheus.alert_names()

        shrink_to_three(site)
        prometheus.remove_targets(machines.translate("host4:9701"), machines.translate("host5:9701"))
        wait_until(lambda: prometheus.count_healthy_targets() == 7, "the removed nodes are no targets")
        shop.check_paying()

    assert list(site.members()) == ["n1", "n2", "n3"]
    site.check_payments()
    wait_for_webhooks(site, receiver)
