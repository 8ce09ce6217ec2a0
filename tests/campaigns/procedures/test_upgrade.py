"""Follows docs/operate/upgrade.md with a standby: back to 0.5.0, the oldest release that it allows, up again."""

import pytest

import raftpay
from tests.campaigns.procedures.applications import Shop
from tests.campaigns.procedures.deployment import add_standby, deploy, host_of
from tests.campaigns.procedures.pages import check_says, code
from tests.campaigns.procedures.systemd import DEADLINE_S
from tests.releases.table import PRESENT, RELEASES, unpack

pytestmark = pytest.mark.usefixtures("earlier_releases")

STEPS = "operate/upgrade.md#steps"
GO_BACK = "operate/upgrade.md#go-back"
(OLD,) = [release for release in RELEASES if release.hold == "0.5.0"]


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


def test_both_sites_go_back_to_a_release_without_journal_marks_and_are_upgraded_again(machines, make_target, tmp_path):
    target = make_target()
    primary = deploy(machines, f"--backup {target}")
    standby = add_standby(primary)
    old = unpack(OLD, tmp_path / "old-release")

    with Shop(primary) as shop:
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
        check_ledger_and_backup(primary, target)

    primary.run(
        code("operate/standby.md#switch-over", "standby switch", ("switch", "switch --yes")), on=machines.operator
    )
    standby.check_payments()
