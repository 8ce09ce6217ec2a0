"""Runs callers.py and a gateway for it as processes beside a local cluster, and collects the calls that they made.

`raftpay drill faults` uses this to get a history of calls, which call_history.py then checks for linearizability. A
*program* is one process of callers.py. It pays and reads by several *routes*, such as the Python client and HTTP.
"""

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, Self, get_args

import msgspec

from raftpay.admin.probe import is_listening
from raftpay.client import Client
from raftpay.errors import LocalClusterError
from raftpay.local.cluster import LocalCluster
from raftpay.local.ports import LOOPBACK, free_ports
from raftpay_lab.drills import callers
from raftpay_lab.drills.callers import BANK, DEADLINE_S, WALLET, PaymentCall, ReadCall, Route
from raftpay_lab.drills.system import child

_TIMEOUT_S: Final = 120.0
_POLL_S: Final = 0.1
_decode_lines: Final = msgspec.json.Decoder(PaymentCall | ReadCall).decode_lines


class CallerProcesses:
    """A context manager that opens the callers' accounts on entry, and kills all processes that it started on exit.

    The cluster's directory gets NAME.out and NAME.log for each process. A program prints its calls to NAME.out.
    """

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._running = contextlib.ExitStack()
        self._gateways: dict[str, subprocess.Popen[bytes]] = {}
        self._programs: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        with Client(self._cluster.addresses, deadline_s=_TIMEOUT_S) as client:
            client.create_accounts([BANK, WALLET]).raise_for_refusal()
        return self

    def __exit__(self, *_: object) -> None:
        self._running.close()

    def start(self, name: str, environment: Mapping[str, str]) -> None:
        """Start a gateway and a program, and wait until the program has had a read answered on every route.

        `environment` has additional environment variables for both processes.
        """
        listen = f"{LOOPBACK}:{free_ports(1)[0]}"
        serve = ["serve", f"--config={self._cluster.config_path}", f"--listen={listen}", f"--deadline={DEADLINE_S}"]
        gateway = f"{name}-gateway"
        # child.py runs `raftpay` with these arguments, and dies with the process whose id comes first.
        self._gateways[gateway] = self._spawn(gateway, [child.__file__, str(os.getpid()), *serve], environment)
        self._wait_until(lambda: is_listening(listen), f"{gateway} does not listen")
        arguments = [callers.__file__, name, f"http://{listen}", *self._cluster.addresses]
        self._programs[name] = self._spawn(name, arguments, environment)
        self._wait_until(
            lambda: {call.route for call in self._calls_of(name) if isinstance(call, ReadCall)} == {*get_args(Route)},
            f"{name} has not read on every route",
        )

    def calls(self) -> list[PaymentCall | ReadCall]:
        """Return the calls that have ended so far. Only after `finish` are they a whole history."""
        return [call for name in self._programs for call in self._calls_of(name)]

    def finish(self) -> None:
        """Let the programs end their last calls. Raises LocalClusterError if a program or a gateway has failed."""
        self._check_running()
        for name, program in self._programs.items():
            with contextlib.suppress(subprocess.TimeoutExpired):
                # This closes the program's input, which tells it to stop.
                program.communicate(timeout=_TIMEOUT_S)
            if program.returncode != 0:
                raise self._failure(name)

    def _calls_of(self, name: str) -> list[PaymentCall | ReadCall]:
        complete_lines, _, _ = self._path(name, "out").read_bytes().rpartition(b"\n")
        return _decode_lines(complete_lines)

    def _path(self, name: str, suffix: str) -> Path:
        return self._cluster.directory / f"{name}.{suffix}"

    def _spawn(self, name: str, arguments: Sequence[str], environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
        # Drop RAFTPAY_CERTIFICATE, because the user's own certificate is not valid for the drill's cluster.
        inherited = {key: value for key, value in os.environ.items() if key != "RAFTPAY_CERTIFICATE"}
        with self._path(name, "out").open("wb") as output, self._path(name, "log").open("wb") as log:
            process = subprocess.Popen(
                # -P keeps the script's folder off the import path.
                [sys.executable, "-P", *arguments],
                env=inherited | dict(environment),
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=log,
                start_new_session=True,
            )
        self._running.enter_context(process)
        self._running.callback(process.kill)
        return process

    def _wait_until(self, condition: Callable[[], bool], complaint: str) -> None:
        def poll() -> bool | None:
            self._check_running()
            # `wait` polls until the result is not None.
            return condition() or None

        self._cluster.wait(poll, _TIMEOUT_S, complaint, pause_s=_POLL_S)

    def _check_running(self) -> None:
        for name, process in (self._gateways | self._programs).items():
            if process.poll() is not None:
                raise self._failure(name)

    def _failure(self, name: str) -> LocalClusterError:
        log = self._path(name, "log")
        last_line = log.read_text().strip().rpartition("\n")[2]
        return LocalClusterError(f"{name} has failed. The end of {log}: {last_line or '(nothing)'}")
