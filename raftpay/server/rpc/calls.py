"""The Call interface, which represents one client request inside the node, and the error codes that can end a call.

A call is answered or refused exactly once. The error code tells the client first whether the request took effect:
`unknown` means that it may have, or still may; every other code means that it did not and will not. Only the client
knows about earlier requests with the same ids, so the client decides what to do next.
"""

from collections.abc import Callable
from typing import Final, Protocol

from raftpay.errors import (
    ClockError,
    DiskFullError,
    LeadershipLostError,
    LedgerClosedError,
    MembershipError,
    NotLeaderError,
    ProtocolError,
    TooLargeError,
)
from raftpay.server.rpc.callers import Caller
from raftpay.support.wire.rpc import LACKS_ADMISSION, LACKS_HISTORY, LACKS_MEMORY, LACKS_TIME

# The following error codes all mean that the request had no effect.
NOT_LEADER: Final = "not_leader"
UNAVAILABLE: Final = "unavailable"
OVERLOADED: Final = "overloaded"
DISK_FULL: Final = "disk_full"
INVALID: Final = "invalid"
TOO_LARGE: Final = "too_large"
FORBIDDEN: Final = "forbidden"
RESTORED: Final = "restored"
METHOD_NOT_FOUND: Final = "method_not_found"
PROTOCOL: Final = "protocol"
# These codes also mean that the request had no effect. The part after the slash gives the exact reason.
BAD_TOKEN: Final = f"{FORBIDDEN}/token"
UNSUPPORTED: Final = f"{INVALID}/unsupported"
QUOTA: Final = f"{INVALID}/quota"
NOT_ADMITTED: Final = f"{RESTORED}/{LACKS_ADMISSION}"
WRITE_LACKS_HISTORY: Final = f"{OVERLOADED}/{LACKS_HISTORY}"
QUERY_LACKS_HISTORY: Final = f"{UNAVAILABLE}/{LACKS_HISTORY}"
QUERY_LACKS_MEMORY: Final = f"{UNAVAILABLE}/{LACKS_MEMORY}"
# With this code the request may have taken effect, or still may.
UNKNOWN: Final = "unknown"

# The code and the message for refusing a request whose caller will have given up: `call.refuse(*TOO_LATE)`.
TOO_LATE: Final = (f"{OVERLOADED}/{LACKS_TIME}", "this node is too busy to answer in time; nothing was written")


class CallerConnection(Protocol):
    """A client's connection, as the request handlers see it."""

    @property
    def caller(self) -> Caller:
        """Return the authenticated caller."""
        ...

    def identify(self, caller: Caller) -> None:
        """Record that the client has logged in with the token of `caller`."""
        ...

    in_flight: int
    """This many of the client's requests have been started and not answered."""

    # While only one client seems to be active, a node starts its write or read at once, without waiting for more. This
    # flag prevents that, so that requests which arrive together can share a log entry or a read barrier.
    sent_several: bool
    """True if the client's latest request arrived together with others."""

    lineage: int | None
    """This is the lineage of the ledger that the client knows, or None if the client has not said."""

    last_write: Call | None
    """This is the client's most recent write that was queued for the log. Its next write must stay behind it."""

    answered_in_crowd_s: float | None
    """This is when a write of the client was last answered along with many others (writes/group_commit.py)."""

    is_lost: bool
    """True once the connection is closed, so that no reply can reach the client."""

    @property
    def is_full(self) -> bool:
        """Return whether this client has so many unread replies that its queries should be refused."""
        ...


class Call(Protocol):
    """A client request that is waiting for its one reply. RpcCall is the real implementation."""

    @property
    def connection(self) -> CallerConnection: ...

    @property
    def caller(self) -> Caller: ...

    @property
    def message_id(self) -> int:
        """Return the id that the client gave this request."""
        ...

    @property
    def gives_up_s(self) -> float:
        """Return the loop time after which the caller no longer waits, or infinity if it has not said."""
        ...

    @property
    def size_bytes(self) -> int:
        """Return the size of the encoded request."""
        ...

    @property
    def is_open(self) -> bool:
        """Return whether the call has not been answered or refused yet."""
        ...

    @property
    def is_refused(self) -> bool: ...

    def answer(self, reply: object, *, size_bytes_max: int | None = None) -> None:
        """Send the reply, or refuse the call if the reply is longer than `size_bytes_max`. None means no limit."""
        ...

    def refuse(self, code: str, message: str, *, leader: str | None = None) -> None:
        """Send an error. With the code NOT_LEADER, `leader` is the address at which clients reach the leader."""
        ...


class CallProxy:
    """Wraps a call and forwards its reply or error. Subclasses override `answer` or `refuse` to intercept them."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self.gives_up_s = call.gives_up_s
        self.connection = call.connection
        self.caller = call.caller
        self.size_bytes = call.size_bytes
        self.message_id = call.message_id
        self.is_open = True
        self.is_refused = False

    def answer(self, reply: object, *, size_bytes_max: int | None = None) -> None:
        self.is_open = False
        self._call.answer(reply, size_bytes_max=size_bytes_max)

    def refuse(self, code: str, message: str, *, leader: str | None = None) -> None:
        self.is_open = False
        self.is_refused = True
        self._call.refuse(code, message, leader=leader)


class ReleasingCall(CallProxy):
    """Wraps a call that holds some resource, and calls `release` when the call is answered or refused."""

    def __init__(self, call: Call, release: Callable[[], None]) -> None:
        super().__init__(call)
        self._release = release

    def answer(self, reply: object, *, size_bytes_max: int | None = None) -> None:
        self._release()
        super().answer(reply, size_bytes_max=size_bytes_max)

    def refuse(self, code: str, message: str, *, leader: str | None = None) -> None:
        self._release()
        super().refuse(code, message, leader=leader)


class RefusalSender:
    """Turns exceptions from other packages into error replies to the client.

    `name` is this node's name. `client_address` maps a node's name to its address, for redirecting clients. `waits_for`
    returns what keeps this node from taking part in the cluster, or "".
    """

    def __init__(self, name: str, client_address: Callable[[str], str | None], waits_for: Callable[[], str]) -> None:
        self.name = name
        self.client_address = client_address
        self.waits_for = waits_for

    def refuse(self, call: Call, error: Exception) -> None:
        """Refuse the call with the error code that matches `error`. Raise `error` again if no code matches it."""
        match error:
            case NotLeaderError(leader=leader):
                self.refuse_not_leader(call, leader)
            case LeadershipLostError():
                call.refuse(UNKNOWN, str(error))
            case DiskFullError():
                call.refuse(DISK_FULL, f"the disk of {self.name} is full, nothing was written: {error}")
            case ClockError():
                call.refuse(UNAVAILABLE, f"nothing was written: {error}")
            case LedgerClosedError():
                call.refuse(UNAVAILABLE, str(error))
            case TooLargeError():
                call.refuse(TOO_LARGE, str(error))
            case ProtocolError():
                call.refuse(INVALID, str(error))
            case MembershipError():
                call.refuse(UNAVAILABLE if error.is_transient else INVALID, str(error))
            case _:
                raise error

    def refuse_not_leader(self, call: Call, leader: str | None) -> None:
        """Redirect the client to the leader, or tell the client that no leader is known."""
        # A node that refuses although it is the leader is not ready to serve, so a redirect would not help.
        if leader is None or leader == self.name:
            why = self.waits_for() or "an election may be under way, try again"
            call.refuse(UNAVAILABLE, f"{self.name} knows no leader that is ready; {why}")
            return
        call.refuse(NOT_LEADER, f"{self.name} does not lead, {leader} does", leader=self.client_address(leader))
