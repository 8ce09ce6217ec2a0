"""The `raftpay local` commands, which ask the supervisor of `raftpay up` to inject a fault or to end it.

The supervisor is the process of `raftpay up`, which runs the nodes. Each command sends it one `ControlRequest` through
a socket in the cluster's directory. A *sick* node runs, but is slowed down; a *cut* is a network partition.
"""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Literal

import click
import msgspec

from raftpay.local.control import Action, ControlReply, ControlRequest, send
from raftpay.local.sickness import USUAL, Sickness
from raftpay_cli.command import CliGroup, data_option, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.output import emit, styled_word, table
from raftpay_cli.settings import CliSettings
from raftpay_cli.testing.local_timeline import load, logs


@click.group(cls=CliGroup)
def local() -> None:
    """Break a local cluster that `raftpay up` has started, and watch what it does.

    NODE is a node's name, such as n1, the word "leader", or zone:ZONE for all nodes of a zone.
    """


local.add_command(load)
local.add_command(logs)


def _show_list(settings: CliSettings, answer: ControlReply) -> None:
    shown = table("node", "state", "process", "clients", "log", right=["process"], whole=["node", "clients"])
    for node in answer.nodes:
        pid = "-" if node.pid is None else str(node.pid)
        shown.add_row(node.name, styled_word(node.state), pid, node.client, os.path.relpath(node.log))
    # The text of a healthy node's `sickness` is "".
    sick = [f"{node.name} is sick: {node.sickness}" for node in answer.nodes if str(node.sickness)]
    cut = [f"{node.name} cannot reach {', '.join(node.cut_to)}" for node in answer.nodes if node.cut_to]
    emit(msgspec.to_builtins(answer.nodes), is_json=settings.is_json, table=lambda: [shown, *sick, *cut])


@local.command("list")
@data_option
@pass_settings
def list_nodes(settings: CliSettings, data: Path | None) -> int:
    """List the node processes: state, process id, address, log, and how they are slowed or cut off."""
    _show_list(settings, send(settings.directory(data), ControlRequest("list")))
    return ExitCode.OK


def _send_request(settings: CliSettings, data: Path | None, request: ControlRequest) -> int:
    answer = send(settings.directory(data), request)
    # The supervisor has acted, so from here on the command exits with 0 even if printing fails.
    settings.mark_done(f"{answer.message}.")
    value = {"action": request.action, "node": answer.node, "message": answer.message}
    emit(value, is_json=settings.is_json, table=answer.message.splitlines)
    return ExitCode.OK


def _severity_option(flag: str, field: str, help_line: str) -> Callable[[Callable[..., int]], Callable[..., int]]:
    """Return an option for the severity of a slowdown. If it is given without a value, a typical severity is used."""
    usual = getattr(USUAL, field)
    unit = field.rpartition("_")[2].upper()  # The field "disk_ms" gives "MS".
    help_line += f"  [without {unit}: {usual}]"
    return click.option(flag, field, type=float, is_flag=False, flag_value=usual, metavar=f"[{unit}]", help=help_line)


@local.command()
@click.argument("node")
@_severity_option("--disk", "disk_ms", "Each fsync takes MS milliseconds longer.")
@_severity_option("--cpu", "cpu_percent", "The node runs for only PERCENT of every 100 ms, as under a CPU quota.")
@_severity_option("--link", "link_ms", "Messages to and from the other nodes take MS milliseconds longer, each way.")
@_severity_option(
    "--loss",
    "loss_percent",
    "PERCENT of those messages are lost, each stalling its link for 200 ms; 100 cuts the link.",
)
@click.option("--to", "peers", multiple=True, metavar="NODE", help="Only the link to this node is slow or lossy.")
@data_option
@pass_settings
def slow(
    settings: CliSettings, /, node: str, peers: tuple[str, ...], data: Path | None, **severities: float | None
) -> int:
    """Make NODE sick while it runs: a slow disk, too little CPU, or slow or lossy links.

    If NODE is zone:ZONE, the links within that zone stay fast.

    The options may be combined, and replace any earlier sickness of NODE. The sickness survives a restart of NODE, and
    lasts until `raftpay local cure NODE` or the end of `raftpay up`. Clients' connections are not slowed. The command
    needs no root, and only affects nodes that `raftpay up` has started.
    """
    given = {field: value for field, value in severities.items() if value is not None}
    if not given:
        raise click.UsageError("say what is to be slow: --disk, --cpu, --link or --loss")
    if peers and not given.keys() & {"link_ms", "loss_percent"}:
        raise click.UsageError("--to names a link: add --link or --loss")
    return _send_request(settings, data, ControlRequest("slow", node, Sickness(peers=peers, **given)))


@local.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...")
@click.option(
    "--one-way", type=click.Choice(["in", "out"]), help="Block only the messages that come in to NODE, or that go out."
)
@click.option("--from", "peers", multiple=True, metavar="NODE", help="Cut only the link with this node; repeatable.")
@data_option
@pass_settings
def cut(
    settings: CliSettings,
    nodes: tuple[str, ...],
    one_way: Literal["in", "out"] | None,
    peers: tuple[str, ...],
    data: Path | None,
) -> int:
    """Partition the network: the named nodes reach each other, but not the other nodes.

    Messages vanish without an error, and clients still reach every node. Cuts add up, survive a restart of a node, and
    last until `raftpay local heal` or the end of `raftpay up`. The command needs no root, and only affects nodes that
    `raftpay up` has started.
    """
    request = ControlRequest("cut", nodes[0], more_nodes=nodes[1:], one_way=one_way, peers=peers)
    return _send_request(settings, data, request)


@local.command()
@data_option
@pass_settings
def heal(settings: CliSettings, data: Path | None) -> int:
    """End every partition that `raftpay local cut` has made."""
    return _send_request(settings, data, ControlRequest("heal"))


@local.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...")
@click.option("--force", is_flag=True, help="Wipe even if the ledger may be lost.")
@data_option
@pass_settings
def wipe(settings: CliSettings, nodes: tuple[str, ...], force: bool, data: Path | None) -> int:
    """Kill NODE and delete its data, as if its disk were lost. Started again, it fetches everything from the others.

    Without --force, the command refuses unless a majority of the voters runs without NODE.
    """
    return _send_request(settings, data, ControlRequest("wipe", nodes[0], more_nodes=nodes[1:], force=force))


def _add_node_command(action: Action, help_line: str) -> None:
    """Register a subcommand that applies one action, such as "kill" or "pause", to each named node."""

    @local.command(action, help=help_line)
    @click.argument("nodes", nargs=-1, required=True, metavar="NODE...")
    @data_option
    @pass_settings
    def command_for_action(settings: CliSettings, nodes: tuple[str, ...], data: Path | None) -> int:
        return _send_request(settings, data, ControlRequest(action, nodes[0], more_nodes=nodes[1:]))


_add_node_command("kill", "Kill NODE at once with SIGKILL. Unlike a power cut, this loses no unsynced writes.")
_add_node_command("stop", "Stop NODE cleanly with SIGTERM: it hands over leadership first.")
_add_node_command("start", "Start NODE again after it was killed, stopped or paused; it catches up by itself.")
_add_node_command("pause", "Pause NODE with SIGSTOP, like a machine that hangs.")
_add_node_command("resume", "Resume NODE with SIGCONT. The word leader means the leader that was paused.")
_add_node_command("cure", "End what `raftpay local slow` did to NODE.")
