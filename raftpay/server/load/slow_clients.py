"""Protects a node from clients that send a message only partly, or do not read their replies.

Both cost the node memory for as long as the client likes. So each has a timeout, and a memory budget shared by all
clients. When a budget is exhausted, the caller that holds the most loses its longest-stalled connection. rpc_server.py
calls this module, which knows nothing about sockets.
"""

from collections import Counter
from typing import Final, Protocol

from raftpay.config import LimitsConfig
from raftpay.server.rpc.callers import Caller
from raftpay.server.rpc.calls import OVERLOADED, PROTOCOL

# The RPC server calls `SlowClientGuard.look` at this interval.
CHECK_INTERVAL_S: Final = 1.0
# A caller can always keep this many connections with unread replies until they time out, even if memory is short.
_SLOW_READERS_KEPT: Final = 2
# The timeout of a long message begins anew each time that this many more of its bytes have arrived.
_PROGRESS_BYTES: Final = 64 * 1024


class WatchedConnection(Protocol):
    """A client connection, as the slow client guard sees it."""

    @property
    def caller(self) -> Caller: ...

    @property
    def is_held_back(self) -> bool:
        """Return whether the node has paused reading, in which case an incomplete message is not the client's fault."""
        ...

    @property
    def unsent_bytes(self) -> int: ...

    def hang_up(self, code: str, message: str) -> None:
        """Send the client an error that says why, and close the connection."""
        ...

    def abort(self) -> None:
        """Close the connection at once, and drop its unsent replies."""
        ...


class SlowClientGuard:
    """Tracks the memory that stalled clients hold on this node, and disconnects them when it exceeds the limits."""

    def __init__(self, limits: LimitsConfig) -> None:
        self._limits = limits
        # For each connection with an incomplete message: (when its timeout began, its size). Each read moves its
        # connection to the end, so the one that has sent nothing for the longest time comes first.
        self._incomplete: dict[WatchedConnection, tuple[float, int]] = {}
        self._incomplete_bytes = 0
        # For each connection with unread replies: (when the client last read, the bytes left then). `_unread_bytes` is
        # the total of unread bytes at the last check.
        self._unread: dict[WatchedConnection, tuple[float, int]] = {}
        self._unread_bytes = 0

    @property
    def is_exhausted(self) -> bool:
        """Return whether unread replies exceed `waiting_bytes_max`. Queries of slow readers are then refused."""
        return self._unread_bytes > self._limits.waiting_bytes_max

    def received(self, client: WatchedConnection, part_bytes: int, *, is_new: bool, now_s: float) -> None:
        """Record the size of a client's incomplete message, and disconnect clients if all such messages take too much.

        `part_bytes` is 0 if no message is incomplete. `is_new` says that the previous message was completed, which
        restarts the timeout.
        """
        since_s, previous_bytes = self._incomplete.pop(client, (now_s, 0))
        self._incomplete_bytes += part_bytes - previous_bytes
        if part_bytes:
            has_progressed = is_new or part_bytes // _PROGRESS_BYTES > previous_bytes // _PROGRESS_BYTES
            self._incomplete[client] = now_s if has_progressed else since_s, part_bytes
            while self._incomplete_bytes > (limit := self._limits.waiting_bytes_max):
                self._disconnect(
                    _connections_of_top_caller({other: size for other, (_, size) in self._incomplete.items()})[0],
                    OVERLOADED,
                    f"incomplete messages take more than {limit} bytes here (waiting_bytes_max), and this one has "
                    "stalled longest; send it again",
                )

    def stopped_reading(self, client: WatchedConnection, now_s: float) -> None:
        """Record that replies to this client are piling up, which starts their timeout."""
        self._unread[client] = now_s, client.unsent_bytes

    def limit_replies(self) -> None:
        """Disconnect slow readers while unread replies exceed half of `waiting_bytes_max`. Call this when they grow."""
        sizes = {client: client.unsent_bytes for client in self._unread}
        while sum(sizes.values()) > self._limits.waiting_bytes_max // 2:
            oldest, *others = _connections_of_top_caller(sizes)
            if len(others) < _SLOW_READERS_KEPT:
                break
            del sizes[oldest]
            self.forget(oldest)
            oldest.abort()

    def resumed_reading(self, client: WatchedConnection) -> None:
        self._unread.pop(client, None)

    def forget(self, client: WatchedConnection) -> None:
        self._incomplete_bytes -= self._incomplete.pop(client, (0.0, 0))[1]
        self._unread.pop(client, None)

    def look(self, now_s: float) -> None:
        """Close the connections that have left a message incomplete, or their replies unread, for too long."""
        timeout_s = self._limits.message_timeout_s
        for client, (since_s, part_bytes) in list(self._incomplete.items()):
            if client.is_held_back:
                self._incomplete[client] = now_s, part_bytes  # The node causes this delay, so restart the timeout.
            elif now_s - since_s >= timeout_s:
                too_little = f"less than {_PROGRESS_BYTES // 1024} KiB of a message came in {timeout_s} s"
                self._disconnect(client, PROTOCOL, f"{too_little}, and it is incomplete (message_timeout_s)")
        self._unread_bytes = 0
        for client, (since_s, previous_bytes) in list(self._unread.items()):
            unsent = client.unsent_bytes
            self._unread_bytes += unsent
            if unsent < previous_bytes:
                self._unread[client] = now_s, unsent  # The client has read something, so restart the timeout.
            elif now_s - since_s >= timeout_s:
                self.forget(client)
                client.abort()

    def _disconnect(self, client: WatchedConnection, code: str, message: str) -> None:
        self.forget(client)
        client.hang_up(code, message)


def _connections_of_top_caller(sizes: dict[WatchedConnection, int]) -> list[WatchedConnection]:
    """Return the connections of the caller that holds the most memory, in the order of `sizes`."""
    held = Counter[str]()
    for client, size in sizes.items():
        held[client.caller.name] += size
    ((name, _),) = held.most_common(1)
    return [client for client in sizes if client.caller.name == name]
