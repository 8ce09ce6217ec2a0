"""`raftpay init` prepares a whole site, which runs from the files that install.sh puts in place."""

import asyncio
import contextlib
import json
import os
import re
import shlex
import shutil
import ssl
import subprocess
import sys
from pathlib import Path

import pytest
from cryptography import x509

from raftpay.config import load
from raftpay.local.ports import free_ports
from raftpay_cli.exits import ExitCode
from tests.cli.test_root import raftpay
from tests.gateway.web import Http
from tests.relay.receivers import Receiver, until

ROOT = Path(__file__).parents[2]
NAMED = [f"--node=n{number}=host{number}" for number in (1, 2, 3)]
LOOPBACK = [f"--node=n{number}=127.0.0.{number}" for number in (1, 2, 3)]
SITE = ["--gateway=n1", "--relay=n2", "--relay=n3", "--token=shop=payer"]
WEBHOOK = "--webhook=https://shop.example/raftpay"


def init(folder, *options):
    return raftpay("init", "--cluster=pay", f"--folder={folder}", *options)


def install(host, root):
    environment = os.environ | {"DESTDIR": str(root)}
    return subprocess.run(["sh", host / "install.sh"], env=environment, capture_output=True, text=True, check=False)


def command_of(unit, root):
    """Return the command that systemd would run for this unit, with its paths under `root`."""
    text = re.sub(r"/(etc|var/lib)/raftpay", rf"{root}\g<0>", unit.read_text()).replace("%i", root.name)
    command = re.search(r"^ExecStart=/opt/raftpay/bin/raftpay (.*)", text, re.MULTILINE)[1]
    if "$OPTIONS" in command:
        options = Path(re.search(r"^EnvironmentFile=(.*)", text, re.MULTILINE)[1])
        command = command.replace("$OPTIONS", options.read_text().partition("OPTIONS=")[2])
        command = command.replace("${CREDENTIALS_DIRECTORY}", str(options.parent))
    return [sys.executable, "-m", "raftpay_cli", *shlex.split(command)]


def test_a_host_gets_only_the_secrets_of_its_own_processes(tmp_path):
    (tmp_path / "aws").write_text("AWS_ACCESS_KEY_ID=dummy\n")
    backup = "--backup=s3://bucket/pay", f"--backup-env={tmp_path / 'aws'}"

    made = init(tmp_path / "pay", *NAMED, *SITE, "--gateway=edge=10.0.0.9", WEBHOOK, *backup)

    def secrets_of(name):
        files = [path for path in (tmp_path / "pay" / name).rglob("*") if path.is_file()]
        private = [path for path in files if path.suffix in (".key", ".token", ".secret", ".env", ".identity")]
        assert not any(path.stat().st_mode & 0o077 for path in private)
        return {path.name for path in private}

    assert made.exit_code == ExitCode.OK, made.output
    assert secrets_of("n1") == {"node-n1.key", "backup.key", "backup.env", "tls.key"}
    assert secrets_of("n2") == {"node-n2.key", "backup.key", "backup.env", "relay.token", "webhook.secret"}
    assert secrets_of("edge") == {"tls.key"}


def test_processes_on_one_host_get_different_ports(tmp_path):
    nodes = [f"--node=n{number}=127.0.0.1" for number in (1, 2, 3)]

    init(tmp_path / "pay", *nodes, *SITE, "--gateway=n2", WEBHOOK)

    units = "".join(path.read_text() for path in sorted(tmp_path.glob("pay/*/units/*")))
    assert re.findall(r"--(?:listen|metrics) 127.0.0.1:(\d+)", units) == ["7300", "7301", "9704", "9705"]


def test_a_renewed_gateway_certificate_keeps_its_hosts_and_reaches_its_folder(tmp_path):
    init(tmp_path / "pay", *NAMED, "--gateway=edge=10.0.0.9")
    copy, config = tmp_path / "pay/edge/gateway/tls.crt", f"--config={tmp_path}/pay/cluster.toml"
    old = x509.load_pem_x509_certificate(copy.read_bytes())

    assert raftpay("cert", "gateway", "edge", config).exit_code == ExitCode.OK

    (shown,) = [one for one in json.loads(raftpay("cert", "show", "--json", config).stdout) if "-edge." in one["file"]]
    assert x509.load_pem_x509_certificate(copy.read_bytes()) != old
    assert (shown["names"], shown["role"], shown["issuer"]) == (["10.0.0.9", "localhost"], None, "gateways-ca of pay")
    assert "without a port" in raftpay("cert", "gateway", "edge", "edge:7300", config).stderr


def test_a_certificate_that_grants_everything_by_default_comes_with_a_warning(tmp_path):
    init(tmp_path / "pay", *NAMED)

    def warns(*words):
        return "Warning:" in raftpay("cert", "client", *words, f"--config={tmp_path}/pay/cluster.toml").stderr

    assert [warns("ann"), warns("ben", "--role=all"), warns("eve", "--role=reader"), warns("eve")] == [1, 0, 0, 0]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--gateway=n4"], "expected one of n1, n2, n3"),
        (["--gateway=n1=elsewhere"], "with a new name"),
        (["--gateway=../up=host"], "1 to 32 of a-z"),
        (["--gateway=tls=host"], "cannot be called tls"),
        (["--relay=n1"], "go together"),
        (["--relay=n1", "--webhook=http://shop.example"], "in the clear"),
        (["--token=shop=all"], "expected NAME=ROLE"),
        (["--token=operator=reader"], "is taken"),
        (["--backup=/mnt/backup"], "file:///FOLDER"),
        (["--spare=n4=10.0.0.4", "--compose"], "a different host name for each node"),
    ],
)
def test_a_site_that_cannot_work_is_refused_and_leaves_nothing(tmp_path, options, said):
    refused = init(tmp_path / "pay", *NAMED, *options)

    assert (refused.exit_code, list(tmp_path.iterdir())) == (ExitCode.USAGE, [])
    assert said in refused.stderr


def test_the_installer_can_be_repeated_but_replaces_no_edited_file(processes, tmp_path):
    init(tmp_path / "pay", *NAMED, *SITE, WEBHOOK)
    host, installed = tmp_path / "pay/n2", tmp_path / "root/var/lib/raftpay"
    (host / "data-n2").mkdir()

    assert [install(host, tmp_path / "root").returncode for _ in range(2)] == [0, 0]
    (installed / "cluster.toml").write_text("edited")

    assert "cluster.toml differs" in install(host, tmp_path / "root").stderr
    assert (installed / "cluster.toml").read_text() == "edited"
    assert [(installed / "data-n2").is_dir(), (host / "data-n2").exists()] == [True, False]


@pytest.mark.parametrize("nodes", [NAMED, LOOPBACK])
def test_docker_compose_accepts_the_file(outside_programs, tmp_path, nodes):
    init(tmp_path / "pay", *nodes, *SITE, "--gateway=n2", WEBHOOK, f"--backup=file://{tmp_path}/backup", "--compose")
    program = shutil.which("docker-compose", path=ROOT / ".venv/programs/bin") or "docker-compose"

    words = [program, "--profile=tools", "config", "--format=json"]
    done = subprocess.run(words, cwd=tmp_path / "pay", capture_output=True, text=True, check=False)

    assert (done.returncode, done.stderr) == (0, "")
    services = json.loads(done.stdout)["services"]
    assert services.keys() == {
        "node-n1",
        "node-n2",
        "node-n3",
        "gateway-n1",
        "gateway-n2",
        "relay-n2",
        "relay-n3",
        "operator",
    }
    for name, service in services.items():
        folder = Path(service["volumes"][0]["source"])
        files = re.findall(r"[\w-]+\.(?:crt|key|toml|token)", " ".join(service.get("command") or ()))
        assert all((folder / file).is_file() for file in files or ["cluster.toml"]), name


@pytest.mark.long
def test_an_installed_site_takes_a_payment_over_https_delivers_it_and_backs_it_up(processes, tmp_path):
    site, backup = tmp_path / "pay", tmp_path / "backup"
    backup.mkdir()
    ports = dict(zip(("peer", "client", "gateway"), free_ports(3), strict=True))
    options = [*(f"--{name}-port={port}" for name, port in ports.items()), "--metrics-port=0"]

    async def run(*words):
        done = await asyncio.to_thread(raftpay, *words, f"--config={site}/cluster.toml", "--deadline=60")
        assert done.exit_code == ExitCode.OK, done.output
        return done.stdout

    def start(stack, name):
        assert install(site / name, tmp_path / name).returncode == 0
        (tmp_path / name / "var/lib/raftpay-relay").mkdir()  # systemd makes this folder.
        for unit in (tmp_path / name / "etc/systemd/system").iterdir():
            log = stack.enter_context(open(tmp_path / f"{name}-{unit.stem}.log", "w"))  # noqa: SIM115
            environment = os.environ | {"RAFTPAY_LOG_FORMAT": "json"}
            command = command_of(unit, tmp_path / name)
            process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=log, env=environment)
            stack.enter_context(process)
            stack.callback(process.kill)

    def pay():
        trust = ssl.create_default_context(cafile=site / "tls/gateways-ca.crt")
        web = Http(f"https://127.0.0.1:{ports['gateway']}", (site / "tls/shop.token").read_text().strip(), trust)
        for account in "ab":
            web.make(f"/v1/accounts/{account}", currency="EUR")
        assert web.pay("first", "a", "b", 5).status == 201

    async def scenario(stack):
        async with Receiver() as receiver:
            made = init(site, *LOOPBACK, *SITE, *options, f"--webhook={receiver.url}", f"--backup={backup.as_uri()}")
            assert made.exit_code == ExitCode.OK, made.output
            receiver.secrets = [(site / "webhook.secret").read_text().strip()]
            for name in load(site / "cluster.toml").nodes:
                start(stack, name)

            assert "granted the tokens of shop, relay" in await run("found")
            await asyncio.to_thread(pay)
            await receiver.wait("first")

            assert "admin.acted" not in {event["kind"] for event in receiver.taken}
            assert "nothing changed" in await run("found")
            assert all(one["last_used_at"] for one in json.loads(await run("access", "list", "--json")))
            verify = "backup", "verify", f"--from={backup.as_uri()}", f"--identity={site}/backup.identity"
            await until(lambda: raftpay(*verify).exit_code == ExitCode.OK)

    with contextlib.ExitStack() as stack:
        asyncio.run(scenario(stack))

    lines = [json.loads(line) for log in tmp_path.glob("*.log") for line in log.read_text().splitlines()]
    assert {"raftpay.node", "raftpay.relay"} <= {line["logger"] for line in lines}
