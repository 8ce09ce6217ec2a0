"""Runs `raftpay up`, and the commands beside it, as processes."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from raftpay.local.cluster import LocalCluster
from tests.conftest import QUICK

END_S = 30.0


def prepare(data: str = "raftpay-data") -> LocalCluster:
    """Write a cluster.toml as `up` would, with quick settings."""
    cluster = LocalCluster(data, settings=QUICK)
    cluster.open()
    cluster.stop()
    return cluster


def raftpay(*words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "raftpay_cli", *words]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=END_S)


class Up:
    """A running `raftpay up --json`. ready: the document that it printed."""

    def __init__(self, *words: str) -> None:
        command = [sys.executable, "-m", "raftpay_cli", "up", "--json", *words]
        self.process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True
        )
        assert self.process.stdout is not None
        assert self.process.stderr is not None
        self.stdout, self.stderr = self.process.stdout, self.process.stderr
        self.ready: dict[str, Any] = {}

    def wait_said(self, text: str) -> str:
        """Read stderr up to a line with this text."""
        said = []
        for line in self.stderr:
            said.append(line)
            if text in line:
                return "".join(said)
        raise AssertionError(f"ended without saying {text!r}: {''.join(said)}")

    def wait_ready(self) -> None:
        text = ""
        for line in self.stdout:
            text += line
            if line == "}\n":
                self.ready = json.loads(text)
                return
        raise AssertionError(f"ended before it was ready: {self.stderr.read()}")

    def pids(self) -> dict[str, int]:
        return {node["name"]: node["pid"] for node in self.ready["nodes"]}

    def end(self, *signals: signal.Signals) -> tuple[int, str]:
        """Send signals, and return the exit code and what was said until the end."""
        for number in signals:
            self.process.send_signal(number)
        said = self.stderr.read()
        return self.process.wait(END_S), said


@contextmanager
def run_up(*words: str) -> Iterator[Up]:
    up = Up(*words)
    try:
        yield up
    finally:
        up.process.kill()
        up.process.wait()
        up.stdout.close()
        up.stderr.close()
