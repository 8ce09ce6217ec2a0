"""A worker of `raftpay pay` on a thread instead of in a process: the same code, started in no time."""

import asyncio
import contextlib
import signal
import socket
import threading
from collections.abc import Iterator
from typing import ClassVar
from unittest import mock

from raftpay.payment_files import worker, worker_pool


class ThreadWorker:
    """What the crew needs of a process. A kill cuts its link to the parent."""

    living: ClassVar[list[ThreadWorker]] = []

    def __init__(self, link: socket.socket) -> None:
        self.pid = 0
        self._link = link.dup()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()
        self.living.append(self)

    def _serve(self) -> None:
        # What a killed process was about to say, nobody hears.
        with contextlib.suppress(OSError):
            asyncio.run(worker.serve(self._link))

    def kill(self) -> None:
        with contextlib.suppress(OSError):
            self._link.shutdown(socket.SHUT_RDWR)

    def wait(self, timeout: float | None = None) -> int:
        self._thread.join(timeout)
        if self in self.living:
            self.living.remove(self)
        return -signal.SIGKILL


@contextlib.contextmanager
def workers_on_threads() -> Iterator[None]:
    """While the block runs, all crews have such workers."""
    ThreadWorker.living.clear()
    with mock.patch.object(worker_pool, "launch_worker", ThreadWorker):
        yield
