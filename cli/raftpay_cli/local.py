"""`raftpay local …`: kills, stops, starts or pauses nodes through the supervisor that owns the processes."""

import os
from pathlib import Path

import click
import msgspec

from raftpay.local.control import Action, Answer, Order, send
from raftpay_cli.command import Group, data_option, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit, table, word
from raftpay_cli.settings import Settings


@click.group(cls=Group)
def local() -> None:
    """Kill, stop, start, pause or resume a node of a local cluster started with `raftpay up`.

    NODE is a node's name, such as n1, or the word "leader".
    """


def _show_list(settings: Settings, answer: Answer) -> None:
    shown = table("node", "state", "process", "clients", "log", right=["process"], whole=["node", "clients"])
    for node in answer.nodes:
        pid = "-" if node.pid is None else str(node.pid)
        shown.add_row(node.name, word(node.state), pid, node.client, os.path.relpath(node.log))
    emit(msgspec.to_builtins(answer.nodes), is_json=settings.is_json, table=lambda: [shown])


@local.command("list")
@data_option
@pass_settings
def list_nodes(settings: Settings, data: Path | None) -> int:
    """List the node processes: state, process id, address, log."""
    _show_list(settings, send(settings.directory(data), Order("list")))
    return ExitCode.OK


def _add(action: Action, help_line: str) -> None:
    """Adds a command that does one thing to one node; these commands differ only in their verb."""

    @local.command(action, help=help_line)
    @click.argument("node")
    @data_option
    @pass_settings
    def act(settings: Settings, node: str, data: Path | None) -> int:
        answer = send(settings.directory(data), Order(action, node))
        settings.settle(f"{answer.message}.")
        value = {"action": action, "node": answer.node, "message": answer.message}
        emit(value, is_json=settings.is_json, table=lambda: [answer.message])
        return ExitCode.OK


_add("kill", "Kill NODE at once with SIGKILL, as if its machine had lost power.")
_add("stop", "Stop NODE cleanly with SIGTERM: it hands over leadership first.")
_add("start", "Start NODE again after it was killed, stopped or died; it catches up by itself.")
_add("pause", "Pause NODE with SIGSTOP, like a machine that hangs.")
_add("resume", "Let a paused NODE continue, with SIGCONT.")
