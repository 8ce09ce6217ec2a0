"""Combines the lookups of concurrent callers, as lanes.py combines their events.

A lookup stays linearizable: the calls of a request are fixed before its first attempt, so each is answered from a
request that was sent after the call began. Only lookups of the same kind and with the same `read` share one.
"""

from collections.abc import Sequence
from typing import Any, Final

from msgspec import Raw

from raftpay.client.arguments import ENVELOPE_BYTES_MAX
from raftpay.client.connection import ConnectionPool
from raftpay.client.doubts import InDoubtIds
from raftpay.client.lanes import Batcher, Spans
from raftpay.client.routing import ASK_AGAIN, Router
from raftpay.errors import ProtocolError
from raftpay.operations import LookupRequest, Operation, Read
from raftpay.wire.rpc import RpcResponse, decode_value

# Of the ids in a shared request: about 100 UUIDs. It fits the lowest message_bytes_max that a node can have, and more
# would gain little. A longer lookup travels alone.
SHARED_BYTES_MAX: Final = 4096 - ENVELOPE_BYTES_MAX
# Of one client. Each value of `read` takes its own, and a program may compute those.
LOOKUP_BATCHERS_MAX: Final = 16


class LookupBatcher(Batcher[list[Any]]):  # Any: the records of its operation
    """The lookups of one operation with one `read`."""

    # More than for events: these requests may go to different nodes, and a silent one must not hold up all lookups.
    _requests_max = 8
    _size_bytes_max = SHARED_BYTES_MAX
    _advice = ASK_AGAIN

    def __init__(
        self, operation: Operation[LookupRequest, Any], connections: ConnectionPool, router: Router, read: Read
    ) -> None:
        super().__init__(operation, connections, router, InDoubtIds())
        self._read, self._wants_leader, self._is_local = read, read == "linearizable", read == "local"

    def _params(self, joined: bytes) -> Sequence[object]:
        return Raw(joined), self._read

    def _results(self, response: RpcResponse, count: int, spans: Spans) -> list[list[Any]]:
        records = decode_value(self._operation.reply_decoder, response.result)
        if len(records) != count:
            raise ProtocolError(f"{len(records)} results came for {count} ids")
        return [records[start:end] for start, end in spans]
