"""Tells systemd that the node has started, and from then on that its event loop turns: see sd_notify(3).

Does nothing if the process was started otherwise.

Runs a node as a process: logging, signals, the event loop, and how it ends. Called by `raftpay node run`.

The first SIGTERM or SIGINT stops the node gracefully, the second at once. SIGHUP makes it read new certificates;
SIGUSR1, SIGUSR2 and SIGPIPE do nothing. Fatal errors are raised to the caller, who prints the message and chooses the
exit code.
"""

import asyncio
import contextlib
import ctypes
import dataclasses
import gc
import logging
import os
import select
import signal
import socket
from collections.abc import Callable
from typing import Any, Final

from raftpay.config import ClusterConfig, address_complaint
from raftpay.errors import ConfigError, EngineStoppedError, RaftpayError, StorageError
from raftpay.log import BackgroundHandler, log_line, log_through
from raftpay.server.data_watch import DataWatch
from raftpay.server.host_stats import memory_free_bytes
from raftpay.server.node import Node
from raftpay.storage.directory import DirectorySwap
from raftpay.storage.directory_watch import check_files_are_back
from raftpay.wire.limits import clients_max, raise_file_limit

logger = logging.getLogger("raftpay.node")


def notify_systemd_started(loop: asyncio.AbstractEventLoop) -> None:
    """Call this once the node listens. If the unit has a WatchdogSec, systemd restarts a node whose loop hangs."""
    if path := os.environ.get("NOTIFY_SOCKET"):
        _notify_systemd(path, "READY=1")
        # systemd recommends to report twice as often as it expects.
        if interval_s := int(os.environ.get("WATCHDOG_USEC", "0")) / 2e6:
            _feed_watchdog(loop, path, interval_s)


def _feed_watchdog(loop: asyncio.AbstractEventLoop, path: str, interval_s: float) -> None:
    _notify_systemd(path, "WATCHDOG=1")
    loop.call_later(interval_s, _feed_watchdog, loop, path, interval_s)


def _notify_systemd(path: str, message: str) -> None:
    """A path that begins with @ is in the abstract namespace."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as out:
        # The node never waits for systemd.
        out.setblocking(False)
        try:
            out.connect(path.replace("@", "\0", 1) if path.startswith("@") else path)
            out.send(message.encode())
        except OSError as error:
            log_line(logger, logging.WARNING, "could not notify systemd", state=message, error=str(error))


STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
# By default they end a process, and log rotation sends them. Python ignores SIGPIPE and SIGXFSZ by itself.
_HARMLESS_SIGNALS: Final = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
_STDERR: Final = 2
# A stop that was asked for twice hardly waits for the log.
_LAST_LINE_S: Final = 0.2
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

# Called on the loop once the node takes part in its cluster.
OnStart = Callable[[Node], None] | None


async def run_node(
    config: ClusterConfig, name: str, *, on_start: OnStart = None, metrics: str = "", logs_json: bool = False
) -> None:
    """Run a node until it is told to stop. Returns after a graceful stop.

    metrics: replaces that address of the cluster file.

    Raises ConfigError (configuration, ports, python -O), StorageError (the data directory or the disk) and
    EngineStoppedError (the node must not go on); by then everything is closed.
    """
    if not __debug__:
        raise ConfigError(
            "this Python runs without asserts (-O or PYTHONOPTIMIZE), which the ledger needs as checks. "
            "Start it without the option"
        )
    own = config.node(name)
    if metrics:
        if complaint := address_complaint(metrics, has_tls=True, is_dialled=False):
            raise ConfigError(f"--metrics: {complaint}")
        config = dataclasses.replace(config, nodes={**config.nodes, name: dataclasses.replace(own, metrics=metrics)})
    handler = BackgroundHandler(_STDERR)
    log_through(handler, is_json=logs_json)
    # What asyncio and other libraries log would otherwise be written to stderr by the event loop.
    logging.getLogger().addHandler(handler)
    try:
        await _run(config, name, handler, on_start)
    finally:
        for source in ("raftpay", None):
            logging.getLogger(source).removeHandler(handler)
        handler.wait_written()
        handler.close()


def run_node_process(
    config: ClusterConfig, name: str, *, on_start: OnStart = None, metrics: str = "", logs_json: bool = False
) -> None:
    """Run a node as this process's only work, on uvloop if installed. Raises the same as `run_node`."""
    logging.captureWarnings(True)
    try:
        with asyncio.Runner(loop_factory=_loop_factory()) as runner:
            runner.run(run_node(config, name, on_start=on_start, metrics=metrics, logs_json=logs_json))
    finally:
        # Closing the loop has restored their default action.
        for number in _HARMLESS_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        _give_up_blocked_stderr()


def _give_up_blocked_stderr() -> None:
    """The caller's last message must not keep the process from ending, and so from being restarted."""
    with contextlib.suppress(OSError):
        if not select.select([], [_STDERR], [], _LAST_LINE_S)[1]:
            os.dup2(os.open(os.devnull, os.O_WRONLY), _STDERR)


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop  # noqa: PLC0415  missing on some platforms; they use asyncio's own loop
    except ImportError:
        return None
    return uvloop.new_event_loop


async def _run(config: ClusterConfig, name: str, log: BackgroundHandler, on_start: OnStart) -> None:
    loop = asyncio.get_running_loop()
    broken: asyncio.Future[Exception] = loop.create_future()
    loop.set_exception_handler(lambda _, context: _note_bug(broken, context))
    stop = _listen_to_signals(loop, log)
    # A SIGHUP during the start is kept for later: the certificates may have been read already.
    hung_up = asyncio.Event()
    loop.add_signal_handler(signal.SIGHUP, hung_up.set)
    # Most objects from here on are ledger data without cycles. Scanning all of them every few thousand new objects
    # would block the loop for longer the more there are.
    gc.freeze()
    gc.set_threshold(50_000, 50, 1_000)
    tune_allocator()
    config = _within_file_limit(config)
    while not stop.done():
        await _run_once(config, name, on_start, hung_up, stop=stop, broken=broken)
        if not stop.done():
            gc.collect()  # Cycles hold the old ledger.


async def _run_once(
    config: ClusterConfig,
    name: str,
    on_start: OnStart,
    hung_up: asyncio.Event,
    *,
    stop: "asyncio.Future[None]",
    broken: "asyncio.Future[Exception]",
) -> None:
    """Returns after a graceful stop: for good, or to go on with the data that `raftpay standby rejoin` has made."""
    loop = asyncio.get_running_loop()
    DirectorySwap(config.node(name).data).finish()
    check_files_are_back(config.node(name).data)
    if may_rejoin := config.backup is not None or config.standby is not None:
        from raftpay.failover.rejoin import NodeRejoin  # noqa: PLC0415 - slow to load
    if metrics := config.node(name).metrics:
        # Only where it is configured, and before the node takes part: the import would hold up its loop.
        from raftpay.server.monitoring import HealthPort  # noqa: PLC0415
    node = await Node.start(config, name)
    if on_start is not None:
        on_start(node)
    loop.add_signal_handler(signal.SIGHUP, _reload, node)
    if hung_up.is_set():
        _reload(node)
    stops = [stop]
    async with contextlib.AsyncExitStack() as opened:
        if metrics:
            port = opened.enter_context(contextlib.closing(HealthPort(node, metrics)))
        if may_rejoin:
            node.service.epochs.rejoining = rejoining = NodeRejoin(node.replica, config, name)
            opened.push_async_callback(rejoining.stop)
            stops.append(rejoining.restart)
        error = await _serve(node, stops, broken)
    loop.add_signal_handler(signal.SIGHUP, hung_up.set)
    if error is None:
        if metrics and not stop.done():
            await asyncio.to_thread(port.thread.join)
        return
    log_line(logger, logging.CRITICAL, "the node stops after a fatal error", node=name, error=str(error))
    # Cleaning up fails where files are gone, and must not hide the reason.
    with contextlib.suppress(StorageError):
        await node.close()
    if isinstance(error, RaftpayError):
        raise error
    raise EngineStoppedError(f"node {name} stopped itself: {type(error).__name__}: {error}") from error


async def _serve(
    node: Node, stops: "list[asyncio.Future[None]]", broken: "asyncio.Future[Exception]"
) -> Exception | None:
    """Returns None after a graceful stop; or a fatal error, with the node still to be closed."""
    try:
        watch = DataWatch(node.replica)
    except StorageError as error:
        return error
    with contextlib.closing(watch):
        node.service.group_commit.host_refusal = watch.refusal
        node.service.group_commit.pacing.memory_free_bytes = memory_free_bytes
        notify_systemd_started(asyncio.get_running_loop())
        failure, failed = node.raft.failure, asyncio.create_task(node.wait_failed(), name="wait for a failure")
        ends: list[asyncio.Future[Any]] = [*stops, broken, failed]  # Any: their results differ in type
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        failed.cancel()
        # Lost files may have shown as another error first; the watch knows the cause, and guards the next start.
        if (lost := watch.look()) is not None:
            if not failure.done():
                node.raft.fail(lost)
            return lost
        for end in (broken, failure):
            if end.done():
                return end.result()
        await node.stop()
        return None


def _reload(node: Node) -> None:
    if node.tls is None:
        log_line(logger, logging.INFO, "SIGHUP ignored: it reloads certificates only, and there is no [tls]")
    node.renew_certificates()


def _within_file_limit(config: ClusterConfig) -> ClusterConfig:
    """The configuration, with no more clients than the limit of open files leaves room for. Raises ConfigError."""
    files_max = raise_file_limit()
    room = clients_max(files_max, has_tls=config.tls is not None)
    if room >= config.limits.connections_max:
        return config
    message = "connections_max is lowered to fit the limit of open files; raise the hard limit (ulimit -n)"
    log_line(logger, logging.WARNING, message, files_max=files_max, connections_max=room)
    return dataclasses.replace(config, limits=dataclasses.replace(config.limits, connections_max=room))


def tune_allocator() -> None:
    """Keep freed blocks of the size of a log entry, or of a segment that is sealed: they are needed again soon, and
    fresh pages from the system cost more than what is done with them. Larger ones are returned.
    """
    # Missing with other C libraries; that only costs memory.
    with contextlib.suppress(OSError, AttributeError):
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, _LARGE_BYTES)
        mallopt(_M_TRIM_THRESHOLD, _KEPT_BYTES)
        mallopt(_M_ARENA_MAX, 1)


def _listen_to_signals(loop: asyncio.AbstractEventLoop, log: BackgroundHandler) -> "asyncio.Future[None]":
    """A future that completes at the first signal; the second ends the process at once, which a node survives."""
    stop: asyncio.Future[None] = loop.create_future()

    def received(number: signal.Signals) -> None:
        if stop.done():
            log_line(logger, logging.WARNING, "stopping at once", signal=number.name)
            log.wait_written(_LAST_LINE_S)
            os._exit(_SIGNALLED + number)
        log_line(logger, logging.INFO, "stopping", signal=number.name)
        stop.set_result(None)

    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, received, number)
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        loop.add_signal_handler(number, logger.info, "%s ignored", number.name)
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
