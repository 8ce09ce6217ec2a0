"""An operator installs a deployment, and keeps it running through faults.

    python -m tests.campaigns.systemd.story FOLDER CGROUP...

It must run in namespaces of its own, as test_site.py starts it. FOLDER has the wheels in `last/` and `present/`,
and the last release's code in `source/`.
"""

import json
import os
import re
import shlex
import shutil
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import raftpay
from raftpay import Client, TransferQuery
from raftpay.admin.certificates import make_gateway_certificate
from raftpay.config import load
from tests.campaigns.systemd import debian, guide
from tests.campaigns.systemd.application import Payer, Receiver
from tests.campaigns.systemd.debian import ROOT, run
from tests.campaigns.systemd.guide import NODES, host_of
from tests.campaigns.systemd.machines import Machine, make_ssh
from tests.harness import waiting
from tests.harness.hosts import NETWORK, Hosts
from tests.releases.table import LAST, Code

DEADLINE_S: Final = 180
GATEWAYS: Final = ("n1", "n2")
DESK: Final = f"{NETWORK}1"
SHOP: Final = "shop.example"
VERIFY_HOST: Final = "verify"
INSTALLER: Final = "raftpay/admin/host_files/install.sh"
PRESENT_VERSION: Final = raftpay.__version__


wait_until = partial(waiting.wait_until, deadline_s=DEADLINE_S, pause_s=0.5)


def shell(script: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run commands on the operator's machine. Both of their outputs are in `stdout`."""
    command = ["sh", "-ec", f"exec 2>&1; {script}"]
    ended = subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
    print(f"$ {script.strip()}\n{ended.stdout}")
    return ended


def do(script: str, folder: Path) -> str:
    ended = shell(script, folder)
    ended.check_returncode()
    return ended.stdout


@contextmanager
def python_in_roots_home(machine: Machine) -> Iterator[None]:
    """As pyenv and uv install it. Afterwards the host's Python is in its proper place, and on the PATH."""
    hidden = Path("/root/python")
    machine.sudo(f"mv {debian.PYTHON_HOME} {hidden}")
    machine.offer_python(hidden)
    yield
    machine.sudo(f"mv {hidden} {debian.PYTHON_HOME}")
    machine.offer_python()


class Story:
    """Each public method is a chapter. They follow each other in the order of `main`."""

    def __init__(self, folder: Path, machines: dict[str, Machine], verify_host: Machine) -> None:
        self._folder = folder
        self._site = folder / "pay"
        self._machines = machines
        self._verify_host = verify_host
        last = Code(folder / "source")
        variables = shlex.join(f"{name}={value}" for name, value in last.environment.items())
        do(f"env {variables} {guide.init()}", folder)
        assert (self._site / "n1/install.sh").read_text() == (last.root / INSTALLER).read_text()
        secret = (self._site / "webhook.secret").read_text()
        self._receiver = Receiver(DESK, folder / "shop/gateway-shop.crt", secret)
        self._payer = Payer([f"https://{host_of(node)}:7300" for node in GATEWAYS], self._site / "tls")

    def install_the_last_release(self) -> None:
        self._boot(*NODES)
        for machine in self._machines.values():
            machine.offer_python()
        self._offer_wheels("last")
        said = do(guide.install(*NODES), self._folder)
        for machine, advice in zip(self._machines.values(), re.findall(r"then run:\n(.*)", said), strict=True):
            run("ssh", machine.name, advice)
        do(guide.bootstrap(), self._folder)
        wait_until(lambda: shell(guide.check(), self._site).returncode == 0, "the gateway and the backup work")
        assert {status["version"] for status in self._statuses()} == {LAST.version}
        self._payer.start()

    def try_to_upgrade_too_early(self) -> None:
        machine = self._machines["n1"]
        before = self._of_unit("n1", "MainPID")
        assert "cannot access 'dist/raftpay-" in machine.fail(guide.install_release(PRESENT_VERSION))
        machine.fail(guide.upgrade("n1", PRESENT_VERSION))
        assert self._of_unit("n1", "MainPID") == before, "the node was stopped"

    def install_the_present_release(self) -> None:
        self._offer_wheels("present")
        before = [self._of_unit(node, "MainPID") for node in NODES]
        for machine in self._machines.values():
            do(f"scp -rp dist {machine.name}:", self._folder)
            print(machine.sudo(guide.install_release(PRESENT_VERSION)))
        self._machines["n1"].sudo(guide.install_release(PRESENT_VERSION))
        assert [self._of_unit(node, "MainPID") for node in NODES] == before, "a node was restarted"

    def upgrade(self) -> None:
        self._switch_to(PRESENT_VERSION)
        do(guide.refresh_installers(ROOT), self._site)
        assert all(status["is_compiled"] for status in self._statuses())
        assert "3 of 3 nodes up" in run("ssh", host_of("n1"), guide.status_on_a_host())

    def upgrade_all_but_one(self) -> None:
        """Upgrading the last node would end the way back."""
        for node in NODES[:-1]:
            print(self._machines[node].sudo(guide.upgrade(node, PRESENT_VERSION)))
            self.wait_for_payments()

    def go_back(self) -> None:
        self._switch_to(LAST.version)

    def follow_the_pages_after_deploy(self) -> None:
        """The payer uses the token of deploy.md, so the story ends here if a later page revokes that."""
        do(guide.manage_access() + guide.backup_upkeep(), self._site)
        print(run("ssh", host_of("n3"), f"set -e\n{guide.rebuild_n3()}"))
        self._wait_until_ready("n3")
        do(guide.pause(), self._site)

    def find_who_fills_a_quota(self) -> None:
        assert re.search(r"shop\W+2\b", run("ssh", host_of("n1"), f"set -e\n{guide.quota_queries()}"))

    def verify_on_another_host(self) -> None:
        host = self._verify_host
        host.power_on()
        wait_until(host.is_up, "the verify host is up")
        (wheel,) = self._folder.glob("present/*.whl")
        run("scp", "-rp", wheel, ROOT / "deploy", self._site / "backup.identity", f"{host.name}:")
        assert "Failed to find executable" in host.fail(guide.set_up_verify_host(wheel.name))
        host.offer_python()
        # Its last command waits for the first test, and fails with it.
        for _ in range(2):
            host.sudo(guide.set_up_verify_host(wheel.name))
        print(host.sudo("journalctl --unit raftpay-verify"))
        assert host.sudo("systemctl is-active raftpay-verify.timer") == "active"

    def take_the_verify_host_back_and_forth(self) -> None:
        """It never had the last release."""
        host = self._verify_host
        run("scp", "-rp", self._folder / "last", f"{host.name}:dist")
        host.sudo(guide.install_release(LAST.version))
        for version in (LAST.version, PRESENT_VERSION):
            host.sudo(guide.upgrade_other_host(version))
            assert version in host.sudo("/opt/raftpay/bin/raftpay --version")
        # Only the present release can read what the upgraded nodes have backed up.
        host.sudo("systemctl start raftpay-verify")
        host.cut_power()

    def renew_certificates(self) -> None:
        before = [self._of_unit(node, "MainPID") for node in NODES]
        do(f"raftpay cert node {' '.join(NODES)}", self._site)
        for node in GATEWAYS:
            do(f"raftpay cert gateway {node}", self._site)
        for node in NODES:
            do(guide.renew(node), self._site)
            self._wait_for_certificate(node, 7201, f"node-{node}.crt")
            if node in GATEWAYS:
                self._wait_for_certificate(node, 7300, f"gateway-{node}.crt")
        assert [self._of_unit(node, "MainPID") for node in NODES] == before, "a node was restarted"

    def lose_a_volume(self) -> None:
        self._machines["n2"].sudo("systemctl stop raftpay@n2; rm -r /var/lib/raftpay; mkdir /var/lib/raftpay")
        self.wait_for_payments()
        assert "Warning" not in do(guide.install("n2"), self._folder)
        self._wait_until_ready("n2")

    def install_a_new_host(self) -> None:
        machine = self._machines["n3"]
        machine.sudo("systemctl stop 'raftpay*'; rm -r /opt/raftpay* /var/lib/raftpay /usr/bin/python3.15")
        assert "has no python3.15" in shell(guide.install("n3"), self._folder).stdout
        with python_in_roots_home(machine):
            assert "cannot run python3.15, which is /root/" in shell(guide.install("n3"), self._folder).stdout
        do(guide.install("n3"), self._folder)
        self._wait_until_ready("n3")

    def reboot_the_leader(self) -> None:
        leader = self._leader()
        self._machines[leader].shut_down_for_reboot()
        self.wait_for_payments()
        self._boot(leader)
        self._wait_until_ready(leader)

    def hang_the_leader(self) -> None:
        leader = self._leader()
        hung = self._of_unit(leader, "MainPID")
        self._machines[leader].sudo(f"kill -STOP {hung}")
        self.wait_for_payments()
        self._wait_until_ready(leader)
        assert self._of_unit(leader, "NRestarts") == "1"
        assert "Watchdog timeout" in self._machines[leader].sudo(f"journalctl --unit raftpay@{leader}")

    def cut_all_power(self) -> None:
        for machine in self._machines.values():
            machine.cut_power()
        self._boot(*NODES)
        self._wait_until_ready(*NODES)

    def wait_for_payments(self) -> None:
        wanted = len(self._payer.acknowledged) + 5
        wait_until(lambda: len(self._payer.acknowledged) >= wanted or not self._payer.is_alive(), "payments go on")
        assert self._payer.is_alive(), "a payment was refused"

    def count(self) -> None:
        self._payer.stop()
        paid = self._payer.acknowledged
        assert self._payments_in_the_ledger() == paid
        wait_until(lambda: paid[-1] in self._receiver.cursors, "the last webhook arrives")
        assert {payment: len(cursors) for payment, cursors in self._receiver.cursors.items()} == dict.fromkeys(paid, 1)
        assert self._payer.repeats, "no fault reached the application"
        do(f"raftpay check --deadline {DEADLINE_S}\n{guide.check()}", self._site)
        for machine in self._machines.values():
            assert machine.sudo("systemctl list-units --no-legend --state=failed,activating 'raftpay*'") == ""
        print(f"{len(paid)} payments, {self._payer.repeats} repeated requests")

    def restore_on_all_hosts(self) -> None:
        self._stop_the_old_cluster("old")
        for step in (guide.move_data_aside, guide.fetch_old_data):
            assert shell(step("n1"), self._site).returncode != 0, "a repeated step has overwritten the old data"
        # The host of n3 is a new one.
        self._machines["n3"].sudo("rm -r /var/lib/raftpay")
        do(guide.install("n3") + guide.move_data_aside("n3"), self._folder)
        began = do(f"{guide.restore_on_the_first_host()}echo $began", self._site).split()[-1]
        ticket = self._wait_for_restore("n1", began, r"can begin now, with --join (\S+)")
        do(guide.restore_on_the_other_hosts(ticket), self._site)
        for node, machine in self._machines.items():
            self._wait_for_restore(node, began, "(Restored into)")
            find_keys = partial(machine.sudo, "grep -rls AGE-SECRET-KEY . /run/credentials /var/lib/raftpay || true")
            wait_until(lambda find_keys=find_keys: not find_keys(), "the host has no decryption key")
        do(guide.start_restored_nodes(), self._site)
        self._open_and_reconcile("old")

    def restore_on_the_operators_machine(self) -> None:
        wait_until(lambda: shell(guide.check(), self._site).returncode == 0, "the new cluster has a backup")
        self._stop_the_old_cluster("second")
        do(guide.restore(), self._site)
        for node in NODES:
            do(guide.copy_restored_data(node), self._site)
        self._open_and_reconcile("second")

    def _stop_the_old_cluster(self, suffix: str) -> None:
        for step in (guide.move_data_aside, guide.fetch_old_data):
            for node in NODES:
                do(step(node).replace("-old", f"-{suffix}"), self._site)

    def _wait_for_restore(self, node: str, began: str, pattern: str) -> str:
        read_log = partial(do, guide.read_restore_log(node, began), self._site)
        return wait_until(lambda: re.search(pattern, read_log()), f"the restore of {node} prints {pattern}")[1]

    def _open_and_reconcile(self, suffix: str) -> None:
        wait_until(lambda: shell("raftpay open --yes", self._site).returncode == 0, "the restored ledger opens")
        old = " ".join(f"--old {node}-{suffix}" for node in NODES)
        do(f"raftpay reconcile {old} --apply --yes\nraftpay admit --yes", self._site)
        self._wait_until_ready(*NODES)
        assert self._payments_in_the_ledger() == self._payer.acknowledged

    def _payments_in_the_ledger(self) -> list[str]:
        config = load(self._site / "cluster.toml")
        with Client(config.client_addresses, certificate=config.certificate, deadline_s=DEADLINE_S) as client:
            return [transfer.id for transfer in client.iter_transfers(TransferQuery(currency="EUR"))]

    def _switch_to(self, version: str) -> None:
        for node, machine in self._machines.items():
            print(machine.sudo(guide.upgrade(node, version)))
            self.wait_for_payments()
            assert version in run("ssh", machine.name, "raftpay --version")
        assert {status["version"] for status in self._statuses()} == {version}

    def _offer_wheels(self, release: str) -> None:
        shutil.rmtree(self._folder / "dist", ignore_errors=True)
        shutil.copytree(self._folder / release, self._folder / "dist")

    def _boot(self, *nodes: str) -> None:
        for node in nodes:
            self._machines[node].power_on()
        for node in nodes:
            wait_until(self._machines[node].is_up, f"the host of {node} is up")

    def _statuses(self) -> list[dict[str, object]]:
        self._wait_until_ready(*NODES)
        return json.loads(run("raftpay", "status", "--json", cwd=self._site))["nodes"]

    def _leader(self) -> str:
        return next(str(one["name"]) for one in self._statuses() if one["role"] == "leader")

    def _of_unit(self, node: str, name: str) -> str:
        return self._machines[node].sudo(f"systemctl show --value --property {name} raftpay@{node}")

    def _wait_until_ready(self, *nodes: str) -> None:
        for node in nodes:
            do(f"raftpay node ready --name {node} --deadline {DEADLINE_S}", self._site)

    def _wait_for_certificate(self, node: str, port: int, name: str) -> None:
        def is_served() -> bool:
            try:
                return ssl.get_server_certificate((host_of(node), port)) in (self._site / "tls" / name).read_text()
            except OSError:
                return False

        wait_until(is_served, f"{name} is served")


def main(folder: Path, cgroups: list[Path]) -> None:
    assert os.getpid() == 1, "this mounts over /run and /etc/hosts, so it needs namespaces of its own"
    os.umask(0o022)
    for private in ("/run", guide.BACKUP.parent):
        run("mount", "-t", "tmpfs", "-o", "mode=755", "none", private)
    login_key = make_ssh(folder / "ssh")
    os.environ["PATH"] = os.pathsep.join([str(folder / "ssh"), str(Path(sys.executable).parent), os.environ["PATH"]])
    (folder / "shop").mkdir()
    make_gateway_certificate("shop", folder / "shop", "shop", [SHOP])
    hosts = [*map(host_of, NODES), VERIFY_HOST]
    # It is never left: everything ends with process 1.
    network = Hosts(hosts, folder).__enter__()
    names = f"{Path('/etc/hosts').read_text()}{DESK} {SHOP}\n"
    machines = {host: Machine(host, folder / host, network, cgroups, guide.BACKUP.parent) for host in hosts}
    for machine in machines.values():
        machine.provision(login_key, folder / "shop/gateways-ca.crt", names)
    story = Story(folder, {node: machines[host_of(node)] for node in NODES}, machines[VERIFY_HOST])
    started_s = time.monotonic()
    for chapter in (
        story.install_the_last_release,
        story.try_to_upgrade_too_early,
        story.install_the_present_release,
        story.upgrade_all_but_one,
        story.go_back,
        story.upgrade,
        story.follow_the_pages_after_deploy,
        story.find_who_fills_a_quota,
        story.verify_on_another_host,
        story.take_the_verify_host_back_and_forth,
        story.renew_certificates,
        story.lose_a_volume,
        story.install_a_new_host,
        story.reboot_the_leader,
        story.hang_the_leader,
        story.cut_all_power,
    ):
        print(f"==== {chapter.__name__}, after {time.monotonic() - started_s:.0f} s")
        chapter()
        story.wait_for_payments()
    story.count()
    story.restore_on_all_hosts()
    story.restore_on_the_operators_machine()


if __name__ == "__main__":
    main(Path(sys.argv[1]), [Path(name) for name in sys.argv[2:]])
