"""Notices an option that takes one value and was given several. Click would silently use the last.

Scripts override a setting by giving it again, so the last value still counts, with a warning. But if the option names
a change to the ledger, success would claim work that was not done, and so the command is refused.
"""

import copy
from typing import Final

import click

# By command, the options of which each value asks for a change to the ledger.
SUBJECT_OPTIONS: Final = {
    "account load": ("--sheet",),
    "pay": ("--sheet",),
    "transaction load": ("--line",),
    "transfer create": ("--post", "--adjust", "--void", "--reverse"),
}


def check_repeats(context: click.Context, words: list[str]) -> None:
    """Check the words that a command or group has just parsed. Raises click.UsageError."""
    if context.resilient_parsing:
        return
    options = [each for each in context.command.params if isinstance(each, click.Option)]
    given = _all_values(context, options, words)
    # Global options may also have been given before the command's name. All contexts share `meta`.
    earlier = context.meta.setdefault(__name__, {})
    for option in options:
        if option.is_flag or option.name not in given:
            continue
        flag, values = option.opts[0], given[option.name]
        used = values if option.multiple else values[-1:]
        if any(value not in used for value in (*earlier.get(flag, ()), *values)):
            _report_repeat(context, option)
        earlier[flag] = used


def warn(message: str) -> None:
    click.echo(f"Warning: {message}", err=True)


def _all_values(context: click.Context, options: list[click.Option], words: list[str]) -> dict[str, list[object]]:
    """Parse the words again as if every option could be repeated."""
    repeatable: list[click.Parameter] = [copy.copy(option) for option in options]
    for option in repeatable:
        option.multiple = True
    return click.Command(None, params=repeatable).make_parser(context).parse_args(list(words))[0]


def _report_repeat(context: click.Context, option: click.Option) -> None:
    flag, command = option.opts[0], context.command_path.partition(" ")[2]
    if flag in SUBJECT_OPTIONS.get(command, ()):
        raise click.UsageError(
            f"{flag} was given more than once with different values, but takes one. Nothing was done: give it once",
            context,
        )
    if option.multiple:
        warn(f"{flag} was given both before and after the command's name. Only the values after it are used.")
    else:
        warn(f"{flag} was given more than once with different values. Only the last one is used.")
