"""Ctrl-C for commands that can end early with what they have done so far."""

import asyncio
import contextlib
import signal
from collections.abc import Callable, Iterator
from typing import Any


@contextlib.contextmanager
# Any: whatever the task returns.
def stop_on_interrupt(
    task: "asyncio.Future[Any]", stop: Callable[[], None], say: Callable[[str], None]
) -> Iterator[None]:
    """While the block waits for the task: the first Ctrl-C (or SIGTERM) calls `stop`, the second cancels the task."""
    interrupts = 0

    def interrupt() -> None:
        nonlocal interrupts
        interrupts += 1
        if interrupts > 1:
            task.cancel()
            return
        say("stopping: waiting for outstanding answers; press Ctrl-C again to leave at once")
        stop()

    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, interrupt)
    try:
        yield
    finally:
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.remove_signal_handler(number)
