"""Runs the systemd units that install.sh has put on a test's hosts, as children of the test.

It reads `ExecStart`, `EnvironmentFile` and `Type` from the installed unit at each start. It has no users and no
sandbox, and does not restart a process that exits. tests/campaigns/systemd has the real systemd.
"""

import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
import traceback
import uuid
from fnmatch import fnmatch
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer
from string import Template

DEADLINE_S = 120


class Unit:
    """One unit, such as raftpay@n1, on the host whose disk is the folder `root`."""

    def __init__(self, root: Path, name: str, environment: dict[str, str]):
        self.root = root
        self.name = name
        self.environment = environment
        self.log_path = root / f"{name}.log"
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def is_active(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def _settings(self) -> dict[str, str]:
        template, at, instance = self.name.partition("@")
        text = (self.root / f"etc/systemd/system/{template}{at}.service").read_text().replace("%i", instance)
        text = re.sub(r"/(var/lib|etc)/raftpay", rf"{self.root}\g<0>", text)
        # On a real host the unit has 0.0.0.0 here, and so listens at the address of whichever host it is moved to.
        text = re.sub(r"(--listen|--metrics) [\d.]+:", rf"\1 {self.root.name}:", text)
        return dict(re.findall(r"^(\w+)=(.*)", text, re.MULTILINE))

    def start(self):
        if self.is_active:
            return
        settings = self._settings()
        variables = self.environment | _read_variables(settings["EnvironmentFile"])
        variables["CREDENTIALS_DIRECTORY"] = str(self.root / "etc" / self.name)
        variables["PYTHONPATH"] = f"{self.root}/opt/raftpay:{self.root}/opt/raftpay/cli"
        if self.name == "raftpay-relay":
            (self.root / "var/lib" / settings["StateDirectory"]).mkdir(parents=True, exist_ok=True)
        _, *words = shlex.split(Template(settings["ExecStart"]).substitute(variables))
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices, self.log_path.open("ab") as log:
            address = f"raftpay-test-{uuid.uuid4()}"
            notices.bind(f"\0{address}")
            self.process = subprocess.Popen(
                [sys.executable, "-m", "raftpay_cli", *words],
                cwd=self.root,
                env=variables | {"NOTIFY_SOCKET": f"@{address}"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
            if settings["Type"] == "notify":
                self._wait_for_notice(notices)

    def _wait_for_notice(self, notices: socket.socket):
        notices.settimeout(0.1)
        for _ in range(DEADLINE_S * 10):
            assert self.is_active, f"{self.name} has exited:\n{self.log_path.read_text()[-2000:]}"
            try:
                if b"READY=1" in notices.recv(4096):
                    return
            except TimeoutError:
                continue
        raise AssertionError(f"{self.name} has not started:\n{self.log_path.read_text()[-2000:]}")

    def stop(self, how=signal.SIGTERM):
        if self.process is not None:
            self.process.send_signal(how)
            self.process.wait(DEADLINE_S)

    def kill(self):
        self.stop(signal.SIGKILL)

    def restart(self):
        self.stop()
        self.start()

    def try_restart(self):
        if self.is_active:
            self.restart()

    def reload(self):
        if self.is_active:
            self.process.send_signal(signal.SIGHUP)


def _read_variables(setting: str) -> dict[str, str]:
    """Read an `EnvironmentFile`, which may be missing if its name begins with a dash."""
    path = Path(setting.removeprefix("-"))
    if setting.startswith("-") and not path.exists():
        return {}
    lines = re.findall(r"^(\w+)=(.*)", path.read_text(), re.MULTILINE)
    return {name: " ".join(shlex.split(value)) for name, value in lines}


ACTIONS = {
    "start": Unit.start,
    "enable --now": Unit.start,
    "stop": Unit.stop,
    "disable --now": Unit.stop,
    "kill --signal KILL": Unit.kill,
    "restart": Unit.restart,
    "try-restart": Unit.try_restart,
    "reload": Unit.reload,
    "try-reload-or-restart": Unit.reload,
    "daemon-reload": None,
}


class Systemd(ThreadingTCPServer):
    """Serves bin/systemctl for all hosts. Each unit gets the variables in `environment`."""

    def __init__(self, environment: dict[str, str]):
        super().__init__(("127.0.0.1", 0), _Request)
        self.environment = environment
        self.units: dict[tuple[Path, str], Unit] = {}
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def unit(self, root: Path, name: str) -> Unit:
        return self.units.setdefault((root, name), Unit(root, name, self.environment))

    def units_of(self, root: Path, pattern: str = "*") -> list[Unit]:
        return [unit for unit in list(self.units.values()) if unit.root == root and fnmatch(unit.name, pattern)]

    def control(self, root: Path, command: str):
        (verb,) = [verb for verb in ACTIONS if f"{command} ".startswith(f"{verb} ")]
        for name in command.removeprefix(verb).split():
            units = self.units_of(root, name) if "*" in name else [self.unit(root, name)]
            for unit in units:
                ACTIONS[verb](unit)

    def close(self):
        self.shutdown()
        for unit in list(self.units.values()):
            unit.kill()
        self.server_close()


class _Request(StreamRequestHandler):
    def handle(self):
        root, _, command = self.rfile.readline().decode().strip().partition(" ")
        try:
            self.server.control(Path(root), command)
        except Exception:  # noqa: BLE001 - systemctl prints it, and fails
            self.wfile.write(f"systemctl {command}: {traceback.format_exc()}".encode())
        else:
            self.wfile.write(b"ok")
