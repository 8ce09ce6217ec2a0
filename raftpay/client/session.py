"""What a client has on one event loop in one process. core.py makes a new one after a fork."""

import asyncio
import contextlib
import os
import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from raftpay.client.changes import ChangeStreamReader
from raftpay.client.connection import ConnectionPool, SilenceTimeouts
from raftpay.client.creating import EventCreation
from raftpay.client.inquiry import LeaderProbe
from raftpay.client.lookups import LookupBatcher
from raftpay.client.neighbours import NodeDiscovery
from raftpay.client.routing import Router
from raftpay.operations import (
    Read,
)

# A follower takes about as long to notice that its leader is gone.
SUSPICION_S: Final = 0.4
QUERIES_IN_FLIGHT_MAX: Final = 64


class ClientSession:
    """A client's state on one event loop in one process: connections, and a lane for each kind of event.

    The loop keeps it alive, so it must not refer to the client, or a dropped client would never be collected.
    """

    def __init__(
        self,
        client: object,
        router: Router,
        connect: Callable[[SilenceTimeouts], ConnectionPool],
        *,
        silence_s_max: float,
        zone: str,
        creations: Iterable[EventCreation[Any, Any]],  # Any: differs between the kinds of events
    ) -> None:
        self.loop: Final = asyncio.get_running_loop()
        self.process: Final = os.getpid()
        timeouts = SilenceTimeouts(
            silence_s_max, SUSPICION_S, on_silence=lambda silent: self.leader_probe.begin(silent)
        )
        self.connections: Final = connect(timeouts)
        self.connections.on_greeting = partial(router.follow, self.connections.known.clusters)
        self.connections.on_greeting()
        self.leader_probe: Final = LeaderProbe(self.connections, router)
        self.discovery: Final = NodeDiscovery(zone, self.connections, router)
        self.tail: Final = ChangeStreamReader(self.connections, router, self.discovery)
        self.batchers: Final = {
            creation.kind.name: creation.batcher(creation.kind.operation, self.connections, router, creation.in_doubt)
            for creation in creations
        }
        # By method and `read`.
        self.lookups: Final[dict[tuple[str, Read], LookupBatcher]] = {}
        self.query_slots: Final = asyncio.Semaphore(QUERIES_IN_FLIGHT_MAX)
        # Weakly: finalizers are global, and would keep the loop and all that it refers to.
        self.finalizer: Final = weakref.finalize(client, _close_soon, weakref.ref(self))
        self.finalizer.atexit = False

    async def close(self) -> None:
        for batcher in self.batchers.values():
            await batcher.close()
        for lookups in list(self.lookups.values()):
            await lookups.close()
        await self.leader_probe.close()
        await self.discovery.close()
        await self.connections.close()
        await self.tail.close()

    def close_soon(self) -> None:
        """Close it from any thread, without waiting."""

        def begin() -> None:
            self._closing = self.loop.create_task(self.close())

        if self.process != os.getpid():
            _inherited.append(self)
            return
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self.loop.call_soon_threadsafe(begin)


def _close_soon(reference: weakref.ref[ClientSession]) -> None:
    if (session := reference()) is not None:
        session.close_soon()


# Sessions of a parent process. Freeing them would take the parent's sockets out of the epoll instance that both share.
_inherited: Final[list[ClientSession]] = []
