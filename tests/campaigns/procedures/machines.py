"""The operator's machine and the hosts of one test, and a shell that runs the manual's commands on them.

Each host is a loopback address and a folder that stands for its disk. The folder bin/ has the `ssh`, `scp`, `sudo`
and `systemctl` that work on those. The manual's host names and ports are translated, and nothing else.
"""

import os
import random
import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from raftpay.admin.cluster_files import CLIENT_PORT, METRICS_PORT, PEER_PORT
from raftpay.admin.site import GATEWAY_PORT, RELAY_METRICS_PORT
from raftpay.local.ports import free_ports
from tests.campaigns.procedures.systemd import DEADLINE_S, Systemd, Unit

BIN = Path(__file__).with_name("bin")
# A host keeps these of the test's variables. The AWS ones keep every S3 client on loopback.
KEPT_VARIABLES = ("AWS_", "OPENBLAS_", "RAFTPAY_PURE", "PYTHON", "COVERAGE_")


class Outcome(NamedTuple):
    exit_code: int
    stdout: str
    stderr: str

    @property
    def text(self) -> str:
        """All that was printed, on one line."""
        return " ".join(f"{self.stdout} {self.stderr}".split())


class Machines:
    """The hosts are host1 to host99, and far1 to far9 for a second site. Each exists once a command names it."""

    def __init__(self, folder: Path):
        self.folder = folder
        self.operator = folder / "operator"
        # It is empty, because every host runs the raftpay of this checkout.
        (self.operator / "dist").mkdir(parents=True)
        self.network = f"127.{random.SystemRandom().randrange(64, 128)}.{random.SystemRandom().randrange(256)}"
        self.ports = dict(zip((PEER_PORT, CLIENT_PORT, GATEWAY_PORT, METRICS_PORT), free_ports(4), strict=True))
        self.ports[RELAY_METRICS_PORT] = self.ports[METRICS_PORT] + 1
        kept = {name: value for name, value in os.environ.items() if name.startswith(KEPT_VARIABLES)}
        self.variables = kept | {"COLUMNS": "250", "LANG": "C.UTF-8"}
        self.systemd = Systemd(self.variables)

    def close(self):
        self.systemd.close()

    def translate(self, text: str) -> str:
        """Put this test's addresses and ports in place of the manual's, such as `host1:7201` or `host$n`."""
        text = re.sub(r"\bhost(?=\d|\$)", f"{self.network}.", text)
        text = re.sub(r"\bfar(?=\d|\$)", f"{self.network}.10", text)
        for usual, port in self.ports.items():
            text = re.sub(rf":{usual}\b", f":{port}", text)
        options = {"peer": PEER_PORT, "client": CLIENT_PORT, "gateway": GATEWAY_PORT, "metrics": METRICS_PORT}
        ports = " ".join(f"--{kind}-port {self.ports[usual]}" for kind, usual in options.items())
        return re.sub(r"raftpay init(?= --(cluster|standby-of))", f"raftpay init {ports}", text)

    def root(self, host: str) -> Path:
        """Return the folder that is `/` on a host."""
        return self.folder / "hosts" / self.translate(host)

    def unit(self, host: str, name: str) -> Unit:
        return self.systemd.unit(self.root(host), name)

    @contextmanager
    def start(self, script: str, *, on: str | Path, deadline_s: float = DEADLINE_S / 2, output=subprocess.PIPE):
        """Start a script, and end it on leaving the block. `on` is a host, or a folder on the operator's machine.

        `deadline_s` is for each raftpay command that has no `--deadline`.
        """
        script = self.translate(script)
        is_local = isinstance(on, Path)
        command = ["bash", "-ec", script] if is_local else [BIN / "ssh", self.translate(on), script]
        variables = self.variables | {
            "PATH": f"{BIN}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(self.operator),
            "HOSTS": str(self.folder / "hosts"),
            "HOST_VARIABLES": " ".join(f"{name}={value}" for name, value in self.variables.items()),
            "SYSTEMD_PORT": str(self.systemd.server_address[1]),
            "HOST_PYTHON": sys.executable,
            "DEADLINE_S": str(deadline_s),
        }
        with subprocess.Popen(
            command,
            cwd=on if is_local else self.operator,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            text=True,
            start_new_session=True,
        ) as shell:
            try:
                yield shell
            finally:
                if shell.poll() is None:
                    os.killpg(shell.pid, signal.SIGKILL)

    def attempt(self, script: str, *, on: str | Path, **options) -> Outcome:
        """Run a script until a command fails. The arguments are those of `start`."""
        with self.start(script, on=on, **options) as shell:
            stdout, stderr = shell.communicate(timeout=3 * DEADLINE_S)
        with (self.folder / "commands.log").open("a") as log:
            log.write(f"--- on {on}, exit code {shell.returncode}\n{script.strip()}\n---\n{stdout}{stderr}\n")
        return Outcome(shell.returncode, stdout, stderr)

    def run(self, script: str, *, on: str | Path) -> Outcome:
        outcome = self.attempt(script, on=on)
        assert outcome.exit_code == 0, f"exit code {outcome.exit_code} on {on}:\n{script}\n{outcome.text}"
        return outcome

    def lose(self, *hosts: str):
        """End all processes of these hosts at once. From now on, `ssh` and `scp` cannot reach them."""
        units = [unit for host in hosts for unit in self.systemd.units_of(self.root(host)) if unit.is_active]
        for unit in units:
            unit.process.send_signal(signal.SIGSTOP)
        for unit in units:
            unit.kill()
        for host in hosts:
            (self.root(host) / "is-lost").touch()

    def bring_back(self, host: str):
        """Make a lost host reachable again. Its units stay stopped."""
        (self.root(host) / "is-lost").unlink()

    def put_new_machine_at(self, host: str):
        """Give the address of a lost host to a machine with an empty disk."""
        self.root(host).rename(self.folder / f"old-{host}")
