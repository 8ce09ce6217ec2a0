"""`raftpay` alone and `-h` fit on one screen, and lead to the complete `--help`."""

import re

import click
import pytest
from click.testing import CliRunner, Result

from raftpay_cli.exits import ExitCode
from raftpay_cli.root import COMMANDS, root
from raftpay_cli.short_help import COMMON_OPTIONS
from tests.cli.command_tree import all_commands


def raftpay(*words: str) -> Result:
    """Run it as on a terminal of 80 columns, of which click leaves two free."""
    return CliRunner().invoke(root, words, terminal_width=78)


def test_raftpay_alone_is_a_usage_error_that_shows_the_short_help() -> None:
    alone = raftpay()

    assert (alone.exit_code, alone.stdout, alone.stderr) == (ExitCode.USAGE, "", raftpay("-h").stdout)
    assert len([name for name in COMMANDS if f"\n  {name} " in alone.stderr]) == 12
    assert all(f"\n  {name} " in raftpay("--help").stdout for name in COMMANDS)


@pytest.mark.parametrize("words", sorted({(), *((name,) for name in COMMANDS), *all_commands()}), ids=" ".join)
def test_the_short_help_fits_on_one_screen_and_names_the_long_one(words: tuple[str, ...]) -> None:
    shown = raftpay(*words, "-h")

    assert shown.exit_code == ExitCode.OK
    assert len(shown.stdout.splitlines()) <= 24
    assert "--help`" in shown.stdout


@pytest.mark.parametrize("path", COMMON_OPTIONS)
def test_a_command_with_many_options_shows_its_common_ones(path: str) -> None:
    shown = re.findall(r"^  (--[\w-]+)", raftpay(*path.split(), "-h").stdout, re.MULTILINE)

    assert set(shown) == set(COMMON_OPTIONS[path])


def test_a_group_shows_the_options_of_its_default_command() -> None:
    assert "--pending" in raftpay("transfer", "-h").stdout


def test_a_value_may_still_be_spelled_like_the_option() -> None:
    parent = click.Context(root, info_name="raftpay")

    context = root.get_command(parent, "search").make_context("search", ["--reference=-h"], parent)

    assert context.params["reference"] == "-h"
