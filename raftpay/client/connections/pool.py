"""The client's connections: when a node is dialled, and how long a request waits for that."""

import asyncio
import contextlib
import random
from collections.abc import Callable, Sequence
from copy import copy
from typing import Final

from raftpay.backoff import backoff_s
from raftpay.client.connections.connection import (
    Connection,
    DialTimeoutError,
    NodeFullError,
    SilenceTimeouts,
    TokenRefusedError,
)
from raftpay.client.connections.deadlines import NodeTimeout
from raftpay.client.connections.ledger_choice import LedgerChooser
from raftpay.client.connections.live_ledger import KnownLedger
from raftpay.errors import ConfigError, ProtocolError
from raftpay.futures import cancel_and_wait
from raftpay.wire.sockets import dial
from raftpay.wire.tls import OutgoingTls

# For each of the three steps of a dial: connecting with TLS, logging in, and the handshake.
CONNECT_TIMEOUT_S: Final = 1.0
# How long a request that could go to another node waits for a connection. The dial goes on without it.
HEAD_START_S: Final = 0.1
# The same for the node that is said to lead. The others could only name it again, and each would cost a handshake.
LEADER_HEAD_START_S: Final = 0.4
# The first and the longest pause before dialling a node again that was too slow or too full to accept the client.
REDIAL_PAUSE_S: Final = 0.1
REDIAL_PAUSE_S_MAX: Final = 1.0


class ConnectionPool:
    """Keeps one connection per node address, opened on first use and reopened after a loss."""

    def __init__(
        self,
        timeouts: SilenceTimeouts,
        secure: Callable[[], OutgoingTls] | None,
        known: KnownLedger,
        given: Sequence[str],
        rng: random.Random,
    ) -> None:
        """`secure`, if set, returns a new connection's TLS settings. `given` has the user's node addresses."""
        self._timeouts = timeouts
        self._secure = secure
        self._open: dict[str, Connection] = {}
        self._opening: dict[str, asyncio.Task[Connection | OSError]] = {}
        # The addresses that were too slow or full to connect and have not connected since, each with its last error.
        self._overdue: dict[str, OSError] = {}
        # For each address that was too slow or too full: how often in a row, and the loop time of its next dial.
        self._redials: dict[str, tuple[int, float]] = {}
        self._rng = rng
        self._loop = asyncio.get_running_loop()
        self.known: Final = known
        self.chooser: Final = LedgerChooser(known, given, self._open, self._overdue, self._begin_dial)
        self.is_closed = False

    def ready(self, address: str) -> Connection | None:
        """Return the connection to this address, or None if it must first be opened or its ledger must be checked."""
        connection = self._greeted(address)
        return None if connection is None or self.chooser.is_suspect(connection.epoch) else connection

    def _greeted(self, address: str) -> Connection | None:
        connection = self._open.get(address)
        if connection is None or not connection.is_open or self.known.lineage is None:
            return None
        if self.chooser.foreign_reason(connection) is not None:
            return None
        return None if connection.epoch.is_copy and self.known.is_foreign_copy(connection.epoch) else connection

    async def connect(self, address: str, *, has_choice: bool = False, is_leader: bool = False) -> Connection:
        """Return an open connection to this address. Raises OSError if none can be opened.

        Pass `has_choice` if the caller will try other nodes and then this one again. A silent address then delays only
        the first such call, by HEAD_START_S. Later calls dial it again, but raise at once until it has connected.
        """
        connection = self._greeted(address)
        if connection is not None:
            return connection
        if self.is_closed:
            raise ConnectionError("the client was closed")
        task = self._begin_dial(address)
        patience_s = self._patience_s(address, is_leader=is_leader) if has_choice else None
        # Several requests may wait for this task. With a plain `await`, cancelling one of them would cancel the task.
        if patience_s:
            with contextlib.suppress(TimeoutError):
                async with NodeTimeout(patience_s):
                    await asyncio.wait({task})
        else:
            await asyncio.wait({task}, timeout=patience_s)
        if task.cancelled():
            raise ConnectionError("the client was closed")
        dialled = task.result() if task.done() else self._overdue.setdefault(address, ConnectionError("no answer yet"))
        if isinstance(dialled, OSError):
            # Raise a copy for each waiting request, because a traceback belongs to one task.
            raise type(dialled)(*dialled.args)
        return dialled

    def _patience_s(self, address: str, *, is_leader: bool) -> float | None:
        """Return how long a request that has a choice waits for this address, or None to wait for the dial's end."""
        connection = self._open.get(address)
        error = self._overdue.get(address)
        # These two nodes are not silent. The reply to this dial must reach the request, however long it takes.
        if (connection is not None and connection.is_open) or isinstance(error, TokenRefusedError):
            return None
        if error is not None:
            return 0.0
        return LEADER_HEAD_START_S if is_leader else HEAD_START_S

    def _begin_dial(self, address: str) -> asyncio.Task[Connection | OSError]:
        task = self._opening.get(address)
        if task is None:
            task = self._opening[address] = asyncio.create_task(self._dial(address))
            task.add_done_callback(lambda _: self._opening.pop(address, None))
        return task

    async def _dial(self, address: str) -> Connection | OSError:
        failure_count, due_s = self._redials.pop(address, (0, 0.0))
        if failure_count:
            await asyncio.sleep(due_s - self._loop.time())
        dialled = await self._try_dial(address)
        if isinstance(dialled, DialTimeoutError | NodeFullError):
            pause_s = backoff_s(failure_count, REDIAL_PAUSE_S, REDIAL_PAUSE_S_MAX, self._rng.uniform)
            self._redials[address] = failure_count + 1, self._loop.time() + pause_s
        if not isinstance(dialled, OSError):
            self._overdue.pop(address, None)
        elif address in self._overdue or address in self._redials:
            self._overdue[address] = dialled
        return dialled

    async def _try_dial(self, address: str) -> Connection | OSError:
        try:
            tls = None if self._secure is None else self._secure()
            connection = self._open.get(address)
            if connection is None or not connection.is_open:
                async with NodeTimeout(CONNECT_TIMEOUT_S):
                    connection = await self._open_connection(address, tls)
                if tls is not None and tls.token:
                    async with NodeTimeout(CONNECT_TIMEOUT_S):
                        await connection.log_in(tls.token)
            async with NodeTimeout(CONNECT_TIMEOUT_S):
                await self.chooser.greet(connection)
        except (ConfigError, ProtocolError) as error:
            return ConnectionError(str(error))
        except TimeoutError:
            return DialTimeoutError(f"no connection within {CONNECT_TIMEOUT_S:g} s")
        except OSError as error:
            return copy(error)  # The traceback would refer to this pool, which keeps the error.
        self._open[address] = connection
        return connection

    async def _open_connection(self, address: str, tls: OutgoingTls | None) -> Connection:
        return await dial(lambda: Connection(address, self._timeouts, self.chooser.track), address, tls=tls)

    async def close(self) -> None:
        """Close all connections, and wait until their sockets are closed."""
        self.is_closed = True
        self.chooser.close()
        await cancel_and_wait(*self._opening.values())
        open_ones = list(self._open.values())
        for connection in open_ones:
            connection.abort()
        for connection in open_ones:
            await connection.closed
        self._open.clear()
        # Break the reference cycle with the session.
        self._timeouts = SilenceTimeouts(0.0, 0.0, lambda _: None, lambda _: None)
