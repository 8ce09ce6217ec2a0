"""Follows docs/operate/upgrade.md: back to 0.5.0 and up again with a standby, and back from a held upgrade."""

import re
from contextlib import closing

import pytest

import raftpay
from tests.campaigns.procedures.applications import Shop, pay_through
from tests.campaigns.procedures.deployment import add_standby, deploy, host_of, wait_until
from tests.campaigns.procedures.pages import check_says, code
from tests.campaigns.procedures.prometheus import ALERTS, Prometheus
from tests.campaigns.procedures.systemd import DEADLINE_S
from tests.releases.table import PRESENT, RELEASES, unpack

pytestmark = pytest.mark.usefixtures("earlier_releases", "outside_programs")

STEPS = "operate/upgrade.md#steps"
GO_BACK = "operate/upgrade.md#go-back"
(OLD,) = [release for release in RELEASES if release.hold == "0.5.0"]
(HELD,) = [release for release in RELEASES if release.hold == "0.4.0"]
# These changes fit the manual's configuration of Prometheus to three nodes and one gateway.
TARGETS = {
    ', "host4:9701", "host5:9701"': "",
    '"gateway1:7300", "gateway2:7300"': '"host1:7300"',
    '"relay1:9702", "relay2:9702"': "",
}


def install_release(site, node, source):
    """Run the script of "Upgrade one node". A link stands in for pip, which tests/campaigns/systemd runs."""
    script = code(
        "operate/upgrade.md#upgrade-one-node",
        "--find-links",
        ("umask 022; chosen=$(mktemp -d)", "mkdir -p $DESTDIR/opt"),
        ("/opt/raftpay/bin/pip download", ":"),
        ('/opt/raftpay/bin/pip install "$(ls $chosen/*.whl)[server]"', f"ln -sfn {source.root} $DESTDIR/opt/raftpay"),
        ("raftpay@n1", f"raftpay@{node}"),
        ("--name n1 --deadline 600", f"--name {node} --deadline {DEADLINE_S}"),
    )
    site.run(script, on=host_of(node))


def check_ledger_and_backup(site, target):
    site.run(code(STEPS, "raftpay check"))
    site.wait_for_backup()
    site.run(f"raftpay backup verify --from {target} --identity backup.identity")


def versions(*sites):
    return {node["version"] for site in sites for node in site.status()["nodes"]}


def write_earlier_alerts(path):
    """The kept sources of releases have no alerts. So the present ones stand in, with one under another name."""
    path.write_text(ALERTS.read_text().replace("alert: RaftpayNoLeader", "alert: RaftpayEarlier"))
    return path


def load_the_new_alerts(prometheus):
    check_says(STEPS, "over the one that Prometheus reads, and send Prometheus SIGHUP")
    wait_until(lambda: "RaftpayEarlier" in prometheus.alert_names(), "Prometheus has the earlier alerts")
    prometheus.load_alerts(ALERTS)
    names = set(re.findall(r"- alert: (\w+)", ALERTS.read_text()))
    wait_until(lambda: prometheus.alert_names() == names, "Prometheus has exactly the new alerts")
    wait_until(lambda: prometheus.count_healthy_targets() == 4, "three nodes and the gateway are up")


def test_both_sites_go_back_to_a_release_without_journal_marks_and_are_upgraded_again(machines, make_target, tmp_path):
    target = make_target()
    primary = deploy(machines, f"--backup {target} --gateway n1")
    standby = add_standby(primary)
    old = unpack(OLD, tmp_path / "old-release")
    earlier_alerts = write_earlier_alerts(tmp_path / "earlier-alerts.yaml")

    with closing(Prometheus(primary, TARGETS, earlier_alerts)) as prometheus, Shop(primary) as shop:
        # Step 1 finds nothing to remove, because that release knows every key of the cluster file.
        check_says(GO_BACK, "downgrade its hosts last")
        for site in (primary, standby):
            for node in site.nodes:
                install_release(site, node, old)
                marks = site.installed(node) / f"data-{node}/journal-marks"
                assert marks.exists()
                site.run(code(GO_BACK, "rm -f", ("n1", node)), on=host_of(node))
                assert not marks.exists()
                shop.check_paying()
        assert versions(primary, standby) == {OLD.hold}
        check_ledger_and_backup(primary, target)

        check_says(STEPS, "Before you upgrade the nodes, upgrade everything that reads their data: the standby")
        for site in (standby, primary):
            for node in site.nodes:
                install_release(site, node, PRESENT)
                shop.check_paying()
        assert versions(primary, standby) == {raftpay.__version__}
        load_the_new_alerts(prometheus)
        check_ledger_and_backup(primary, target)

    primary.run(
        code("operate/standby.md#switch-over", "standby switch", ("switch", "switch --yes")), on=machines.operator
    )
    standby.check_payments()


def test_a_held_cluster_goes_back_once_the_newer_settings_and_flags_are_removed(machines, tmp_path):
    """0.4.0 refuses this key and this flag, which it meets unless step 1 of the way back removes them."""
    key, flag = "[limits]\naccounts_max = 1000\n", " --access-log"
    machines.variables["RAFTPAY_HOLD_UPGRADE"] = HELD.hold
    site = deploy(machines, "--gateway n1", settings=key)
    options = site.folder / "n1/gateway/options"
    options.write_text(f"{options.read_text().rstrip()}{flag}\n")
    site.install_service_file("n1", "gateway", "options")
    pay_through(site, "https://host1:7300")
    old = unpack(HELD, tmp_path / "old-release")

    check_says(GO_BACK, "Remove any settings and flags that the old release does not know", "Step 3 restarts each")
    site.edit(key, "")
    site.copy_cluster_file()
    options.write_text(options.read_text().replace(flag, ""))
    site.install_service_file("n1", "gateway", "options")

    check_says("earlier-releases.md#hold-the-upgrade", "remove the variable before you start the old release")
    check_says(GO_BACK, "If the node now runs 0.6.0 or earlier, delete")
    del machines.variables["RAFTPAY_HOLD_UPGRADE"]
    for node in site.nodes:
        install_release(site, node, old)
        assert (site.installed(node) / f"data-{node}/journal-marks").exists()
        site.run(code(GO_BACK, "rm -f", ("n1", node)), on=host_of(node))

    assert versions(site) == {HELD.hold}
    pay_through(site, "https://host1:7300")
    site.check_payments()
