"""Builds the short help, which fits on one screen. `raftpay` alone prints it, and so does `-h` on any command.

The complete help, `--help`, is left to click.
"""

import inspect
from collections.abc import Mapping
from typing import Final

import click

# The options that `-h` shows for commands that have many. For any other command it shows all but the global options.
COMMON_OPTIONS: Final = {
    "account create": ("--no-overdraft", "--overdraft-limit", "--reference", "--metadata"),
    "account load": ("--check", "--map", "--report"),
    "transfer create": ("--id", "--reference", "--pending", "--post", "--void", "--reverse"),
    "transaction create": ("--leg", "--id", "--reference", "--pending"),
    "pay": ("--check", "--run", "--new", "--key", "--map"),
    "history": ("--from", "--to", "--limit", "--format"),
    "export": ("--to", "--until", "--from", "--identity"),
    "up": ("--nodes", "--data", "--detach", "--http-port", "--webhook"),
    "init": ("--cluster", "--node", "--backup", "--gateway", "--token"),
    "serve": ("--listen", "--workers", "--tls-cert", "--tls-key"),
    "access add": ("--role", "--accounts", "--expires", "--output"),
    "restore": ("--from", "--identity", "--dry-run", "--copy", "--before"),
    "reconcile": ("--old", "--identity", "--apply", "--dry-run"),
    "drill system": ("--seed", "--unattended", "--synchronous", "--out"),
    "bench run": ("--seconds", "--batch", "--payers", "--rate"),
    "sim": ("--seed", "--seeds", "--for", "--trace"),
}


def page(context: click.Context, lists: Mapping[str, list[tuple[str, str]]], last_line: str) -> str:
    """Return a short help page: the usage, the first paragraph of the command's help, the `lists`, and `last_line`.

    `lists` maps the title of each section to its rows, which are pairs of a name and its help.
    """
    formatter = context.make_formatter()
    context.command.format_usage(context, formatter)
    formatter.write_paragraph()
    with formatter.indentation():
        formatter.write_text(inspect.cleandoc(context.command.help or "").partition("\n\n")[0])
    for title, rows in lists.items():
        if rows:
            with formatter.section(title):
                formatter.write_dl(rows)
    formatter.write_paragraph()
    formatter.write_text(last_line)
    return formatter.getvalue().rstrip("\n")


def common_options(context: click.Context) -> list[tuple[str, str]]:
    """Return the help rows of the command's common options. A required option is always among them."""
    common = COMMON_OPTIONS.get(context.command_path.partition(" ")[2])
    rows = []
    for option in context.command.params:
        # Skip arguments, and the options that pass no value to the command: the global ones, and a drill's --operator.
        if not isinstance(option, click.Option) or not option.expose_value:
            continue
        is_common = common is None or option.required or option.opts[0] in common
        if is_common and (row := option.get_help_record(context)):
            rows.append(row)
    return rows


class ShortHelpCommand(click.Command):
    """A click command or group that also takes `-h`."""

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        return [*super().get_params(ctx), _SHORT_HELP_OPTION]

    def short_page(self, context: click.Context) -> str:
        last_line = f"`{context.command_path} --help` has the details and all options."
        return page(context, {"Common options": common_options(context)}, last_line)


class NoCommandError(click.exceptions.NoArgsIsHelpError):
    """The usage error of a call without arguments, which shows the short help."""

    def format_message(self) -> str:
        assert isinstance(self.ctx.command, ShortHelpCommand)
        return self.ctx.command.short_page(self.ctx)


def _show_short_help(context: click.Context, _option: click.Parameter, is_given: bool) -> None:
    if is_given and not context.resilient_parsing:
        assert isinstance(context.command, ShortHelpCommand)
        click.echo(context.command.short_page(context))
        context.exit()


_SHORT_HELP_OPTION: Final = click.Option(
    ["-h"],
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_show_short_help,
    help="Show the short help and exit.",
)
