"""A relay's /metrics, in the text format of Prometheus, and /healthz."""

import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Final

from aiohttp import web

from raftpay.addresses import split_address
from raftpay.errors import ConfigError
from raftpay.relay.follower import EndpointFollower


def _lag_s(follower: EndpointFollower) -> float:
    since = follower.position.progress.waiting_since
    return max(0.0, round(time.time() - since / 1e9, 3)) if since else 0.0


_METRICS: Final[dict[str, tuple[str, Callable[[EndpointFollower], float]]]] = {
    "sending": ("1 if this relay has the endpoint's lease.", lambda one: one.position.is_held),
    "lag_seconds": ("The age of the oldest event that is not confirmed.", _lag_s),
    "failing": (
        "1 while an event is retried, or the endpoint is stopped.",
        lambda one: bool(one.position.progress.event) or one.position.progress.is_stopped,
    ),
    "events_total": ("Events that the endpoint has confirmed.", lambda one: one.delivery.confirmed),
    "failures_total": ("Attempts that have failed.", lambda one: one.delivery.failures),
}


def _lines(followers: Sequence[EndpointFollower]) -> Iterator[str]:
    for short, (meaning, measure) in _METRICS.items():
        name = f"raftpay_relay_{short}"
        yield f"# HELP {name} {meaning}\n# TYPE {name} {'counter' if name.endswith('_total') else 'gauge'}\n"
        yield from (f'{name}{{endpoint="{one.name}"}} {float(measure(one))}\n' for one in followers)


@contextlib.asynccontextmanager
async def serving_metrics(address: str, followers: Sequence[EndpointFollower]) -> AsyncIterator[None]:
    """Raises ConfigError."""

    async def answer(request: web.Request) -> web.Response:
        return web.Response(text="".join(_lines(followers)) if request.path == "/metrics" else "ok\n")

    application = web.Application()
    application.add_routes([web.get("/metrics", answer), web.get("/healthz", answer)])
    runner = web.AppRunner(application, access_log=None, shutdown_timeout=1.0)
    await runner.setup()
    try:
        try:
            await web.TCPSite(runner, *split_address(address)).start()
        except (OSError, ValueError) as error:
            raise ConfigError(f"--metrics: cannot listen on {address!r} ({error}); give a free HOST:PORT") from error
        yield
    finally:
        await runner.cleanup()
