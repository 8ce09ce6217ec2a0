"""How long the node waits for clients in the middle of something, and how much memory they may hold meanwhile.

An incomplete message and unread replies cost memory for as long as the client likes. So both have a time limit, and
each has one budget for all clients together. The caller that holds most pays when a budget is exhausted: it loses the
connection that has stalled longest. The front asks this module, which knows no sockets.
"""

from collections import Counter
from typing import Final, Protocol

from raftpay.config import LimitsConfig
from raftpay.server.callers import Caller
from raftpay.server.calls import OVERLOADED, PROTOCOL

# How often to check for clients that have kept the node waiting too long.
CHECK_INTERVAL_S: Final = 1.0
# So many connections of a caller may leave their replies unread until the time limit, whatever the budget.
_SLOW_READERS: Final = 2


class WatchedConnection(Protocol):
    """A connection that the node may be waiting for."""

    @property
    def caller(self) -> Caller: ...

    @property
    def is_held_back(self) -> bool:
        """Whether the node reads nothing from it, so that it cannot continue its message."""
        ...

    @property
    def unsent_bytes(self) -> int: ...

    def hang_up(self, code: str, message: str) -> None: ...

    def abort(self) -> None: ...


class SlowClientGuard:
    """Of one node."""

    def __init__(self, limits: LimitsConfig) -> None:
        self._limits = limits
        # Incomplete messages: since when, and how much memory; the one that has stalled longest is first.
        self._incomplete: dict[WatchedConnection, tuple[float, int]] = {}
        self._incomplete_bytes = 0
        # Unread replies: since when the client has read nothing, and how much was left then; and their sum at the last
        # check.
        self._unread: dict[WatchedConnection, tuple[float, int]] = {}
        self._unread_bytes = 0

    @property
    def is_exhausted(self) -> bool:
        """Whether queries of clients that do not read their replies should be refused."""
        return self._unread_bytes > self._limits.waiting_bytes_max

    def received(self, client: WatchedConnection, part_bytes: int, *, is_new: bool, now_s: float) -> None:
        """part_bytes: the memory taken by an incomplete message. is_new: it is another message than before."""
        since_s, before = self._incomplete.pop(client, (now_s, 0))
        self._incomplete_bytes += part_bytes - before
        if part_bytes:
            self._incomplete[client] = now_s if is_new else since_s, part_bytes
            while self._incomplete_bytes > (limit := self._limits.waiting_bytes_max):
                self._end_wait(
                    _connections_of_top_caller({one: size for one, (_, size) in self._incomplete.items()})[0],
                    OVERLOADED,
                    f"incomplete messages take more than {limit} bytes here (waiting_bytes_max), and this one has "
                    "stalled longest; send it again",
                )

    def stopped_reading(self, client: WatchedConnection, now_s: float) -> None:
        self._unread[client] = now_s, client.unsent_bytes

    def limit_replies(self) -> None:
        """Call it when unread replies have grown. No caller's may take more than half of the budget."""
        sizes = {client: client.unsent_bytes for client in self._unread}
        while sum(sizes.values()) > self._limits.waiting_bytes_max // 2:
            oldest, *others = _connections_of_top_caller(sizes)
            if len(others) < _SLOW_READERS:
                break
            del sizes[oldest]
            self.forget(oldest)
            oldest.abort()

    def resumed_reading(self, client: WatchedConnection) -> None:
        self._unread.pop(client, None)

    def forget(self, client: WatchedConnection) -> None:
        """The connection has gone."""
        self._incomplete_bytes -= self._incomplete.pop(client, (0.0, 0))[1]
        self._unread.pop(client, None)

    def look(self, now_s: float) -> None:
        """Close connections that have kept the node waiting too long."""
        timeout_s = self._limits.message_timeout_s
        for client, (since_s, part_bytes) in list(self._incomplete.items()):
            if client.is_held_back:
                self._incomplete[client] = now_s, part_bytes
            elif now_s - since_s >= timeout_s:
                self._end_wait(
                    client, PROTOCOL, f"a message was incomplete {timeout_s} s after its first byte (message_timeout_s)"
                )
        self._unread_bytes = 0
        for client, (since_s, before) in list(self._unread.items()):
            unsent = client.unsent_bytes
            self._unread_bytes += unsent
            if unsent < before:
                self._unread[client] = now_s, unsent
            elif now_s - since_s >= timeout_s:
                self.forget(client)
                client.abort()

    def _end_wait(self, client: WatchedConnection, code: str, message: str) -> None:
        self.forget(client)
        client.hang_up(code, message)


def _connections_of_top_caller(sizes: dict[WatchedConnection, int]) -> list[WatchedConnection]:
    """The connections of the caller that holds most, in their order."""
    held = Counter[str]()
    for client, size in sizes.items():
        held[client.caller.name] += size
    ((name, _),) = held.most_common(1)
    return [client for client in sizes if client.caller.name == name]
