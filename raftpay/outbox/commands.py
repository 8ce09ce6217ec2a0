"""An operator's commands for an outbox. They use argparse, so that Django's management command can share them."""

import asyncio
import contextlib
import sys
from argparse import ArgumentParser
from collections.abc import Callable, Mapping
from datetime import datetime
from pkgutil import resolve_name
from typing import Any

from raftpay import RaftpayError, to_datetime
from raftpay.outbox.api import AsyncOutboxBase, OutboxBase, run_blocking
from raftpay.outbox.checking import CheckReport
from raftpay.outbox.entries import BACKLOG_S_MAX, OutboxEntry, OutboxError
from raftpay.outbox.store import result_of

type _AnyOutbox = OutboxBase[Any] | AsyncOutboxBase[Any]


def add_commands(parser: ArgumentParser) -> None:
    commands = parser.add_subparsers(dest="command", required=True)

    def command(name: str, text: str) -> ArgumentParser:
        return commands.add_parser(name, help=text, description=text)

    command("run", "Be a worker. Run at least one. It is safe to kill at any moment.")
    command("health", "Show the backlog. Exit with 1 if anything needs a person.")
    check = command("check", "Compare the entries and balances with the ledger. Exit with 1 if they differ.")
    check.add_argument("--since", type=datetime.fromisoformat, metavar="TIME", help="Such as 2027-01-31T00:00Z.")
    command("missing", "After a loss, list the requests that were carried out and are not in the ledger.")
    resolve = command("resolve-loss", "After a loss, repeat the missing requests that you do not give up, and go on.")
    for option, metavar, text in (
        ("--give-up", "NAME", "The id of a request or an account that must stay out. A final * matches many."),
        ("--include", "ID", "A payment that may have depended on a mistake, and is still owed."),
        ("--unaffected", "ACCOUNT", "An account whose later payments did not depend on the mistakes."),
    ):
        resolve.add_argument(option, action="append", default=[], metavar=metavar, help=f"{text} Repeatable.")
    resolve.add_argument("--no-mistake", action="store_true", help="Give up only what has been named already.")
    set_aside = command("set-aside", "Move a failing entry to review, so that the later entries of its key go on.")
    set_aside.add_argument("number", type=int, help="The entry's number, as `health` shows it.")
    command("review", "List the entries in review, each with its number, id, result, time and request.")
    settle = command("resolve", "Give entries in review their final state. This pays nothing, and runs no handler.")
    settle.add_argument("state", choices=("done", "cancelled"), help="Whether the ledger has carried them out.")
    settle.add_argument("numbers", type=int, nargs="+", metavar="NUMBER", help="As `review` shows it.")
    unsubscribe = command("unsubscribe", "Let events pass that only a removed handler wants. Deploy the removal first.")
    unsubscribe.add_argument("handler", help="The handler's name, as `health` shows it, or a prefix of balances.")


def execute(name: str, options: Mapping[str, Any], write: Callable[[str], object]) -> int:
    """Run a parsed command on the outbox with this import name, and return the exit code."""
    try:
        outbox = _find(name)
        with contextlib.suppress(KeyboardInterrupt):
            work = _execute(outbox, options, write)
            return asyncio.run(work) if isinstance(outbox, AsyncOutboxBase) else run_blocking(work)
    except RaftpayError as error:
        sys.stderr.write(f"error: {error}\n")
        return 2
    return 130


def _find(name: str) -> _AnyOutbox:
    try:
        outbox = resolve_name(name)
    except (ImportError, AttributeError, ValueError) as error:
        raise OutboxError(f"cannot import {name} ({error}). Name the outbox as in shop.payments:outbox") from error
    if not isinstance(outbox, OutboxBase | AsyncOutboxBase):
        raise OutboxError(f"{name} is a {type(outbox).__name__}, expected an outbox, as in shop.payments:outbox")
    return outbox


async def _execute(outbox: _AnyOutbox, options: Mapping[str, Any], write: Callable[[str], object]) -> int:
    try:
        match options["command"]:
            case "run":
                await result_of(outbox.run())
            case "health":
                return await _show_health(outbox, write)
            case "check":
                return _show_check(await result_of(outbox.check(options["since"])), write)
            case "missing":
                for entry in await result_of(outbox.missing()):
                    write(f"{entry.request_id}\t{to_datetime(entry.ledger_time).isoformat()}\t{entry.body}")
            case "resolve-loss":
                names = {name: options[name] for name in ("give_up", "include", "unaffected")}
                if not (options["no_mistake"] or any(names.values())):
                    raise OutboxError("name what must stay out with --give-up, or say --no-mistake")
                pause = await result_of(outbox.resolve_loss(**names))
                write(f"The outbox is still paused. {pause}" if pause else "The outbox is not paused any more.")
                return 1 if pause else 0
            case "set-aside":
                entry = await result_of(outbox.set_aside(options["number"]))
                write(f"{_name_of(entry)} has the state {entry.state}. Look in the ledger whether it was carried out.")
            case "review":
                await _list_reviews(outbox, write)
            case "resolve":
                for number in options["numbers"]:
                    entry = await result_of(outbox.resolve(number, options["state"]))
                    write(f"{_name_of(entry)} has the state {entry.state}. Its handler was not run for that.")
            case "unsubscribe":
                name = options["handler"]
                kinds = ", ".join(await result_of(outbox.unsubscribe(name))) or "nothing that this program lacks"
                write(f"The handler {name} was subscribed to {kinds}. No event waits for that any more.")
        return 0
    except RaftpayError:
        raise
    except Exception as error:
        # The database's driver has errors of its own, and the exit code 1 is for an outbox that could be read.
        raise OutboxError(f"{type(error).__name__}: {error}") from error
    finally:
        await result_of(outbox.close())


async def _show_health(outbox: _AnyOutbox, write: Callable[[str], object]) -> int:
    health = await result_of(outbox.health())
    if health.pause:
        write(f"The outbox is paused. {health.pause}")
    age = f" The oldest has waited for {health.oldest_s:,.0f} s." if health.waiting else ""
    write(f"Waiting entries: {health.waiting:,}.{age}")
    if health.oldest_s > BACKLOG_S_MAX and not health.pause:
        write("That is too long. Check that a worker runs, and reaches the ledger.")
    for entry in health.failing:
        write(f"{_name_of(entry)} has failed in attempt {entry.attempts}: {entry.error}")
    if health.review:
        write(f"Entries in review: {health.review:,}. The command `review` lists them.")
    if health.stalled:
        write(f"The ledger's events are not handled. {health.stalled}")
    return 0 if health.is_ok else 1


def _show_check(report: CheckReport, write: Callable[[str], object]) -> int:
    for difference in report.differences:
        write(f"{difference.kind}\t{difference.id}\t{difference.detail}")
    compared = f"{report.entry_count:,} entries and {len(report.balances):,} balances"
    write(f"Compared {compared}. Differences: {len(report.differences):,}.")
    return 1 if report.differences else 0


async def _list_reviews(outbox: _AnyOutbox, write: Callable[[str], object]) -> None:
    after = 0
    while page := await result_of(outbox.in_review(after)):
        for entry in page:
            added = to_datetime(entry.added_at).isoformat()
            write(f"{entry.number}\t{entry.request_id}\t{entry.result}\t{added}\t{entry.body}")
        after = page[-1].number


def _name_of(entry: OutboxEntry) -> str:
    return f"Entry {entry.number} ({entry.request_id})"
