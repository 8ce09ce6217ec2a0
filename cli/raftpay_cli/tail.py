"""`raftpay tail`: the ledger's events, one a line, as they happen."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from raftpay.client import Client
from raftpay.client.cursor_file import save_cursor, saved_cursor
from raftpay.errors import NotCommitted
from raftpay.ledger import Change, ChangePage
from raftpay_cli.amounts import show
from raftpay_cli.command import Command, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger import open_client, record_value
from raftpay_cli.metadata import words_of
from raftpay_cli.output import json_text, moment, say
from raftpay_cli.periods import nanoseconds
from raftpay_cli.settings import Settings
from raftpay_cli.streams import printable, problem_with

_WAIT_S: Final = 60.0


@click.command(cls=Command)
@click.option(
    "--after",
    metavar="CURSOR|start|end",
    help="Begin after this cursor, with the ledger's first event, or now.  [default: end; with --no-follow, start]",
)
@click.option("--from", "begin", metavar="DATE", help="Begin at this day or instant instead: 2026-01-01T09:00+01:00.")
@click.option(
    "--cursor-file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Keep the cursor in FILE. If FILE exists, resume there instead of at --after.",
)
@click.option("--no-follow", is_flag=True, help="Stop at the end instead of waiting for more.")
@pass_settings
def tail(settings: Settings, after: str | None, begin: str | None, cursor_file: Path | None, no_follow: bool) -> int:
    """Print the ledger's events in order, one a line, and wait for more.

    It continues over failovers and outages, and says on stderr where it stopped. With --json each line is a JSON
    document, with the event's cursor and the balances after it.

    \b
    raftpay tail
    raftpay tail --after start --json --cursor-file events.cursor >> events.jsonl

    After a crash, the last lines before the saved cursor may be printed again: skip them by their sequence number.
    """
    if after is not None and begin is not None:
        raise click.UsageError("--after and --from cannot be combined")
    after = after if begin is None else f"@{nanoseconds(begin)}"
    cursor = (cursor_file and saved_cursor(cursor_file)) or (
        ("start" if no_follow else "end") if after is None else after
    )
    with open_client(settings, follows_switch=True) as client:
        try:
            for page in _pages(client, cursor, follow=not no_follow):
                lines = (json_text(_value(one)) if settings.is_json else printable(_line(one)) for one in page.items)
                sys.stdout.write("".join(f"{line}\n" for line in lines))
                if problem_with(sys.stdout) is not None:
                    break
                if cursor_file is not None and page.cursor != cursor:
                    save_cursor(cursor_file, page.cursor)
                cursor = page.cursor
        except KeyboardInterrupt:
            return ExitCode.INTERRUPTED
        finally:
            if cursor_file is None and cursor not in (after, "start", "end"):
                say(f"To continue: --after {cursor}")
    return ExitCode.OK


def _pages(client: Client, after: str, *, follow: bool) -> Iterator[ChangePage]:
    # The first request is not repeated, so that a wrong address is an error.
    page, is_out = client.changes_page(after), False
    yield page
    while follow or not page.is_end:
        try:
            page = client.changes_page(page.cursor, wait_s=_WAIT_S if follow and not is_out else 0.0)
        except NotCommitted as error:
            if not follow:
                raise
            if not is_out:
                say(f"No node answers; still trying. {error.args[0]}")
            is_out = True
        else:
            if is_out:
                say("The cluster answers again.")
            is_out = False
            yield page


def _value(change: Change) -> dict[str, Any]:  # Any: what json carries
    records = {"transfer": change.transfer, "account": change.account, "transaction": change.transaction}
    value = {**msgspec.structs.asdict(change), "balances": msgspec.to_builtins(change.balances)}
    return value | {name: record_value(record) for name, record in records.items() if record is not None}


def _line(change: Change) -> str:
    words = [moment(change.time), str(change.sequence), f"{change.kind:20}", *_about(change)]
    return "  ".join([*filter(None, words), *([f"by {change.by}"] if change.by else [])])


def _about(change: Change) -> list[str]:
    if (one := change.transfer) is not None:
        moved = f"{one.debit_account} -> {one.credit_account}  {show(one.amount, one.currency)}"
        return [one.id, moved, one.target_id and f"of {one.target_id}", one.reference, words_of(one.metadata)]
    if (whole := change.transaction) is not None:
        return [
            whole.id,
            f"legs: {len(whole.legs)}",
            whole.reverses and f"of {whole.reverses}",
            words_of(whole.metadata),
        ]
    if (opened := change.account) is not None:
        return [opened.id, opened.currency, opened.reference, words_of(opened.metadata)]
    limit = "" if change.overdraft_limit is None else show(change.overdraft_limit, change.currency)
    return [change.account_id, limit, words_of(change.metadata or {}), change.act]
