"""One client request on its way through the node, and the ways it can end. Shared by service and fronts.

A call is answered or refused exactly once. The code of a refusal tells the client first whether this request happened:
`unknown` means that it may have, or still may; every other code means that it did not and will not. Only the client
knows about earlier requests with the same ids, and it decides what to do next.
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
from raftpay.server.callers import Caller

# Nothing happened: send it to the named leader, later, or not at all.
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
# The same, with a reason of their own (wire/rpc.py, encode_error).
BAD_TOKEN: Final = f"{FORBIDDEN}/token"
UNSUPPORTED: Final = f"{INVALID}/unsupported"
# It may have happened, or still may.
UNKNOWN: Final = "unknown"


class CallerConnection(Protocol):
    """A client's connection."""

    @property
    def caller(self) -> Caller:
        """Who is at the other end."""
        ...

    def identify(self, caller: Caller) -> None:
        """The other end has shown this caller's token."""
        ...

    in_flight: int
    """How many of its requests have been started and not answered."""

    sent_several: bool
    """Whether its latest request arrived together with others."""

    lineage: int | None
    """Of the books that the other end knows; None if it did not say."""

    last_write: "Call | None"
    """The last of its calls that was queued for the log."""

    @property
    def is_full(self) -> bool:
        """Whether so many replies are waiting there that a query should be refused rather than answered."""
        ...


class Call(Protocol):
    """A request waiting for its only answer; each front has its own kind."""

    @property
    def connection(self) -> CallerConnection: ...

    @property
    def caller(self) -> Caller: ...

    @property
    def message_id(self) -> int:
        """The client's number for it."""
        ...

    @property
    def size_bytes(self) -> int:
        """Of its request."""
        ...

    @property
    def is_open(self) -> bool:
        """Whether it is still waiting for its answer."""
        ...

    @property
    def is_refused(self) -> bool: ...

    def answer(self, reply: object, *, size_bytes_max: int | None = None) -> None:
        """Send the reply, or refuse it if it is longer than size_bytes_max."""
        ...

    def refuse(self, code: str, message: str, *, leader: str | None = None) -> None:
        """Send an error. leader: with NOT_LEADER, the client address of the node that leads."""
        ...


class CallProxy:
    """Takes the place of a call, for a subclass to step in when it ends."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self.connection, self.caller, self.size_bytes = call.connection, call.caller, call.size_bytes
        self.message_id, self.is_open, self.is_refused = call.message_id, True, False

    def answer(self, reply: object, *, size_bytes_max: int | None = None) -> None:
        self.is_open = False
        self._call.answer(reply, size_bytes_max=size_bytes_max)

    def refuse(self, code: str, message: str, *, leader: str | None = None) -> None:
        self.is_open, self.is_refused = False, True
        self._call.refuse(code, message, leader=leader)


class RefusalSender:
    """Turns errors of other packages into refusals.

    name: this node's. client_address: a node's client address by its name, to redirect clients.
    waits_for: what keeps this node from taking part, "" if nothing does.
    """

    def __init__(self, name: str, client_address: Callable[[str], str | None], waits_for: Callable[[], str]) -> None:
        self.name = name
        self.client_address = client_address
        self.waits_for = waits_for

    def refuse(self, call: Call, error: Exception) -> None:
        """Refuse the call for this reason. Re-raises an error that no client can cause."""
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
                call.refuse(UNAVAILABLE if error.is_passing else INVALID, str(error))
            case _:
                raise error

    def refuse_not_leader(self, call: Call, leader: str | None) -> None:
        """Redirect the client to the leader, or tell it that none is known."""
        if leader is None or leader == self.name:
            why = self.waits_for() or "an election may be under way, try again"
            call.refuse(UNAVAILABLE, f"{self.name} knows no leader that is ready; {why}")
            return
        call.refuse(NOT_LEADER, f"{self.name} does not lead, {leader} does", leader=self.client_address(leader))
