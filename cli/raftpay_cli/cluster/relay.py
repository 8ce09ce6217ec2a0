"""The `raftpay relay` commands, which run and control the relay (raftpay.relay) of events to webhooks and NATS.

An *endpoint* is one webhook or NATS stream in the relay's TOML file. Its *position* says up to which event it has been
served. The commands skip, replay, resume and forget *steer* an endpoint: they send their request to the cluster, not to
a relay, so they work from any host.
"""

import asyncio
import contextlib
import signal
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import click
import msgspec
from click.shell_completion import CompletionItem

from raftpay.client import AsyncClient
from raftpay.errors import ConfigError, NotCommitted
from raftpay.model.protocol import Operations, SteerRelayRequest
from raftpay.model.protocol.relays import EndpointInfo
from raftpay.relay import endpoints
from raftpay.relay.relay import Relay, send_test, sender_of, serving_metrics
from raftpay.support.log import BackgroundHandler, log_through
from raftpay_cli.command import DefaultCommandGroup, global_options, log_format_option, pass_settings
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger_client import open_client
from raftpay_cli.output import emit, format_duration, format_time_s, say, table
from raftpay_cli.parts import Table
from raftpay_cli.settings import CliSettings
from raftpay_cli.times import parse_time_ns

_STDERR_FD = 2
_file_argument = click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
_endpoint_argument = click.argument("endpoint")


class RelayGroup(DefaultCommandGroup):
    default_command = "run"

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, allowing global options before the subcommand or file.

        If the first argument names both a subcommand and a valid relay file, run that file.
        """
        # Move leading global options to the end, so that the subcommand or file comes first. A flag is one word, and
        # so is `--option=value`. Any other option is two.
        words_by_option = {option.opts[0]: 1 if getattr(option, "is_flag", False) else 2 for option in self.params}
        index = 0
        while index < len(args) and args[index].partition("=")[0] in words_by_option:
            index += words_by_option.get(args[index], 1)
        args = args[index:] + args[:index]
        # If the name occurs twice, as in `relay run run`, the first is the subcommand and the second is the file.
        if args and args[0] in self.commands and args[0] not in args[1:]:
            with contextlib.suppress(ConfigError):
                endpoints.load(Path(args[0]))
                args = [self.default_command, *args]
        return super().parse_args(ctx, args)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete a subcommand, or else FILE. A shell cannot offer both at once."""
        return super().shell_complete(ctx, incomplete) or [CompletionItem(incomplete, type="file")]


@click.group(cls=RelayGroup, params=global_options(), subcommand_metavar="FILE | COMMAND …")
def relay() -> None:
    """Send the ledger's events to the webhooks and NATS streams in FILE: in order, and at least once.

    \b
    [webhook.shop]
    url = "https://shop.example/raftpay"
    secret_file = "shop.secret"
    after = "end"  # or "start", for the whole history
    kinds = ["transfer.*", "hold.posted"]

    `raftpay relay FILE` is short for `raftpay relay run FILE`. The commands that steer an endpoint work from any host,
    need the role `admin`, and are logged in the ledger.
    """


def _client(settings: CliSettings) -> AsyncClient:
    addresses = settings.configured_addresses()
    return AsyncClient(addresses, deadline_s=settings.deadline_s, certificate=settings.certificate())


@relay.command()
@_file_argument
@click.option("--metrics", metavar="HOST:PORT", help="Serve /metrics and /healthz here, without TLS or a token.")
@click.option("--allow-copy", is_flag=True, help="Also send from a test copy. Receivers cannot tell the difference.")
@log_format_option
@pass_settings
def run(settings: CliSettings, file: Path, metrics: str | None, allow_copy: bool, log_format: str) -> int:
    """Run a relay for the endpoints in FILE.

    The relay needs the role `reader`, and retries for ever. If its token was added `--with relay`, the cluster stores
    each endpoint's position, and a second relay with the same file and token waits to take over. SIGHUP reloads secrets
    and certificates. SIGTERM or Ctrl-C stops the relay once the requests in flight are answered. It exits with 1 if its
    token is refused, or if no endpoint can go on after a restore.
    """
    # Ignore SIGHUP until the relay has its handler, or an early reload would kill the process.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    configured = endpoints.load(file)

    async def serve() -> None:
        async with _client(settings) as client:
            running = Relay(client, configured, file.parent, allows_copy=allow_copy)
            async with serving_metrics(metrics, running.followers) if metrics else contextlib.nullcontext():
                task = asyncio.create_task(running.run())
                loop = asyncio.get_running_loop()
                loop.add_signal_handler(signal.SIGHUP, running.reload)
                for number in (signal.SIGINT, signal.SIGTERM):
                    loop.add_signal_handler(number, task.cancel)
                with contextlib.suppress(asyncio.CancelledError):
                    await task

    handler = BackgroundHandler(_STDERR_FD)
    log_through(handler, is_json=log_format == "json")
    try:
        asyncio.run(serve())
    finally:
        handler.wait_written()
    return ExitCode.OK


@relay.command()
@pass_settings
def status(settings: CliSettings) -> int:
    """Show each endpoint's lag and last error.

    Exits with 1 if any endpoint is failing, blocked or stopped, or has no running relay.
    """
    with open_client(settings) as client:
        node_status = client.status()
        # `is_ready` is true only on a leader that serves requests. With --local, the user wants this node's own view.
        if not node_status.is_ready and node_status.leader_address and not settings.is_local:
            # A follower may lack the latest report, so ask the leader. If it is unreachable, use the follower's answer.
            with contextlib.suppress(NotCommitted):
                node_status = client.status(address=node_status.leader_address)
    if not node_status.is_ready:
        say(f"This is from {node_status.name}, which does not lead: it may lack the latest reports.")
    endpoints = node_status.relays
    emit(
        {"endpoints": msgspec.to_builtins(endpoints)},
        is_json=settings.is_json,
        table=lambda: _endpoint_tables(endpoints),
    )
    return ExitCode.OK if all(endpoint.state == "ok" for endpoint in endpoints) else ExitCode.REFUSED


def _endpoint_tables(endpoints: list[EndpointInfo]) -> Iterator[Table | str]:
    if not endpoints:
        yield "No relay has reported to this cluster. That needs a token added `--with relay`, and all nodes upgraded."
        return
    # Endpoints that share a name are shown by their ids.
    count_by_name = Counter(endpoint.name for endpoint in endpoints)
    names = {endpoint.id: endpoint.name if count_by_name[endpoint.name] == 1 else endpoint.id for endpoint in endpoints}
    numbers = "events behind", "lag", "reported"
    shown = table("endpoint", "state", *numbers, "host", "token", right=numbers, whole=["endpoint"])
    for endpoint in endpoints:
        lags = f"{endpoint.lag_events:,}", format_duration(endpoint.lag_s), f"{format_duration(endpoint.silent_s)} ago"
        shown.add_row(names[endpoint.id], endpoint.state, *lags, endpoint.host, endpoint.owner)
    yield shown
    for endpoint in endpoints:
        if endpoint.error:
            what = f"event {endpoint.event}" if endpoint.event else "last error"
            yield f"{names[endpoint.id]}: {what} at {format_time_s(endpoint.error_time)} UTC: {endpoint.error}"


def _steer(settings: CliSettings, request: SteerRelayRequest, result: str) -> int:
    """Send a request about an endpoint to the cluster, and print the endpoint's name followed by the words `result`."""

    async def ask() -> str:
        async with _client(settings) as client:
            return await client._ask(Operations.steer_relay, request)

    # The reply is the endpoint's id: its name, "@" and a short hash.
    endpoint_id = asyncio.run(ask())
    # From here on the command exits with 0 even if printing fails, so that a script does not repeat the request.
    settings.mark_done(done := f"{endpoint_id.partition('@')[0]} {result}.")
    emit({"endpoint": endpoint_id, "action": request.action}, is_json=settings.is_json, table=lambda: [done])
    return ExitCode.OK


@relay.command()
@_endpoint_argument
@click.argument("event")
@pass_settings
def skip(settings: CliSettings, endpoint: str, event: str) -> int:
    """Skip one event, and continue with the next.

    EVENT is the event's cursor, as `raftpay relay status` shows it. ENDPOINT will not get the event unless you replay
    it.
    """
    return _steer(settings, SteerRelayRequest("skip", endpoint, event), f"will go on without {event}")


@relay.command()
@_endpoint_argument
@click.option("--from", "begin", required=True, metavar="DATE", help="A day or an instant: 2026-01-01T09:00+01:00.")
@pass_settings
def replay(settings: CliSettings, endpoint: str, begin: str) -> int:
    """Send all events since a given time again.

    The events keep their cursors, so a receiver that does not drop duplicates handles them twice. An endpoint that has
    not reached that time yet stays where it is.
    """
    since = parse_time_ns(begin)
    result = f"will get the events since {format_time_s(since)} UTC again"
    return _steer(settings, SteerRelayRequest("replay", endpoint, time=since), result)


@relay.command()
@_endpoint_argument
@pass_settings
def resume(settings: CliSettings, endpoint: str) -> int:
    """Retry an endpoint now, even if it was stopped by an HTTP 410 reply."""
    return _steer(settings, SteerRelayRequest("resume", endpoint), "will be tried again")


@relay.command()
@_endpoint_argument
@pass_settings
def forget(settings: CliSettings, endpoint: str) -> int:
    """Remove a retired endpoint from the cluster.

    The cluster forgets how far the endpoint has got. If a relay serves the endpoint again and has no copy of that
    position in its folder, it starts over at the endpoint's `after` setting.
    """
    return _steer(settings, SteerRelayRequest("forget", endpoint), "is forgotten")


@relay.command()
@_file_argument
@_endpoint_argument
@pass_settings
def test(settings: CliSettings, file: Path, endpoint: str) -> int:
    """Send a `relay.test` event to an endpoint of FILE.

    The command needs no cluster, and does not change the endpoint's position. Exits with 1 if the endpoint does not
    confirm the event.
    """
    configured = endpoints.load(file)
    # Accept the full name, such as "webhook.shop", or only "shop".
    names = [name for name in configured.by_name if endpoint in (name, name.partition(".")[2])]
    if len(names) != 1:
        raise ConfigError(f"endpoint: found {endpoint!r}, expected one of {', '.join(configured.by_name)}")
    try:
        asyncio.run(send_test(sender_of(configured, names[0], file.parent)))
    except endpoints.DeliveryError as error:
        say(f"{names[0]} has not confirmed the test event: {error}")
        return ExitCode.REFUSED
    emit({"endpoint": names[0]}, is_json=settings.is_json, table=lambda: [f"{names[0]} has confirmed the test event."])
    return ExitCode.OK
