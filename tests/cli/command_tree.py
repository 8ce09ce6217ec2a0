"""Lists the commands of the command line, and calls them in this process."""

import click
from click.testing import CliRunner, Result

from raftpay_cli.root import COMMANDS, root


def raftpay(*words: str) -> Result:
    return CliRunner().invoke(root, words)


def all_commands() -> list[tuple[str, ...]]:
    """Every command that does something, as the words that call it."""
    found: list[tuple[str, ...]] = []
    with click.Context(root) as context:
        for name in COMMANDS:
            command = root.get_command(context, name)
            if isinstance(command, click.Group):
                found += [(name, inner) for inner in command.list_commands(context)]
            else:
                found.append((name,))
    return found
