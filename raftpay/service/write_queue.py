"""The requests waiting for a place in the log, and the order in which they go.

If everything fits into the next command, everything goes. Otherwise callers share the space, and each one's connections
share its part: the one that has been given the least goes first (self-clocked fair queueing). Small requests can be
taken apart from large ones, for a command of their own: then a single payment does not wait for a large batch to be
applied. No connection may take more of the queue than it leaves to the others, and no caller can fill it for another.
"""

from collections import deque
from collections.abc import Iterator
from operator import attrgetter
from typing import Final

from msgspec import Struct

from raftpay.config import KIB
from raftpay.service.calls import Call, CallerConnection
from raftpay.service.requests import CheckedRequest
from raftpay.service.shares import FairShare

_turn_of: Final = attrgetter("turn")


class QueuedWrite(Struct, eq=False):
    """A checked request and the call waiting for its result.

    deadline: on the event loop's clock. is_single: answered with a single number rather than one per event.
    turn: how many bytes each waiting connection has been given by the time this request is next.
    before: the last call of its connection that was queued before it. A connection's requests keep their order.
    """

    call: Call
    request: CheckedRequest
    deadline: float
    is_single: bool
    turn: int = 0
    before: Call | None = None

    @property
    def may_follow(self) -> bool:
        """Whether the request that it names as `after` has taken effect, or is ahead of it in this leader's log.

        Ask when it leaves the queue. A leader that steps down refuses all that it has not applied.
        """
        before = self.before
        return before is not None and before.message_id == self.request.after and not before.is_refused


class _ConnectionUsage(Struct, gc=False):
    """One connection's requests in the queue. name: of its caller. turn: of its last request."""

    name: str
    count: int = 0
    size_bytes: int = 0
    turn: int = 0


class WriteQueue:
    """size_bytes, event_count: of all requests in the queue, by their weight. size_bytes_max: its capacity.

    small_events_max: a request with more events is large. held: those that are not taken for now.
    """

    def __init__(self, *, size_bytes_max: int, small_events_max: int, requests_max: int) -> None:
        self._requests_max = requests_max
        self._size_bytes_max, self.small_events_max = size_bytes_max, small_events_max
        self._writes: deque[QueuedWrite] = deque()
        self._lines: dict[CallerConnection, _ConnectionUsage] = {}
        # How many of them each caller has.
        self._line_counts: dict[str, int] = {}
        self.held: set[QueuedWrite] = set()
        # The turn of the last request taken.
        self._turn = 0
        self.size_bytes = self.event_count = 0

    def __len__(self) -> int:
        return len(self._writes)

    def __iter__(self) -> Iterator[QueuedWrite]:
        return iter(self._writes)

    def has_room(self, call: Call, request: CheckedRequest) -> bool:
        """Whether the connection may add this request. It may take at most half of the queue."""
        line = self._lines.get(call.connection)
        needed = request.size_bytes + (0 if line is None else line.size_bytes)
        if len(self._writes) < self._requests_max and needed <= self._size_bytes_max - self.size_bytes:
            return True
        counts, sizes, name = FairShare(), FairShare(), call.caller.name
        for line in self._lines.values():
            counts.add(line.name, line.count)
            sizes.add(line.name, line.size_bytes)
        return counts.has_room(name, 1, self._requests_max) and sizes.has_room(name, needed, self._size_bytes_max)

    def add(self, write: QueuedWrite) -> None:
        request, connection = write.request, write.call.connection
        write.before, connection.last_write = connection.last_write, write.call
        line = self._lines.get(connection)
        if line is None:
            line = self._lines[connection] = _ConnectionUsage(write.call.caller.name)
            self._line_counts[line.name] = self._line_counts.get(line.name, 0) + 1
        cost = max(request.size_bytes, request.heavy_kib * KIB) * self._line_counts[line.name]
        line.turn = write.turn = max(line.turn, self._turn) + cost
        line.count += 1
        line.size_bytes += request.size_bytes
        self.size_bytes += request.size_bytes
        self.event_count += request.weight
        self._writes.append(write)

    @property
    def has_due(self) -> bool:
        """Whether any request is not held."""
        return len(self._writes) > len(self.held)

    @property
    def has_large(self) -> bool:
        small_max = self.small_events_max
        return self.event_count > small_max and any(write.request.weight > small_max for write in self._writes)

    def take_batch(self, events_max: int, size_bytes_max: int) -> list[QueuedWrite]:
        """The requests for the next command; at least one. If not all fit, connections with large ones have it for
        themselves: a single small request would leave no room for a full batch.
        """
        if self.event_count <= events_max and self.size_bytes <= size_bytes_max and not self.held:
            return self.take_all()
        due = (write for write in self._writes if write not in self.held)
        large = {write.call.connection for write in due if write.request.weight > self.small_events_max}
        return self._take(events_max, size_bytes_max, large or set(self._lines), only_small=False)

    def take_small(self, events_max: int, size_bytes_max: int) -> list[QueuedWrite]:
        """As many as fit of the small requests that are not behind a large one of their connection; perhaps none."""
        return self._take(events_max, size_bytes_max, set(self._lines), only_small=True)

    def _take(
        self, events: int, size_bytes: int, connections: set[CallerConnection], *, only_small: bool
    ) -> list[QueuedWrite]:
        """outlets: whose requests may go. One that is passed over leaves the set, so that its order is kept."""
        batch: list[QueuedWrite] = []
        left: deque[QueuedWrite] = deque()
        for write in sorted(self._writes, key=_turn_of):
            request, connection = write.request, write.call.connection
            fits = request.weight <= events and request.size_bytes <= size_bytes
            # A large request alone may exceed the first limit, never the second: a message is smaller than an entry.
            may_go = (fits and request.weight <= self.small_events_max) if only_small else (fits or not batch)
            if connection not in connections or not may_go or write in self.held:
                connections.discard(connection)
                left.append(write)
                continue
            batch.append(write)
            events -= request.weight
            size_bytes -= request.size_bytes
            self._turn = max(self._turn, write.turn)
            self._leave(write)
        self._writes = left
        return batch

    def take_due(self, now_s: float) -> list[QueuedWrite]:
        """Remove and return the requests that have waited too long."""
        due = [write for write in self._writes if write.deadline <= now_s]
        if due:
            self._writes = deque(write for write in self._writes if write.deadline > now_s)
            for write in due:
                self._leave(write)
        return due

    def take_all(self) -> list[QueuedWrite]:
        """Empty the queue."""
        writes, self._writes = list(self._writes), deque()
        self._lines.clear()
        self._line_counts.clear()
        self.size_bytes = self.event_count = 0
        return writes

    @property
    def next_deadline(self) -> float | None:
        return min((write.deadline for write in self._writes), default=None)

    def _leave(self, write: QueuedWrite) -> None:
        connection, request = write.call.connection, write.request
        line = self._lines[connection]
        line.count -= 1
        line.size_bytes -= request.size_bytes
        self.size_bytes -= request.size_bytes
        self.event_count -= request.weight
        if not line.count:
            del self._lines[connection]
            self._line_counts[line.name] -= 1
