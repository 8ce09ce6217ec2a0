"""The protocol between `raftpay local …` and the supervisor that owns the processes: one JSON line each way on a unix
socket.

The socket is in the cluster's directory. Its path may exceed the kernel's limit of some 100 bytes, so both ends reach
it through an open handle of the directory, or without /proc through a temporary link.
supervisor.py executes the orders.
"""

import contextlib
import os
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final, Literal

import msgspec
from msgspec import Struct

from raftpay.errors import ConfigError, LocalClusterError
from raftpay.local.sickness import HEALTHY, Sickness

SOCKET_NAME: Final = "local.sock"
LINE_BYTES_MAX: Final = 64 * 1024
# A graceful stop of all nodes is the longest order.
ANSWER_TIMEOUT_S: Final = 60.0

Action = Literal["list", "ready", "kill", "stop", "start", "pause", "resume", "slow", "cure", "down"]


class ControlRequest(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A request to the supervisor. node: a name, or "leader"; empty for list, ready and down.

    sickness: for slow. It replaces the node's present one. Others leave it out, as an earlier supervisor requires.
    """

    action: Action
    node: str = ""
    sickness: Sickness | None = None


class NodeProcess(Struct, frozen=True):
    """One node's process. state: see raftpay.local.cluster.NodeState. pid: None if it is not running."""

    name: str
    state: str
    pid: int | None
    client: str
    log: str
    sickness: Sickness = HEALTHY


class ControlReply(Struct, frozen=True):
    """The reply to an order.

    error: why it was not done, or None. is_misuse: the order itself was wrong.
    node: the node concerned. message: a sentence for people.
    nodes: all processes as they are now. leader: for "ready", the node that leads.
    """

    error: str | None = None
    is_misuse: bool = False
    node: str = ""
    message: str = ""
    leader: str | None = None
    nodes: list[NodeProcess] = []


_encoder: Final = msgspec.json.Encoder()
_request_decoder: Final = msgspec.json.Decoder(ControlRequest)
_reply_decoder: Final = msgspec.json.Decoder(ControlReply)


def encode(message: ControlRequest | ControlReply) -> bytes:
    return _encoder.encode(message) + b"\n"


def decode_control_request(line: bytes) -> ControlRequest:
    """Raises LocalClusterError if the line is not an order."""
    try:
        return _request_decoder.decode(line)
    except msgspec.MsgspecError as error:
        raise LocalClusterError(f"not a valid order: {error}") from error


@contextlib.contextmanager
def socket_path(directory: Path) -> Iterator[str]:
    """A short path to the control socket in this directory, valid within the context."""
    if not os.path.isdir("/proc/self/fd"):
        # Not $TMPDIR, which may be long itself.
        with tempfile.TemporaryDirectory(dir="/tmp") as folder:
            os.symlink(directory.absolute(), f"{folder}/link")
            yield f"{folder}/link/{SOCKET_NAME}"
        return
    handle = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{handle}/{SOCKET_NAME}"
    finally:
        os.close(handle)


def listen(directory: Path) -> socket.socket:
    """The supervisor's end. Call this only while holding the directory: an existing socket is that of a dead
    supervisor.
    """
    (directory / SOCKET_NAME).unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with socket_path(directory) as path:
            listener.bind(path)
        # Anyone who can write here can kill the nodes, so only the owner may.
        (directory / SOCKET_NAME).chmod(0o600)
        listener.listen()
    except BaseException:
        listener.close()
        raise
    return listener


def send(directory: Path, request: ControlRequest, *, timeout_s: float = ANSWER_TIMEOUT_S) -> ControlReply:
    """Send an order to the supervisor of a directory and return its answer.

    Raises LocalClusterError if none runs there or it refuses, ConfigError if the order names no node.
    """
    try:
        with socket_path(directory) as path, socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            connection.settimeout(timeout_s)
            connection.connect(path)
            connection.sendall(encode(request))
            with connection.makefile("rb") as stream:
                line = stream.readline(LINE_BYTES_MAX)
    except (FileNotFoundError, NotADirectoryError, ConnectionRefusedError) as error:
        raise LocalClusterError(
            f"no local cluster runs in {directory}: start one with `raftpay up --data {directory}`"
        ) from error
    except OSError as error:
        raise LocalClusterError(
            f"the supervisor in {directory} does not answer: {error.strerror or error}. It may have done it: see "
            "`raftpay local list` before you repeat it"
        ) from error
    if not line:
        raise LocalClusterError(f"the supervisor in {directory} exited before it answered: see `raftpay status`")
    answer = _reply_decoder.decode(line)
    if answer.error is not None:
        raise ConfigError(answer.error) if answer.is_misuse else LocalClusterError(answer.error)
    return answer
