"""Runs a node as a process for `raftpay node run`: sets up logging, signals, the event loop and systemd notifications.

The first SIGTERM or SIGINT stops the node gracefully, and the second stops it at once. Certificates are reloaded when
their files change, and on SIGHUP. SIGUSR1, SIGUSR2 and SIGPIPE do nothing. Fatal errors are raised to the caller, which
prints the message and chooses the exit code.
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
from collections.abc import Callable, Iterator
from typing import Any, Final, NoReturn

lazy import uvloop

from raftpay.config import ClusterConfig, LimitsConfig, address_complaint
from raftpay.core.storage.directory import DirectorySwap
from raftpay.core.storage.directory_watch import check_files_are_back
from raftpay.errors import ConfigError, EngineStoppedError, RaftpayError, StorageError
from raftpay.server.node import Node
from raftpay.support.futures import resolve, wait_on
from raftpay.support.log import BackgroundHandler, log_line, log_through
from raftpay.support.wire.limits import USUAL_CLIENTS, clients_max, default_clients_max, raise_file_limit

logger = logging.getLogger("raftpay.node")

# While the node is starting, it repeatedly asks systemd for this much more time.
_START_EXTENSION_S: Final = 600


def notify_systemd_started(loop: asyncio.AbstractEventLoop) -> None:
    """Tell systemd that the node is ready, and keep feeding its watchdog from the event loop (see sd_notify(3)).

    If the unit has WatchdogSec, systemd then restarts a node whose loop hangs. Without systemd this does nothing.
    """
    if path := os.environ.get("NOTIFY_SOCKET"):
        _notify_systemd(path, "READY=1")
        # systemd recommends sending keep-alives at half the watchdog's timeout.
        if interval_s := int(os.environ.get("WATCHDOG_USEC", "0")) / 2e6:
            _feed_watchdog(loop, path, interval_s)


@contextlib.contextmanager
def extended_start(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Keep extending systemd's start timeout inside this block, for as long as the event loop runs.

    A start can take long if the node must repair its files from its peers. Such a repair ends by itself if it stalls.
    """
    timer: asyncio.TimerHandle | None = None

    def extend(path: str) -> None:
        nonlocal timer
        _notify_systemd(path, f"EXTEND_TIMEOUT_USEC={_START_EXTENSION_S * 10**6}")
        timer = loop.call_later(_START_EXTENSION_S / 10, extend, path)

    if path := os.environ.get("NOTIFY_SOCKET"):
        timer = loop.call_later(_START_EXTENSION_S / 10, extend, path)
    try:
        yield
    finally:
        if timer is not None:
            timer.cancel()


def _feed_watchdog(loop: asyncio.AbstractEventLoop, path: str, interval_s: float) -> None:
    _notify_systemd(path, "WATCHDOG=1")
    loop.call_later(interval_s, _feed_watchdog, loop, path, interval_s)


def _notify_systemd(path: str, message: str) -> None:
    """Send a message to systemd's socket. A path that begins with @ is in Linux's abstract socket namespace."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as out:
        # The socket is non-blocking, so that a stuck systemd cannot stall the node.
        out.setblocking(False)  # noqa: FBT003
        try:
            out.connect(path.replace("@", "\0", 1) if path.startswith("@") else path)
            out.send(message.encode())
        except OSError as error:
            log_line(logger, logging.WARNING, "could not notify systemd", state=message, error=str(error))


STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
# Log rotation tools send these signals. They would end the process by default, so the node handles or ignores them.
# Python itself already ignores SIGPIPE and SIGXFSZ.
_HARMLESS_SIGNALS: Final = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
_STDERR: Final = 2
# When the process must end at once, it waits only this long for its last log line to be written.
_LAST_LINE_S: Final = 0.2
# After a second stop signal the exit code is 128 plus the signal's number, as shells report a killed process.
_SIGNALLED: Final = 128
# Parameters for mallopt(3). Blocks of _LARGE_BYTES or more come from mmap. Up to _KEPT_BYTES of freed memory is kept
# for smaller blocks. Setting these thresholds also stops glibc from adjusting them.
_M_MMAP_THRESHOLD: Final = -3
_LARGE_BYTES: Final = 12 << 20
_M_TRIM_THRESHOLD: Final = -1
_KEPT_BYTES: Final = 64 << 20
_OUT_OF_MEMORY: Final = "MemoryError. Nothing is damaged or lost: give this process more memory, and start it again"
# The mallopt(3) parameter for the number of arenas. With one arena, a thread can reuse memory that another has freed.
_M_ARENA_MAX: Final = -8

# A callback that runs on the event loop once the node has started.
OnStart = Callable[[Node], None] | None


async def run_node(
    config: ClusterConfig, name: str, *, on_start: OnStart = None, metrics: str = "", logs_json: bool = False
) -> None:
    """Run a node until it is told to stop, and return after a graceful stop.

    `metrics` overrides the address of the metrics port in the cluster file.

    Raises ConfigError (configuration, ports, python -O), StorageError (the data directory or the disk) and
    EngineStoppedError (the node must not go on). Everything is closed before the error is raised.
    """
    if not __debug__:
        raise ConfigError(
            "this Python runs without asserts (-O or PYTHONOPTIMIZE), which the ledger needs as checks. "
            "Start it without the option"
        )
    node_config = config.node(name)
    if metrics:
        # With `has_tls=True` the address need not be a loopback one, and with `is_dialled=False` it may be 0.0.0.0.
        if complaint := address_complaint(metrics, has_tls=True, is_dialled=False):
            raise ConfigError(f"--metrics: {complaint}")
        config = dataclasses.replace(
            config, nodes={**config.nodes, name: dataclasses.replace(node_config, metrics=metrics)}
        )
    handler = BackgroundHandler(_STDERR)
    log_through(handler, is_json=logs_json)
    # Log lines of asyncio and other libraries also go through the handler, so that stderr cannot block the loop.
    logging.getLogger().addHandler(handler)
    try:
        await _run(config, name, handler, on_start)
    finally:
        for source in ("raftpay", None):  # None names the root logger.
            logging.getLogger(source).removeHandler(handler)
        handler.wait_written()
        handler.close()


def run_node_process(
    config: ClusterConfig, name: str, *, on_start: OnStart = None, metrics: str = "", logs_json: bool = False
) -> None:
    """Run a node as this process's only work, on uvloop if installed. Raises the same as `run_node`."""
    logging.captureWarnings(capture=True)
    try:
        with asyncio.Runner(loop_factory=_loop_factory()) as runner:
            runner.run(run_node(config, name, on_start=on_start, metrics=metrics, logs_json=logs_json))
    except RuntimeError as error:
        # Closing the event loop starts a thread. If memory is too short for that, report why the node has stopped.
        if isinstance(error.__context__, EngineStoppedError):
            raise error.__context__ from None
        raise
    finally:
        # Closing the event loop has restored the default action of these signals, so ignore them again.
        for number in _HARMLESS_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        _give_up_blocked_stderr()


def _give_up_blocked_stderr() -> None:
    """Redirect stderr to /dev/null if it is blocked, so that a final message cannot keep the process from exiting."""
    with contextlib.suppress(OSError):
        if not select.select([], [_STDERR], [], _LAST_LINE_S)[1]:
            os.dup2(os.open(os.devnull, os.O_WRONLY), _STDERR)


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        return uvloop.new_event_loop
    except ImportError:
        return None  # Platforms without uvloop use asyncio's own loop.


async def _run(config: ClusterConfig, name: str, log: BackgroundHandler, on_start: OnStart) -> None:
    """Set up the process, then run the node until a stop signal, starting it again whenever it asks for a restart."""
    loop = asyncio.get_running_loop()
    # This completes with the first exception that no code has handled, which stops the node.
    broken: asyncio.Future[Exception] = loop.create_future()
    loop.set_exception_handler(lambda _, context: _note_bug(broken, context))
    stop = _listen_to_signals(loop, log)
    # Remember a SIGHUP that arrives during startup, so that the certificates are reloaded once the node runs.
    sighup_received = asyncio.Event()
    loop.add_signal_handler(signal.SIGHUP, sighup_received.set)
    # From here on most new objects are ledger data without cycles. Collect garbage rarely, because each full scan
    # blocks the event loop for longer as the ledger grows.
    gc.freeze()
    gc.set_threshold(50_000, 50, 1_000)
    tune_allocator()
    config = _within_file_limit(config)
    while not stop.done():
        await _run_once(config, name, on_start, sighup_received, stop=stop, broken=broken)
        if not stop.done():
            gc.collect()  # Free the old ledger before the restart. Reference cycles would keep it in memory.


async def _run_once(
    config: ClusterConfig,
    name: str,
    on_start: OnStart,
    sighup_received: asyncio.Event,
    *,
    stop: asyncio.Future[None],
    broken: asyncio.Future[Exception],
) -> None:
    """Start a node, and run it until a signal stops it or `raftpay standby rejoin` makes it restart."""
    loop = asyncio.get_running_loop()
    # If `raftpay standby rejoin` has prepared new data for the directory, put that in place first.
    DirectorySwap(config.node(name).data).finish()
    check_files_are_back(config.node(name).data)
    if metrics := config.node(name).metrics:
        # Import this before the node starts, because the slow import would otherwise stall its event loop.
        from raftpay.server.watch.monitoring import HealthPort  # noqa: PLC0415
    with extended_start(loop):
        node = await Node.start(config, name, is_stopping=stop.done)
    loop.set_exception_handler(lambda _, context: _stop_at_once(node, broken, context))
    # Otherwise the first query that reads from disk could stop a node that has become short of memory.
    node.replica.query_jobs.start_threads()
    if on_start is not None:
        on_start(node)
    loop.add_signal_handler(signal.SIGHUP, _reload, node)
    if sighup_received.is_set():
        _reload(node)
    stops = [stop] if node.rejoining is None else [stop, node.rejoining.restart]
    with contextlib.ExitStack() as opened:
        if metrics:
            port = opened.enter_context(contextlib.closing(HealthPort(node, metrics)))
        if node.tls is not None:
            watching = asyncio.create_task(node.tls.watch.run(node.renew_certificates), name="watch certificates")
            opened.callback(watching.cancel)
        error = await _serve(node, stops, broken)
    loop.add_signal_handler(signal.SIGHUP, sighup_received.set)
    loop.set_exception_handler(lambda _, context: _note_bug(broken, context))
    if error is None:
        if metrics and not stop.done():
            # The node is about to restart, and will need the metrics port again.
            await asyncio.to_thread(port.thread.join)
        return
    await _close_after_error(node, name, error)


async def _close_after_error(node: Node, name: str, error: Exception) -> NoReturn:
    """Log a fatal error, close the node as far as that is possible, and raise the error for the operator."""
    reason = _OUT_OF_MEMORY if isinstance(error, MemoryError) else str(error)
    log_line(logger, logging.CRITICAL, "the node stops after a fatal error", node=name, error=reason)
    if isinstance(error, MemoryError):
        # Closing needs memory and threads too. The node loses nothing if it ends without that.
        with contextlib.suppress(StorageError, MemoryError, RuntimeError):
            await node.close()
        raise EngineStoppedError(f"node {name} stopped itself: {reason}") from error
    # Closing can fail if files were deleted, and that must not hide the original error.
    with contextlib.suppress(StorageError):
        await node.close()
    if isinstance(error, RaftpayError):
        raise error
    raise EngineStoppedError(f"node {name} stopped itself: {type(error).__name__}: {error}") from error


async def _serve(node: Node, stops: list[asyncio.Future[None]], broken: asyncio.Future[Exception]) -> Exception | None:
    """Wait for a stop request or a failure. Return None after a graceful stop, or else the fatal error.

    After an error the caller must still close the node.
    """
    assert node.data_watch is not None
    notify_systemd_started(asyncio.get_running_loop())
    failure = node.raft.failure
    failed = asyncio.create_task(node.wait_failed(), name="wait for a failure")
    ends: list[asyncio.Future[Any]] = [*stops, broken, failed]  # The type is Any because the results differ.
    await wait_on(ends, return_when=asyncio.FIRST_COMPLETED)
    failed.cancel()
    # Check for deleted files first, because they may be the real cause of another error. If the journal is lost, the
    # check also leaves a marker file, and `check_files_are_back` then refuses each start until the journal is back.
    if (lost_files_error := node.data_watch.look()) is not None:
        if not failure.done():
            node.raft.fail(lost_files_error)
        return lost_files_error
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
    """Return the configuration with `connections_max` lowered to fit the open file limit. Raises ConfigError."""
    files_max = raise_file_limit()
    fitting_clients = clients_max(files_max, has_tls=config.tls is not None)
    is_default = not config.sets_connections_max and config.limits.connections_max == LimitsConfig().connections_max
    if is_default:
        # Unless the operator has set the limit, keep some descriptors for history files.
        fitting_clients = default_clients_max(fitting_clients)
    if fitting_clients >= config.limits.connections_max:
        return config
    message = "connections_max is lowered to fit the limit of open files; raise the hard limit (ulimit -n)"
    # An operator who has not set the limit is warned only if few clients fit.
    level = logging.INFO if is_default and fitting_clients >= USUAL_CLIENTS else logging.WARNING
    log_line(logger, level, message, files_max=files_max, connections_max=fitting_clients)
    return dataclasses.replace(config, limits=dataclasses.replace(config.limits, connections_max=fitting_clients))


def tune_allocator() -> None:
    """Tell glibc's malloc to keep freed blocks up to the size of a log entry or a history segment.

    Such blocks are soon needed again, and reusing them is much faster than getting fresh pages from the kernel.
    """
    # Other C libraries have no mallopt. The node then works all the same, and only uses more memory.
    with contextlib.suppress(OSError, AttributeError):
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, _LARGE_BYTES)
        mallopt(_M_TRIM_THRESHOLD, _KEPT_BYTES)
        mallopt(_M_ARENA_MAX, 1)


def _listen_to_signals(loop: asyncio.AbstractEventLoop, log: BackgroundHandler) -> asyncio.Future[None]:
    """Return a future that completes at the first stop signal. A second signal exits at once, which loses no data."""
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


def _stop_at_once(node: Node, broken: asyncio.Future[Exception], context: dict[str, Any]) -> None:
    """Like `_note_bug`, but after a MemoryError the node answers nothing more, even in this iteration of the loop."""
    _note_bug(broken, context)
    if isinstance(error := context.get("exception"), MemoryError):
        node.raft.fail(error)


def _note_bug(broken: asyncio.Future[Exception], context: dict[str, Any]) -> None:
    """Handle an exception that reached the event loop: treat it as a bug, and stop the node by completing `broken`.

    An OSError is only logged if it comes from a client's or peer's connection. If it comes from one of our own
    callbacks, `context` has the key "handle", and it counts as a bug too.
    """
    error = context.get("exception")
    if isinstance(error, OSError) and "handle" not in context:
        log_line(logger, logging.WARNING, "connection error", error=str(error))
        return
    if not isinstance(error, Exception):
        error = EngineStoppedError(str(context.get("message")))
    logger.critical("unhandled error: %s", context.get("message"), exc_info=error)
    resolve(broken, error)
