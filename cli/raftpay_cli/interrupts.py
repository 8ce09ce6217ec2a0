"""Handles Ctrl-C for commands that can stop early and still report what they have done so far."""

import asyncio
import contextlib
import signal
from collections.abc import Callable, Iterator
from typing import Any


@contextlib.contextmanager
def stop_on_interrupt(
    task: asyncio.Future[Any], stop: Callable[[], None], say: Callable[[str], None]
) -> Iterator[None]:
    """Within the block, make the first Ctrl-C (or SIGTERM) call `stop`, and the second cancel the task.

    `stop` should ask the task to finish early with what it has. `say` prints a message for the user.
    """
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
