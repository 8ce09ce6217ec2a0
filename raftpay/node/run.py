"""Runs a node as a process: logging, signals, the event loop, and how it ends. Called by `raftpay node run`.

The first SIGTERM or SIGINT stops the node gracefully, the second at once. SIGHUP makes it read new certificates. Fatal
errors are raised to the caller, who prints the message and chooses the exit code.
"""

import asyncio
import contextlib
import ctypes
import gc
import logging
import os
import resource
import signal
import sys
from collections.abc import Callable
from typing import Any, Final

from raftpay.config import ClusterConfig
from raftpay.errors import ConfigError, EngineStoppedError, RaftpayError
from raftpay.log import log_line, log_to
from raftpay.node.node import Node
from raftpay.node.systemd import tell_started

logger = logging.getLogger("raftpay.node")

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
# A shell reports a process ended by a signal as 128 plus its number; so does our exit after a second signal.
_SIGNALLED: Final = 128
# mallopt(3): blocks from this size on are allocated by mmap, and up to so much free memory is kept for smaller ones.
# Setting them stops glibc from raising them by itself.
_M_MMAP_THRESHOLD: Final = -3
_LARGE_BYTES: Final = 12 << 20
_M_TRIM_THRESHOLD: Final = -1
_KEPT_BYTES: Final = 64 << 20
# One heap for all threads, so that each can use what another has freed.
_M_ARENA_MAX: Final = -8


async def run_node(config: ClusterConfig, name: str) -> None:
    """Run a node until it is told to stop. Returns after a graceful stop.

    Raises ConfigError (configuration, ports, python -O), StorageError (the data directory or the disk) and
    EngineStoppedError (the node must not go on); by then everything is closed.
    """
    if not __debug__:
        raise ConfigError(
            "this Python runs without asserts (-O or PYTHONOPTIMIZE), which the ledger needs as checks. "
            "Start it without the option"
        )
    config.node(name)
    handler = log_to(sys.stderr)
    try:
        await _run(config, name)
    finally:
        logging.getLogger("raftpay").removeHandler(handler)


def run_node_process(config: ClusterConfig, name: str) -> None:
    """Run a node as this process's only work, on uvloop if installed. Raises the same as `run_node`."""
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        runner.run(run_node(config, name))


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop  # noqa: PLC0415  missing on some platforms; they use asyncio's own loop
    except ImportError:
        return None
    return uvloop.new_event_loop


async def _run(config: ClusterConfig, name: str) -> None:
    loop = asyncio.get_running_loop()
    broken: asyncio.Future[Exception] = loop.create_future()
    loop.set_exception_handler(lambda _, context: _note_bug(broken, context))
    stop = _listen_to_signals(loop)
    # Most objects from here on are ledger data without cycles. Scanning all of them every few thousand new objects
    # would block the loop for longer the more there are.
    gc.freeze()
    gc.set_threshold(50_000, 50, 1_000)
    keep_memory()
    allow_files()
    node = await Node.start(config, name)
    if node.tls is not None:
        loop.add_signal_handler(signal.SIGHUP, node.renew_certificates)
    tell_started(loop)
    failed = asyncio.create_task(node.wait_failed(), name="wait for a failure")
    ends: list[asyncio.Future[Any]] = [stop, broken, failed]  # Any: their results differ in type
    await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
    if stop.done() and not broken.done() and not failed.done():
        failed.cancel()
        await node.stop()
        return
    error = broken.result() if broken.done() else failed.result()
    failed.cancel()
    log_line(logger, logging.CRITICAL, "the node stops: it must not go on", node=name, error=str(error))
    await node.close()
    if isinstance(error, RaftpayError):
        raise error
    raise EngineStoppedError(f"node {name} stopped itself: {type(error).__name__}: {error}") from error


def keep_memory() -> None:
    """Keep freed blocks of the size of a log entry, or of a segment that is sealed: they are needed again soon, and
    fresh pages from the system cost more than what is done with them. Larger ones are returned.
    """
    # Missing with other C libraries; that only costs memory.
    with contextlib.suppress(OSError, AttributeError):
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, _LARGE_BYTES)
        mallopt(_M_TRIM_THRESHOLD, _KEPT_BYTES)
        mallopt(_M_ARENA_MAX, 1)


def allow_files() -> None:
    """Raise the limit of open files as far as the system lets us.

    Shells often allow 1,024. `connections_max` clients would use them up, and the journal could open no segment.
    """
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def _listen_to_signals(loop: asyncio.AbstractEventLoop) -> "asyncio.Future[None]":
    """A future that completes at the first signal; the second ends the process at once, which a node survives."""
    stop: asyncio.Future[None] = loop.create_future()

    def received(number: signal.Signals) -> None:
        if stop.done():
            log_line(logger, logging.WARNING, "stopping at once", signal=number.name)
            os._exit(_SIGNALLED + number)
        log_line(logger, logging.INFO, "stopping", signal=number.name)
        stop.set_result(None)

    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, received, number)
    return stop


# Any: asyncio's own description of the error.
def _note_bug(broken: "asyncio.Future[Exception]", context: dict[str, Any]) -> None:
    """An unhandled exception is a bug of ours: the node stops rather than continue with it.

    Errors of single connections are not; asyncio reports some of them here. An exception from one of our own callbacks
    comes with its handle, and is a bug whatever its type.
    """
    error = context.get("exception")
    if isinstance(error, OSError) and "handle" not in context:
        log_line(logger, logging.WARNING, "connection error", error=str(error))
        return
    if not isinstance(error, Exception):
        error = EngineStoppedError(str(context.get("message")))
    logger.critical("unhandled error: %s", context.get("message"), exc_info=error)
    if not broken.done():
        broken.set_result(error)
