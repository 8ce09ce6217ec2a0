"""Follows docs/operate/upgrade.md: back to the last release and up again, with a standby."""

import re
from contextlib import closing

import pytest

import raftpay
from tests.campaigns.procedures.applications import Shop
from tests.campaigns.procedures.deployment import add_standby, deploy, host_of, wait_until
from tests.campaigns.procedures.prometheus import ALERTS, Prometheus
from tests.campaigns.procedures.systemd import DEADLINE_S
from tests.docs.manual import block
from tests.releases.table import LAST, PRESENT, compile_once

pytestmark = pytest.mark.usefixtures("earlier_releases", "outside_programs")

# These changes fit the manual's configuration of Prometheus to one gateway and no relay.
TARGETS = {', "host2:7300"': "", '"host2:9702", "host3:9702"': ""}


def install_release(site, node, source):
    """Run the script of "Upgrade one node". A source folder stands in for what tests/campaigns/systemd installs."""
    script = block(
        "upgrade-node",
        ("/opt/raftpay-$release/bin/python -I -m raftpay_cli --version", "mkdir -p $DESTDIR/opt"),
        ("/opt/raftpay-$release /opt/raftpay", f"{source.root} $DESTDIR/opt/raftpay"),
        ("raftpay@n1", f"raftpay@{node}"),
        ("--name n1 --deadline 600", f"--name {node} --deadline {DEADLINE_S}"),
    )
    site.run(script, on=host_of(node))


def check_ledger_and_backup(site, target):
    site.run(block("check-after-upgrade"))
    site.wait_for_backup()
    site.run(f"raftpay backup verify --from {target} --identity backup.identity")


def versions(*sites):
    return {node["version"] for site in sites for node in site.status()["nodes"]}


def write_earlier_alerts(path):
    """The kept sources of releases have no alerts. So the present ones stand in, with one under another name."""
    path.write_text(ALERTS.read_text().replace("alert: RaftpayNoLeader", "alert: RaftpayEarlier"))
    return path


def load_the_new_alerts(prometheus):
    wait_until(lambda: "RaftpayEarlier" in prometheus.alert_names(), "Prometheus has the earlier alerts")
    prometheus.load_new_alerts()
    names = set(re.findall(r"- alert: (\w+)", ALERTS.read_text()))
    wait_until(lambda: prometheus.alert_names() == names, "Prometheus has exactly the new alerts")
    wait_until(lambda: prometheus.count_healthy_targets() == 4, "three nodes and the gateway are up")


def test_both_sites_go_back_to_the_last_release_and_are_upgraded_again(machines, make_target, tmp_path):
    target = make_target()
    old = compile_once(LAST)
    # The way back is open only while a member has not been upgraded.
    (machines.root(host_of("n3")) / "opt").mkdir(parents=True, exist_ok=True)
    (machines.root(host_of("n3")) / "opt/raftpay").symlink_to(old.root)
    primary = deploy(machines, f"--backup {target} --gateway n1")
    standby = add_standby(primary)
    assert versions(primary) == {LAST.version, raftpay.__version__}
    earlier_alerts = write_earlier_alerts(tmp_path / "earlier-alerts.yaml")

    with closing(Prometheus(primary, TARGETS, earlier_alerts)) as prometheus, Shop(primary) as shop:
        # Step 1 finds nothing to remove, because that release knows every key of the cluster file.
        for site in (primary, standby):
            for node in site.nodes:
                install_release(site, node, old)
                shop.check_paying()
        assert versions(primary, standby) == {LAST.version}
        check_ledger_and_backup(primary, target)

        for site in (standby, primary):
            for node in site.nodes:
                install_release(site, node, PRESENT)
                shop.check_paying()
        assert versions(primary, standby) == {raftpay.__version__}
        load_the_new_alerts(prometheus)
        check_ledger_and_backup(primary, target)

    primary.run(block("switch-over", ("switch", "switch --yes")), on=machines.operator)
    standby.check_payments()
