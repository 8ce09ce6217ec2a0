"""`raftpay relay`: the ledger's events to webhooks and NATS. raftpay.relay does the work."""

import asyncio
import contextlib
import signal
from pathlib import Path

import click

from raftpay.client import AsyncClient
from raftpay.log import BackgroundHandler, log_through
from raftpay.relay import endpoints
from raftpay.relay.relay import relay as run_relay
from raftpay_cli.command import Command, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.settings import Settings


@click.command(cls=Command)
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@pass_settings
def relay(settings: Settings, file: Path) -> int:
    """Send the ledger's events to the webhooks and NATS streams in FILE: in order, and at least once.

    \b
    [webhook.shop]
    url = "https://shop.example/raftpay"
    secret_file = "shop.secret"
    after = "end"  # or "start", for the whole history
    kinds = ["transfer.*", "hold.posted"]

    It needs the role `reader`, keeps its positions in relay-positions/ beside FILE, and retries for ever. SIGTERM or
    Ctrl-C stops it. It exits with 1 if its token is refused, or if the ledger was restored with loss.
    """
    configured = endpoints.load(file)
    addresses = list(settings.named_addresses().values())

    async def run() -> None:
        async with AsyncClient(addresses, deadline_s=settings.deadline_s, certificate=settings.certificate()) as client:
            task = asyncio.create_task(run_relay(client, configured, file.parent))
            for number in (signal.SIGINT, signal.SIGTERM):
                asyncio.get_running_loop().add_signal_handler(number, task.cancel)
            with contextlib.suppress(asyncio.CancelledError):
                await task

    handler = BackgroundHandler(2)
    log_through(handler)
    try:
        asyncio.run(run())
    finally:
        handler.wait_written()
    return ExitCode.OK
