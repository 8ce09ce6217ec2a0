"""The `raftpay local` commands, which ask the supervisor of `raftpay up` to kill, stop, start, pause or slow a node."""

import os
from collections.abc import Callable
from pathlib import Path

import click
import msgspec

from raftpay.local.control import Action, ControlReply, ControlRequest, send
from raftpay.local.sickness import USUAL, Sickness
from raftpay_cli.command import CliGroup, data_option, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit, styled_word, table
from raftpay_cli.settings import CliSettings


@click.group(cls=CliGroup)
def local() -> None:
    """Kill, stop, start, pause or slow a node of a local cluster started with `raftpay up`.

    NODE is a node's name, such as n1, or the word "leader".
    """


def _show_list(settings: CliSettings, answer: ControlReply) -> None:
    shown = table("node", "state", "process", "clients", "log", right=["process"], whole=["node", "clients"])
    for node in answer.nodes:
        pid = "-" if node.pid is None else str(node.pid)
        shown.add_row(node.name, styled_word(node.state), pid, node.client, os.path.relpath(node.log))
    sick = [f"{node.name} is sick: {node.sickness}" for node in answer.nodes if str(node.sickness)]
    emit(msgspec.to_builtins(answer.nodes), is_json=settings.is_json, table=lambda: [shown, *sick])


@local.command("list")
@data_option
@pass_settings
def list_nodes(settings: CliSettings, data: Path | None) -> int:
    """List the node processes: state, process id, address, log, and how they are slowed."""
    _show_list(settings, send(settings.directory(data), ControlRequest("list")))
    return ExitCode.OK


def _send_order(settings: CliSettings, data: Path | None, order: ControlRequest) -> int:
    answer = send(settings.directory(data), order)
    settings.mark_done(f"{answer.message}.")
    value = {"action": order.action, "node": answer.node, "message": answer.message}
    emit(value, is_json=settings.is_json, table=lambda: [answer.message])
    return ExitCode.OK


def _severity_option(flag: str, field: str, help_line: str) -> Callable[[Callable[..., int]], Callable[..., int]]:
    """Return an option for the severity of a slowdown. Given without a value, it uses a typical severity."""
    usual, unit = getattr(USUAL, field), field.rpartition("_")[2].upper()
    help_line += f"  [without {unit}: {usual}]"
    return click.option(flag, field, type=float, is_flag=False, flag_value=usual, metavar=f"[{unit}]", help=help_line)


@local.command()
@click.argument("node")
@_severity_option("--disk", "disk_ms", "Each fsync takes MS milliseconds longer.")
@_severity_option("--cpu", "cpu_percent", "The node runs for only PERCENT of every 100 ms, as under a CPU quota.")
@_severity_option("--link", "link_ms", "Messages to and from the other nodes take MS milliseconds longer, each way.")
@_severity_option(
    "--loss", "loss_percent", "PERCENT of those messages are lost; each loss stalls its connection for 200 ms."
)
@click.option("--to", "peers", multiple=True, metavar="NODE", help="Only the link to this node is slow or lossy.")
@data_option
@pass_settings
def slow(
    settings: CliSettings, /, node: str, peers: tuple[str, ...], data: Path | None, **severities: float | None
) -> int:
    """Make NODE sick while it runs: a slow disk, too little CPU, or slow or lossy links.

    The options may be combined, and replace any earlier sickness of NODE. The sickness survives a restart of NODE, and
    lasts until `raftpay local cure NODE` or the end of `raftpay up`. Clients' connections are not slowed. The command
    needs no root, and only affects nodes that `raftpay up` has started.
    """
    given = {field: value for field, value in severities.items() if value is not None}
    if not given:
        raise click.UsageError("say what is to be slow: --disk, --cpu, --link or --loss")
    if peers and not given.keys() & {"link_ms", "loss_percent"}:
        raise click.UsageError("--to names a link: add --link or --loss")
    return _send_order(settings, data, ControlRequest("slow", node, Sickness(peers=peers, **given)))


def _add(action: Action, help_line: str) -> None:
    """Register a subcommand that applies one action, such as "kill" or "pause", to one node."""

    @local.command(action, help=help_line)
    @click.argument("node")
    @data_option
    @pass_settings
    def command_for_action(settings: CliSettings, node: str, data: Path | None) -> int:
        return _send_order(settings, data, ControlRequest(action, node))


_add("kill", "Kill NODE at once with SIGKILL, as if its machine had lost power.")
_add("stop", "Stop NODE cleanly with SIGTERM: it hands over leadership first.")
_add("start", "Start NODE again after it was killed, stopped or died; it catches up by itself.")
_add("pause", "Pause NODE with SIGSTOP, like a machine that hangs.")
_add("resume", "Let a paused NODE continue, with SIGCONT.")
_add("cure", "End what `raftpay local slow` did to NODE.")
