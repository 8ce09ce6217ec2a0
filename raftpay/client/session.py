"""What a client has on one event loop in one process. core.py makes a new one after a fork."""

import asyncio
import contextlib
import os
import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from raftpay.client.changes import Tail
from raftpay.client.connection import Connections, Patience
from raftpay.client.creating import Creation
from raftpay.client.inquiry import Inquiry
from raftpay.client.lookups import LookupLane
from raftpay.client.neighbours import Neighbours
from raftpay.client.routing import Router
from raftpay.operations import (
    Read,
)

# A follower takes about as long to notice that its leader is gone.
SUSPICION_S: Final = 0.4
QUESTIONS_IN_FLIGHT_MAX: Final = 64


class Session:
    """A client's state on one event loop in one process: connections, and a lane for each kind of event.

    The loop keeps it alive, so it must not refer to the client, or a dropped client would never be collected.
    """

    def __init__(
        self,
        client: object,
        router: Router,
        connect: Callable[[Patience], Connections],
        *,
        silence_s_max: float,
        zone: str,
        creations: Iterable[Creation[Any, Any]],  # Any: differs between the kinds of events
    ) -> None:
        self.loop: Final = asyncio.get_running_loop()
        self.process: Final = os.getpid()
        patience = Patience(silence_s_max, SUSPICION_S, on_silence=lambda silent: self.inquiry.begin(silent))
        self.connections: Final = connect(patience)
        self.connections.on_greeting = partial(router.follow, self.connections.known.clusters)
        self.connections.on_greeting()
        self.inquiry: Final = Inquiry(self.connections, router)
        self.neighbours: Final = Neighbours(zone, self.connections, router)
        self.tail: Final = Tail(self.connections, router, self.neighbours)
        self.lanes: Final = {
            creation.kind.name: creation.lane(creation.kind.operation, self.connections, router, creation.doubts)
            for creation in creations
        }
        # By method and `read`.
        self.lookups: Final[dict[tuple[str, Read], LookupLane]] = {}
        self.questions: Final = asyncio.Semaphore(QUESTIONS_IN_FLIGHT_MAX)
        # Weakly: finalizers are global, and would keep the loop and all that it refers to.
        self.finalizer: Final = weakref.finalize(client, _close_soon, weakref.ref(self))
        self.finalizer.atexit = False

    async def close(self) -> None:
        for lane in self.lanes.values():
            await lane.close()
        for lookups in list(self.lookups.values()):
            await lookups.close()
        await self.inquiry.close()
        await self.neighbours.close()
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


def _close_soon(reference: weakref.ref[Session]) -> None:
    if (session := reference()) is not None:
        session.close_soon()


# Sessions of a parent process. Freeing them would take the parent's sockets out of the epoll instance that both share.
_inherited: Final[list[Session]] = []
