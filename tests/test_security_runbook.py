"""Rehearses "Something is stolen" in docs/runbook.md: its own command lines, on real nodes."""

import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftpay.local.ports import free_ports
from raftpay_cli.exits import ExitCode
from raftpay_cli.root import root
from tests.deployed import wait_until

pytestmark = pytest.mark.long

RUNBOOK = Path(__file__).resolve().parent.parent / "docs/runbook.md"


def lines_of(heading: str, **placeholders: object) -> list[str]:
    section = RUNBOOK.read_text().partition(f"### {heading}\n")[2].partition("\n#")[0]
    script = "".join(re.findall(r"```sh\n(.*?) *```", section, re.DOTALL)).replace("\\\n", "")
    script = script.replace("sudo /opt/raftpay/bin/", "").replace("/var/lib/raftpay/data-n1", "DIR")
    for name, value in placeholders.items():
        script = script.replace(name, str(value))
    assert script, f"the runbook has no commands under {heading!r}"
    return [line.strip() for line in script.splitlines()]


def attempt(line: str) -> Result:
    program, *words = shlex.split(line, comments=True)
    assert program == "raftpay"
    return CliRunner().invoke(root, words)


def run(line: str) -> str:
    if not line.startswith("raftpay "):
        return subprocess.run(line, shell=True, check=True, capture_output=True, text=True).stdout
    done = attempt(f"raftpay --deadline 60 {line.removeprefix('raftpay ')}")
    assert done.exit_code == ExitCode.OK, f"{line}\n{done.output}"
    return done.stdout


class Site:
    """Each node runs from its own copy of its folder, beside the operator's folder `pay`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str) -> None:
        host = self.folder / name
        if not host.exists():
            shutil.copytree(self.folder / "pay" / name, host)
        with (host / "log").open("ab") as log:
            command = [sys.executable, "-m", "raftpay_cli", "node", "run", "--name", name]
            self.nodes[name] = subprocess.Popen(command, cwd=host, stdin=subprocess.DEVNULL, stderr=log)

    def kill(self, name: str) -> None:
        self.nodes[name].kill()
        self.nodes.pop(name).wait()

    def copy_and_reload(self, name: str) -> None:
        for path in [*Path("tls").glob("*-ca.crt"), *Path("tls").glob(f"node-{name}.*")]:
            shutil.copy(path, self.folder / name / "tls")
        log = self.folder / name / "log"
        reloads = log.read_text().count("certificates read")
        self.nodes[name].send_signal(signal.SIGHUP)
        wait_until(lambda: log.read_text().count("certificates read") > reloads, f"{name} reloads")


@pytest.fixture
def site(processes, tmp_path, monkeypatch):
    peer, client = free_ports(2)
    (tmp_path / "first-target").mkdir()
    monkeypatch.chdir(tmp_path)
    run(
        "raftpay init --cluster pay --node n1=127.0.0.2 --node n2=127.0.0.3 --node n3=127.0.0.4 --metrics-port 0 "
        f"--peer-port {peer} --client-port {client} --backup {tmp_path.as_uri()}/first-target"
    )
    monkeypatch.chdir(tmp_path / "pay")
    site = Site(tmp_path)
    try:
        for name in ("n1", "n2", "n3"):
            site.start(name)
        run("raftpay found")
        run("raftpay account create bank EUR")
        run("raftpay account create ann EUR")
        yield site
    finally:
        for name in list(site.nodes):
            site.kill(name)


def test_a_stolen_token_is_revoked_and_its_payment_found_and_reversed(site):
    run("raftpay access add shop --role payer --output tls/shop.token")
    run("raftpay --certificate tls/shop.token transfer bank ann 5.00 --id theft")
    run("raftpay check")

    printed = [run(line) for line in lines_of("A token is stolen", DIR=site.folder / "n1/data-n1", ID="theft")]

    assert "remove_access shop" in printed[2]
    assert "theft" in printed[3]
    assert json.loads(run("raftpay account show ann --json"))["debits_posted"] == 500
    assert "was revoked" in attempt("raftpay --certificate tls/shop.token transfer bank ann 5.00").stderr
    run("raftpay --certificate tls/shop-2.token transfer bank ann 1.00")


def test_a_compromised_node_is_locked_out_and_replaced_while_payments_go_on(site):
    with_its_key = f"raftpay --certificate {site.folder}/n2/tls/node-n2.crt --deadline 2 account show ann"
    assert attempt(with_its_key).exit_code == ExitCode.OK
    site.kill("n2")

    for line in lines_of("A node is compromised", HOST="127.0.0.5"):
        run(line)
        if " cert " in line:
            site.copy_and_reload("n1")
            site.copy_and_reload("n3")
        if " member replace " in line:
            site.start("n6")
            wait_until(lambda: '"name":"n2"' not in "".join(run("raftpay member list --json").split()), "n2 is removed")
        run("raftpay transfer bank ann 1.00")

    # The new CA's certificate is public, so the thief may have it too.
    shutil.copy("tls/nodes-ca.crt", site.folder / "n2/tls")
    refused = attempt(with_its_key)
    assert refused.exit_code != ExitCode.OK
    assert "does not know the CA of our certificate" in refused.stderr


def test_a_stolen_backup_key_opens_nothing_of_the_new_backup(site):
    target = site.folder / "second-target"
    target.mkdir()
    run("raftpay transfer bank ann 1.00")
    *making_keys, verify = lines_of("A backup key is stolen", URL=target.as_uri())

    for line in making_keys:
        run(line)
    for name in ("pay", "n1", "n2", "n3"):
        file = site.folder / name / "cluster.toml"
        file.write_text(file.read_text().replace("first-target", target.name))
    for name in ("n1", "n2", "n3"):
        shutil.copy("backup.key", site.folder / name)
        site.kill(name)
        site.start(name)
        run(f"raftpay node ready --name {name}")
        run("raftpay transfer bank ann 1.00")

    wait_until(lambda: attempt(verify).exit_code == ExitCode.OK, "the new backup is verified")
    assert attempt(verify.replace("backup.identity", "old-keys/backup.identity")).exit_code != ExitCode.OK
