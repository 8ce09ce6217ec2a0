"""An operator's commands for an outbox. They use argparse, so that Django's management command can share them."""

import asyncio
import contextlib
import sys
from argparse import ArgumentParser
from collections.abc import Callable, Mapping
from pkgutil import resolve_name
from typing import Any

from raftpay import RaftpayError, to_datetime
from raftpay.outbox.api import AsyncOutboxBase, OutboxBase, run_blocking
from raftpay.outbox.entries import OutboxEntry, OutboxError
from raftpay.outbox.store import result_of

type _AnyOutbox = OutboxBase[Any] | AsyncOutboxBase[Any]


def add_commands(parser: ArgumentParser) -> None:
    commands = parser.add_subparsers(dest="command", required=True)

    def command(name: str, text: str) -> ArgumentParser:
        return commands.add_parser(name, help=text, description=text)

    command("run", "Be a worker. Run at least one. It is safe to kill at any moment.")
    command("health", "Show the backlog. Exit with 1 if the outbox is paused or an entry is failing.")
    command("missing", "After a loss, list the requests that were carried out and are not in the ledger.")
    resolve = command("resolve-loss", "After a loss, repeat the missing requests that you do not give up, and go on.")
    choice = resolve.add_mutually_exclusive_group(required=True)
    choice.add_argument(
        "--give-up",
        action="append",
        metavar="NAME",
        help="The id of a request or an account that must stay out. A final * matches many. Repeat it for each name.",
    )
    choice.add_argument("--no-mistake", action="store_true", help="Give up only what `raftpay reconcile` left out.")
    set_aside = command("set-aside", "Move a failing entry to review, so that the later entries of its key go on.")
    set_aside.add_argument("number", type=int, help="The entry's number, as `health` shows it.")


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
            case "missing":
                for entry in await result_of(outbox.missing()):
                    write(f"{entry.request_id}\t{to_datetime(entry.ledger_time).isoformat()}\t{entry.body}")
            case "resolve-loss":
                pause = await result_of(outbox.resolve_loss(give_up=options["give_up"] or []))
                write(f"The outbox is still paused. {pause}" if pause else "The outbox is not paused any more.")
                return 1 if pause else 0
            case "set-aside":
                entry = await result_of(outbox.set_aside(options["number"]))
                write(f"{_name_of(entry)} has the state {entry.state}. Look in the ledger whether it was carried out.")
        return 0
    finally:
        await result_of(outbox.close())


async def _show_health(outbox: _AnyOutbox, write: Callable[[str], object]) -> int:
    health = await result_of(outbox.health())
    if health.pause:
        write(f"The outbox is paused. {health.pause}")
    age = f" The oldest has waited for {health.oldest_s:,.0f} s." if health.waiting else ""
    write(f"Waiting entries: {health.waiting:,}.{age}")
    for entry in health.failing:
        write(f"{_name_of(entry)} has failed in attempt {entry.attempts}: {entry.error}")
    return 1 if health.pause or health.failing else 0


def _name_of(entry: OutboxEntry) -> str:
    return f"Entry {entry.number} ({entry.request_id})"
