"""Tells systemd that the node has started, and from then on that its event loop turns: see sd_notify(3).

Does nothing if the process was started otherwise.
"""

import asyncio
import logging
import os
import socket

from raftpay.log import log_line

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
