"""`raftpay member …`: the members of the cluster, and changing them while it runs."""

from collections.abc import Iterator

import click
import msgspec
from rich.table import Table
from rich.text import Text

from raftpay.client import MemberInfo, MemberList
from raftpay.errors import NotCommitted
from raftpay.ops.check import ANSWER_TIMEOUT_S
from raftpay_cli.command import Group, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger import open_client
from raftpay_cli.output import emit, say, table, word
from raftpay_cli.settings import Settings


@click.group(cls=Group)
def member() -> None:
    """List the members of the cluster, add or remove one, or choose the leader, while it serves."""


@member.command("list")
@pass_settings
def list_members(settings: Settings) -> int:
    """Show the members: voters count for majorities, learners are catching up."""
    _show(settings)
    return ExitCode.OK


@member.command()
@click.argument("name")
@click.option("--peer", required=True, metavar="HOST:PORT", help="Where the other nodes reach it.")
@click.option("--client", "client_address", required=True, metavar="HOST:PORT", help="Where clients reach it.")
@pass_settings
def add(settings: Settings, name: str, peer: str, client_address: str) -> int:
    """Add the node NAME. It receives the log, and votes once it has caught up.

    Start it before or after this, with a cluster.toml that has a section for it with `joins = true`. Then add that
    section to the files of the other nodes.

    \b
    raftpay member add n4 --peer 127.0.0.1:7104 --client 127.0.0.1:7204
    raftpay node run --config cluster.toml --name n4
    """
    with open_client(settings) as client:
        client.add_member(name, peer=peer, client=client_address)
        settings.settle(f"{name} is a member.")
    _show(settings)
    say(f"Once {name} runs, it catches up and then votes by itself: watch it with `raftpay member list`.")
    return ExitCode.OK


@member.command()
@click.argument("name")
@pass_settings
def remove(settings: Settings, name: str) -> int:
    """Remove the node NAME, alive or dead. Its data may be deleted afterwards.

    Add its replacement first: with fewer members, fewer may fail. A leader hands over first.
    """
    with open_client(settings) as client:
        client.remove_member(name)
        settings.settle(f"{name} is no longer a member.")
    _show(settings)
    say(f"{name} is no longer a member: stop it, and remove its section from the cluster files.")
    return ExitCode.OK


@member.command()
@click.argument("name")
@pass_settings
def lead(settings: Settings, name: str) -> int:
    """Make the node NAME the leader, for example before work on the present leader's machine.

    Payments wait for a moment, and none is lost. Leadership moves on by itself if NAME is sick, or outside the
    cluster's `leader_zone`.
    """
    with open_client(settings) as client:
        term = client.hand_over(name)
        settings.settle(f"{name} leads.")
    _show(settings)
    say(f"{name} leads, in term {term}.")
    return ExitCode.OK


def _show(settings: Settings) -> None:
    """The members according to the leader if there is one: only it knows how far the others are."""
    view = settings.view(timeout_s=ANSWER_TIMEOUT_S)
    if view.members is None:
        seen = "; ".join(f"{node.name} ({node.address}): {node.problem or 'has no list yet'}" for node in view.nodes)
        raise NotCommitted(f"no node knows the members. {seen}")
    if view.leader is None:
        say("There is no leader. This is the newest list that any node has; its last change may still be undone.")
    found = view.members
    emit(msgspec.to_builtins(found), is_json=settings.is_json, table=lambda: _tables(found))


def _tables(found: MemberList) -> Iterator[Table | Text]:
    shown = table(
        "member", "peer", "client", "counts as", "reached", "log up to", right=["log up to"], whole=["member"]
    )
    for one in found.members:
        reached = word("yes" if one.connected else "no")
        log_up_to = "" if one.match_index is None else f"{one.match_index:,}"
        shown.add_row(one.name, one.peer, one.client, _standing(one, found), reached, log_up_to)
    yield shown


def _standing(one: MemberInfo, found: MemberList) -> str:
    if one.name == found.leader:
        return "leader"
    return "voter" if one.is_voter else "learner"
