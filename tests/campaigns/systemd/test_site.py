"""A site runs under a real systemd, installed by the manual's own commands. story.py says what happens to it."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftpay.support import native
from tests.campaigns.systemd import debian, guide
from tests.campaigns.systemd.debian import ROOT, run
from tests.campaigns.systemd.machines import new_cgroups
from tests.releases.table import LAST, compile_once, make_buildable

TIMEOUT_S = 1800


def build_wheels(folder: Path) -> None:
    """Of the present code and of the last release, with the modules that are compiled already."""
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory"]
    run(*build, folder / "present", cwd=ROOT)
    source = shutil.copytree(compile_once(LAST).root, folder / "source")
    make_buildable(source)
    run(*build, folder / "last", cwd=source)


def test_the_manual_has_the_commands_that_the_hosts_are_given() -> None:
    assert "aws.env" not in guide.init()
    assert "for n in 2;" in guide.install("n2")
    assert "host3" in guide.renew("n3")
    assert "raftpay@n3" in guide.upgrade("n3", "1.2.3")
    assert all([guide.check(), guide.backup_upkeep()])
    assert "release=1.2.3" in guide.upgrade_other_host("1.2.3")
    assert f"python{debian.PYTHON} -m venv" in guide.install_release("1.2.3")
    assert str(ROOT) in guide.refresh_installers(ROOT)
    assert "new.whl[server]" in guide.set_up_verify_host("new.whl")
    assert "in 2 3;" in guide.restore_on_the_other_hosts("ticket")
    assert "in 1 2 3;" in guide.start_restored_nodes()
    assert "host3" in guide.read_restore_log("n3", "0")
    for step in (guide.move_data_aside, guide.fetch_old_data, guide.copy_restored_data):
        assert "host3" in step("n3")


def test_a_site_under_systemd_keeps_each_payment_once_through_upkeep_and_faults(
    outside_programs, earlier_releases, tmp_path: Path
) -> None:
    if reason := debian.obstacle():
        pytest.skip(f"a site under systemd {reason}")
    if not os.access("/sys/fs/cgroup", os.W_OK) or not native.IS_COMPILED:
        pytest.skip("a site under systemd needs control groups that it can change, and the compiled ledger")
    debian.install({"systemd-nspawn": "systemd-container", "ssh": "openssh-client", "curl": "curl"})
    # The story has no network to fetch them with.
    debian.root()
    debian.wheels()
    build_wheels(tmp_path)
    log = tmp_path / "story.log"
    unshare = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--kill-child", "--mount-proc"]

    with new_cgroups() as cgroups, log.open("w") as file:
        command = [*unshare, sys.executable, "-u", "-m", "tests.campaigns.systemd.story", tmp_path, *cgroups]
        ended = subprocess.run(command, cwd=ROOT, stdout=file, stderr=file, timeout=TIMEOUT_S)

    journals = f"journalctl --directory {tmp_path}/host1/var/log/journal"
    assert ended.returncode == 0, f"{log.read_text()[-8000:]}\nFor a host's log, run: {journals}"
