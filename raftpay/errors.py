"""All of raftpay's exceptions. Each package converts the exceptions of outside libraries into these.

RaftpayError
├── ConfigError              an unusable TOML file, option or environment variable
├── QueryError               an SQL query or a statement that cannot be answered
├── LedgerClosedError        the ledger is read-only until somebody opens it
├── LocalClusterError        the local cluster: a node process died, none runs, or another supervisor has it
├── StorageError             the disk, or the data on it
│   ├── DataDirectoryError   the directory belongs to another node or cluster, or is in use
│   ├── CorruptionError      the data read back differs from what was written
│   │   ├── UnreadableError  the disk cannot read it
│   │   ├── DamagedFileError  a named file is damaged or missing
│   │   └── DivergedLedgerError  a node's ledger has diverged from the majority
│   ├── FormatVersionError   written in a format version that this release does not know
│   ├── HistoryMissingError  a read needs sealed history that the node has not fetched yet
│   └── DiskFullError        no space; the write did not happen
├── WireError                bytes from the network that violate the protocol
│   ├── FrameError           wrong length, crc or size of a frame
│   ├── ProtocolError        a well-framed message with unexpected content
│   │   └── TooLargeError    a request with more in it than a node takes at once
│   └── TlsError             a certificate was refused, or one side speaks no TLS; also a ConnectionError
├── RaftError                the consensus engine
│   ├── NotLeaderError       this node does not lead; names the leader if known
│   ├── LeadershipLostError  the entry was appended, but it is unknown whether it will be committed
│   ├── MembershipError      a membership change that is impossible, or not possible now
│   ├── ClockError           the nodes' clocks are too unreliable to timestamp a write
│   └── EngineStoppedError   the engine met a fatal error
│       └── EntryFailedError  applying a committed entry raised an exception
├── Refused                  the ledger refused an item, and `raise_for_refusal` was called
├── OutboxError              the outbox is used or set up wrongly
│   └── IdTaken              it has a different request under this id
├── WebhookError             a webhook request is not genuine, or cannot be read
└── ClientError              what a caller of the client library sees
    ├── NotCommitted         this call had no effect: safe to send again
    ├── OutcomeUnknown       it may have happened: send the same request again, with the same ids
    └── Rejected             this call had no effect, and sending it again will not help
        ├── BooksRestored    the ledger was restored: payments may be missing
        │   └── NotAdmitted  the ledger takes no writes until an operator admits them
        └── CursorLost       a cursor from before a restore, or from another ledger
"""

from collections.abc import Sequence
from typing import Any


class RaftpayError(Exception):
    """Base of all errors that raftpay raises on purpose."""


class ConfigError(RaftpayError):
    """The configuration cannot be used. The message names the key, what was found and what was expected."""


class NoClusterError(ConfigError):
    """No cluster is given, and no cluster file is found in the default places."""


class QueryError(RaftpayError):
    """The lines of a statement do not add up, or an SQL query cannot be answered. Nothing was changed."""


class LocalClusterError(RaftpayError):
    """A local cluster cannot be used as asked: a node died or failed to start, or the cluster is down or already up."""


class LedgerClosedError(RaftpayError):
    """This cluster takes no writes now, and nothing was written. The message says why.

    It may be a standby, restored but not opened, replaced, without its lease, or short of members or files.
    """


class StorageError(RaftpayError):
    """A disk operation failed, or the data on disk is wrong. The node stops acknowledging writes at once.

    The message is `found`, followed by any `advice`. `files` names the files that may be at fault, if they are known.
    """

    def __init__(self, *args: object, advice: str = "", files: Sequence[str] = ()) -> None:
        super().__init__(*args)
        self.found = str(self)
        self.advice = advice
        self.files = tuple(files)
        if advice:
            self.args = (f"{self.found}. {advice}",)


class DataDirectoryError(StorageError):
    """The data directory belongs to another node or cluster, or another process uses it."""


class CorruptionError(StorageError):
    """The data read back differs from what was written. The node must be rebuilt before it can vote again."""


class UnreadableError(CorruptionError):
    """The disk cannot read the data (EIO). Treated like corrupt data."""


class DamagedFileError(CorruptionError):
    """A file in the data directory is damaged or missing. `name` identifies the file."""

    def __init__(self, name: str, message: str, *, advice: str = "") -> None:
        super().__init__(message, advice=advice, files=[name])
        self.name = name


class DivergedLedgerError(CorruptionError):
    """This node's ledger differs from the majority's. The node stops, and its data directory is no longer trusted."""


class FormatVersionError(StorageError):
    """The file has a format version that this release does not know."""


class DiskFullError(StorageError):
    """The disk is full. The write did not happen; reads continue."""


class HistoryMissingError(StorageError):
    """A read needs a segment of history that this node has not fetched yet. Nothing is damaged."""

    def __init__(self, segment: int, message: str = "") -> None:
        super().__init__(message or f"segment {segment} of the history has not been fetched to this node yet")
        self.segment = segment


class WireError(RaftpayError):
    """Bytes from the network violate the protocol. The connection that sent them is closed."""


class FrameError(WireError):
    """The length, crc or size of a frame is wrong."""


class ProtocolError(WireError):
    """A message is well framed, but its content is invalid or unexpected."""


class TlsError(WireError, ConnectionError):
    """No secure connection: a certificate was refused, or the other side speaks no TLS. Nothing was sent."""


class TooLargeError(ProtocolError):
    """A request is larger, or has more items, than a node accepts at once."""


class MemoryShortError(RaftpayError):
    """A node has too little free memory for a query, and has refused it before using that memory."""


class RaftError(RaftpayError):
    """The consensus engine could not do what was asked."""


class NotLeaderError(RaftError):
    """This node is not the leader, so nothing was written. `leader` is the leader's name, or None if unknown."""

    def __init__(self, leader: str | None) -> None:
        super().__init__("no leader is known" if leader is None else f"{leader} leads")
        self.leader = leader


class LeadershipLostError(RaftError):
    """This node lost its leadership after appending the entry, so it is unknown whether the entry will be committed."""


class MembershipError(RaftError):
    """A membership change is impossible, or not possible now. Nothing was written; the message says what to do.

    `is_transient` is True if the same change may succeed a moment later.
    """

    def __init__(self, message: str, *, is_transient: bool = False) -> None:
        super().__init__(message)
        self.is_transient = is_transient


class ClockError(RaftError):
    """The nodes' clocks are too unreliable to timestamp a write. Nothing was written; the message says what to do."""


class EngineStoppedError(RaftError):
    """The Raft engine stopped after a fatal error, such as an entry that conflicts with a committed one."""


class EntryFailedError(EngineStoppedError):
    """Applying a committed entry raised an exception. `cause` is its type and where it was raised."""

    def __init__(self, index: int, payload: bytes, error: Exception) -> None:
        self.index = index
        self.payload = payload
        self.cause = type(error).__name__
        trace = error.__traceback__
        # Walk the traceback to its end, so that `cause` names the innermost frame.
        while trace is not None:
            code = trace.tb_frame.f_code
            line = trace.tb_lineno
            trace = trace.tb_next
            self.cause = f"{type(error).__name__} in {code.co_name} ({code.co_filename.rpartition('/')[2]}:{line})"
        if isinstance(error, MemoryError):
            advice = "Nothing is damaged or lost: give this process more memory, and start it again"
        else:
            advice = (
                "If every node fails there, keep their data directories: `raftpay recover plan`, `restore` and "
                f"`reconcile` stop before it with --to-index {index - 1:d}"
            )
        super().__init__(
            f"entry {index} could not be applied: {str(error) or 'an exception without a message'}, {self.cause}. "
            f"{advice}"
        )


class Refused(RaftpayError):
    """The ledger has refused an item. Only `raise_for_refusal` raises this.

    It is no ClientError, because it is the ledger's answer: a loop that retries on ClientError must not retry this.

    outcome: the Outcome of the refused item.
    position: its place in the list that was sent, or 0.
    """

    # `outcome` is an Outcome. It is typed Any because this module must not import the client.
    def __init__(self, message: str, outcome: Any = None, position: int = 0) -> None:
        super().__init__(message)
        self.outcome = outcome
        self.position = position


class OutboxError(RaftpayError):
    """The outbox is used or set up wrongly. The message says what to correct."""


class IdTaken(OutboxError):
    """The outbox has a different request under this id. Nothing was added, and the first request stands."""


class WebhookError(RaftpayError):
    """A webhook request has no valid signature, is too old, or cannot be read. Answer it with the status 400."""


class ClientError(RaftpayError):
    """Base of the errors that a client's calls raise. The subclass says whether the request took effect.

    The subclass accounts for every attempt that this client has made with the same ids, not only the failed call. It
    cannot account for other clients or earlier runs of the program: pass `sent_before=True` if they may have sent these
    ids. An Outcome that a call has returned remains valid, even if a later call raises.

    args: what went wrong, then what to do.
    """

    def __str__(self) -> str:
        return ". ".join(map(str, self.args))


class NotCommitted(ClientError):
    """This call had no effect, and will have none. It is safe to send the request again, with the same ids.

    No earlier call of this client has left these ids in doubt. But one may have returned `created` for them, or another
    process may have sent them. So do not switch to new ids, or pay in another way: that could pay twice.
    """


class OutcomeUnknown(ClientError):
    """The request may have taken effect, or still may. Send it again with the same ids: it takes effect at most once.

    Only the ledger's answer to such a retry tells the outcome. A lookup that finds nothing proves nothing, because the
    request may be waiting in the log of a node that is down.

    rejection: None if sending it again can bring an outcome. Otherwise this call was rejected, and the next will be
        too, until you correct what this Rejected names. Only an earlier attempt may have taken effect.
    """

    def __init__(self, *args: object, rejection: Rejected | None = None) -> None:
        super().__init__(*args)
        self.rejection = rejection


class Rejected(ClientError):
    """This call had no effect, and sending it again will not help. The message says what to correct.

    code: why, as a word that will not change. Later releases may add others.
        `token`: the token is unknown or missing, or access was revoked.
        `role`: the caller's role or account prefix does not allow this.
        `field`: an argument is invalid.
        `limit`: the request, or its answer, is too large.
        `quota`: it would exceed the quota on accounts or open holds. Send it again once there is room.
        `unsupported`: a node runs a release that lacks this feature. Upgrade all nodes.
        `restored`, `cursor`: see BooksRestored and CursorLost.
        `usage`: the client is closed, or cannot be used from here.
        `state`: it is not possible with this cluster as it is, such as removing its last member.
    field: the argument at fault, such as "transfers[2].amount" or "query.limit"; "" if there is none.
    """

    code = "state"

    def __init__(self, *args: object, code: str = "", field: str = "") -> None:
        super().__init__(*args)
        # Without a `code`, use that of the class. But a plain Rejected that names a field gets the code `field`.
        default_code = "field" if field and self.code == "state" else self.code
        self.code = code or default_code
        self.field = field


class BooksRestored(Rejected):
    """The ledger was restored from a backup and may have lost acknowledged payments, so this write is refused.

    Every client gets this error until an operator has run `raftpay admit`. A client that used the ledger before the
    restore gets it for good, because resending a lost payment would execute it a second time. Find out what is missing,
    then continue with a new client. If this error is the `rejection` of an OutcomeUnknown, retrying will not reveal the
    outcome.
    """

    code = "restored"


class NotAdmitted(BooksRestored):
    """The ledger was restored before this client first used it. The client can write after `raftpay admit`."""


class CursorLost(Rejected):
    """The cursor is from another ledger, or from before a restore. Events that you have read may no longer exist.

    rewind_to, sequence: the cursor and the sequence number of the last event that survived. Undo the events with
        greater numbers, then continue after `rewind_to`. If `rewind_to` is "", that event is not known: check that this
        is the right ledger, read it again from the start, and compare that with what you have.
    """

    code = "cursor"

    def __init__(self, *args: object, code: str = "", field: str = "", rewind_to: str = "", sequence: int = 0) -> None:
        super().__init__(*args, code=code, field=field)
        self.rewind_to = rewind_to
        self.sequence = sequence


def detached[Error: BaseException](error: Error) -> Error:
    """Return a copy of one of raftpay's errors without a traceback. The errors that caused it lose theirs too.

    An error that is kept beyond its `except` block, or raised from a variable, forms a reference cycle with the frames
    in its traceback. The local variables of those frames then stay in memory until the garbage collector runs. To avoid
    that, store `detached(error)`, and later `raise detached(stored)`, so that the stored copy never gets a traceback.

    An exception that is no RaftpayError is a bug or an interruption, and is returned as it is, with its traceback.
    """
    if not isinstance(error, RaftpayError):
        return error
    # Bypass `__init__`, because in some subclasses its parameters differ from `args`.
    copy = type(error).__new__(type(error), *error.args)
    vars(copy).update(vars(error))
    cause = copy.__cause__ = error.__cause__
    while cause is not None:
        cause.__traceback__ = None
        cause.__context__ = None
        cause = cause.__cause__
    return copy
