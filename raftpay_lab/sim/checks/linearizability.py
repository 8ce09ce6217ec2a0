"""Records every request and answer at the simulated nodes, and checks that this history is linearizable.

The ledger's timestamps increase with every command, so they give the order of the log. An answered write has the time
at which it took effect, and an answered query the time of the state that it saw. All answered requests are ordered by
these times. A query comes after the write with the same time. Two things are checked:

1. During the run: a request that arrived after another was answered comes later in that order, or for a query at least
   equally late. So the order respects real time.
2. At the end: a fresh ledger that applies the committed commands in this order gives every write and every query the
   answer that it got, byte for byte. So a single ledger could have produced these answers.

An order with both properties proves linearizability (Herlihy and Wing 1990). No search is needed, because the log
provides the order. This is stricter than necessary, because it rejects a stale answer even if some other order would
explain it. An unanswered request may take effect once at any later time, or never. A refused one never takes effect.

For the first check, each request gets a *floor* when it arrives: the latest ledger time in any answer so far. For
example, once a write of time 105 has been answered, a new query must see a state of time 105 or later.

A `local` read may be arbitrarily stale, so it gets only the second check. A read that allows N seconds of staleness
must reflect only the answers given more than N seconds before it. A node may apply commands while a query waits for the
disk or yields to other work. Such a query sees several states, and `SpanningAnswer` checks it.
"""

from bisect import bisect_left
from collections.abc import Callable, Generator
from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.slices import run_slices
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.raft.log import REGULAR
from raftpay.core.replica.epochs import Epoch, advance
from raftpay.errors import ClientError
from raftpay.model import TransferQuery
from raftpay.model.change_feed import lineage_of
from raftpay.model.protocol import Operation, Operations, Read
from raftpay.model.types import Command, CreateAccounts, CreateTransactions, CreateTransfers
from raftpay.server.queries.ledger_queries import QUERIES, QueryContext, QueryFunction, changes_page
from raftpay.server.queries.query_replies import strip_lineage, with_lineage
from raftpay.server.rpc.calls import UNKNOWN as UNKNOWN_CODE
from raftpay.server.rpc.calls import Call
from raftpay.server.rpc.rpc_calls import BeginRequest, RpcCall
from raftpay.server.rpc.tokens import granted_access
from raftpay.server.writes.reply_kinds import BatchReply
from raftpay.server.writes.requests import CheckedRequest
from raftpay.support.wire.rpc import RpcResponse
from raftpay_lab.sim.checks.invariants import CommittedEntry
from raftpay_lab.sim.trace import SimTrace

_STATUS: Final = ("pending_status", "captured", "remaining", "expires_at", "refunded", "last_amount")
# A transfer's id, and the values of its _STATUS fields, which are the fields that later transfers can change.
_Status = tuple[str, tuple[object, ...]]


class SpanningAnswer:
    """Checks the answer to a query that was interrupted while its node kept applying commands.

    The answer must match one of the ledger states that existed while the query ran. The exception is each transfer's
    _STATUS fields: the node reads them last, so they may match a different one of those states.
    """

    def __init__(self, answer: bytes) -> None:
        self._unmatched_statuses = set[_Status]()
        self._without_status_fields = _without_statuses(msgspec.msgpack.decode(answer), self._unmatched_statuses)
        self._are_other_fields_matched = False

    @property
    def is_explained(self) -> bool:
        return self._are_other_fields_matched and not self._unmatched_statuses

    def compare(self, ledger: Ledger, answer: bytes) -> None:
        """Note which parts of the answer that was sent agree with `answer`, the query's result on `ledger`."""
        self._are_other_fields_matched |= (
            _without_statuses(msgspec.msgpack.decode(answer), set()) == self._without_status_fields
        )
        # A lookup by id fills in the _STATUS fields, but a listing only `pending_status`. The answer may be of either
        # kind, so both forms of each transfer are accepted.
        for record in filter(None, ledger.lookup_transfers(sorted(id_ for id_, _ in self._unmatched_statuses))):
            listed = ledger.query_transfers(TransferQuery(time_from=record.timestamp, time_to=record.timestamp)).items
            self._unmatched_statuses -= {
                (version.id, tuple(getattr(version, name) for name in _STATUS)) for version in (record, *listed)
            }


def _without_statuses(part: Any, statuses: set[_Status]) -> object:  # Any: a part of any decoded answer
    """Return a decoded answer without its _STATUS fields, and add the values of those fields to `statuses`."""
    if isinstance(part, list):
        return [_without_statuses(item, statuses) for item in part]
    if not isinstance(part, dict):
        return part
    if "sequence" in part:
        return part  # A change event is immutable, so all its fields must match.
    if part.get("pending_status") or "refunded" in part:
        statuses.add((part["id"], tuple(map(part.get, _STATUS))))
    return {name: _without_statuses(value, statuses) for name, value in part.items() if name not in _STATUS}


# A node measures the age of its state with its own clock, whose rate may be off by this fraction.
CLOCK_RATE_ERROR_MAX = 0.05
# The result code CREATED, which has this value in both CreateAccountResult and CreateTransferResult.
CREATED = 0

# The value of `begun` in `RequestHistory.audit` for a cluster that has inherited no entries.
BOOTSTRAPPED = 0, Epoch()

_decode_command = msgspec.msgpack.Decoder(Command).decode

# The outcomes of a request: no reply yet, an answer, an error that promises that the request had no effect, and an
# error that leaves this unknown.
OPEN = "open"
ANSWERED = "answered"
REFUSED = "refused"
UNKNOWN = "unknown"

# A write is identified by the ids of the accounts, transfers or transactions in it.
Key = tuple[str, ...]
# Returns a node's ledger time, its applied log index, and how often any of its queries has been interrupted so far.
State = Callable[[], tuple[int, int, int]]


# These records are Structs, because a run creates thousands and a Struct is much faster to create than a dataclass.
class Attempt(msgspec.Struct, eq=False, gc=False):
    """Records one arrival of a write request at a node, and its outcome."""

    key: Key
    # The latest ledger time in any answer that was given before this request arrived.
    floor: int
    outcome: str = OPEN
    # Once answered: the write's ledger time, its result codes, and the simulated time of the answer.
    time: int = 0
    results: bytes = b""
    answered_s: float = 0.0


class RecordedQuery(msgspec.Struct, eq=False, gc=False):
    """Records one arrival of a query at a node, and the response that was sent."""

    operation: Operation[Any, Any]  # Any: each operation has its own request and reply types
    request: Any  # Any: the request type of that operation
    # True for any read that may be stale, whether `local` or with a limit on its age.
    is_local: bool
    # The earliest ledger time that the answer may reflect.
    floor: int
    outcome: str = OPEN
    # The ledger time of the node's state when it answered.
    time: int = 0
    # The index of the last entry that the node had applied when it answered.
    index: int = 0
    response: bytes = b""
    # For a query that may have been interrupted, the time of the earliest state that it may have seen.
    since: int | None = None


class RequestHistory:
    """Records all requests that reached any node of one cluster, in order of arrival, and checks their answers.

    `sizes` must be the window sizes that all ledgers in the run use.
    """

    def __init__(self, trace: SimTrace, sizes: WindowSizes) -> None:
        self._trace = trace
        self._sizes = sizes
        # The latest ledger time in any answer so far. No request that arrives later may be ordered before it.
        self.floor = 0
        # Each value that `floor` has had, with the simulated time at which it was reached.
        self._floors: list[tuple[float, int]] = []
        # The ledger time up to which another cluster has taken over this ledger, or None if there was no takeover.
        self._takeover_time: int | None = None
        self.attempts: list[Attempt] = []
        self.queries: list[RecordedQuery] = []

    def attempt(self, *key: str) -> Attempt:
        """Record the arrival of a write with these ids."""
        attempt = Attempt(key, self.floor)
        self.attempts.append(attempt)
        return attempt

    # Any: each operation has its own request and reply types.
    def query(self, operation: Operation[Any, Any], request: Any) -> RecordedQuery:
        """Record the arrival of a query."""
        query = RecordedQuery(operation, request, request.read != "linearizable", self._floor_for(request.read))
        self.queries.append(query)
        return query

    def _floor_for(self, read: Read) -> int:
        """Return the earliest ledger time that a read may see. A number in `read` is its allowed age in seconds."""
        if read == "linearizable":
            return self.floor
        if read == "local":
            return 0
        before = bisect_left(self._floors, (self._trace.now_s() - read * (1 + CLOCK_RATE_ERROR_MAX), 0))
        return self._floors[before - 1][1] if before else 0

    def answered(self, attempt: Attempt, reply: BatchReply) -> None:
        """Record a write's answer, and check its order in time."""
        attempt.time = reply.time
        attempt.results = reply.results
        attempt.answered_s = self._trace.now_s()
        if self._takeover_time is not None and attempt.time > self._takeover_time:
            raise self._trace.violated(
                "never two ledgers that acknowledge",
                f"{attempt} was answered, and another cluster has taken over as of {self._takeover_time}",
            )
        self._note_answer(attempt, is_late_enough=attempt.time > attempt.floor)

    def seen(self, query: RecordedQuery, response: bytes, *, time: int, index: int) -> None:
        """Record a query's answer, and check that it is not stale. `time` and `index` identify the state it saw."""
        query.response = response
        query.time = time
        query.index = index
        self._note_answer(query, is_late_enough=time >= query.floor)

    def _note_answer(self, request: Attempt | RecordedQuery, *, is_late_enough: bool) -> None:
        assert request.outcome == OPEN, "a request has one outcome"
        request.outcome = ANSWERED
        if not is_late_enough:
            raise self._trace.violated(
                "linearizability",
                f"{request} came when time {request.floor} had been answered, and is of time {request.time}",
            )
        # A read that may be stale is not promised to be linearizable, so its answer does not raise the floor.
        if request.time > self.floor and (isinstance(request, Attempt) or not request.is_local):
            self.floor = request.time
            self._floors.append((self._trace.now_s(), self.floor))

    def close(self, time: int) -> None:
        """Record that another cluster took over at this ledger time, so no later write may be acknowledged here."""
        self._takeover_time = time

    def refused(self, request: Attempt | RecordedQuery, *, is_unknown: bool) -> None:
        assert request.outcome == OPEN, "a request has one outcome"
        request.outcome = UNKNOWN if is_unknown else REFUSED

    # ---- the audit at the end of a run

    def inherit(self, before: RequestHistory, time: int) -> None:
        """Add the previous cluster's writes to this history, except those acknowledged after the takeover at `time`."""
        self.attempts += [attempt for attempt in before.attempts if attempt.outcome != ANSWERED or attempt.time <= time]

    def audit(
        self, committed: dict[int, CommittedEntry], restored: dict[int, str], begun: tuple[int, Epoch] = BOOTSTRAPPED
    ) -> Ledger:
        """Replay the committed log on a fresh ledger, check every answer and restored snapshot, and return that ledger.

        For a cluster that took over from another, `begun` gives the last log index that it inherited and its first
        epoch.
        """
        # `restored` has the digest of each snapshot that a node has loaded, by the index of its last entry.
        audit = _Audit(self._trace, self.attempts, self.queries, self._sizes)
        epoch = Epoch()
        for index in sorted(committed):
            if index == begun[0] + 1:
                epoch = audit.epoch = begun[1]
            payload = committed[index].payload
            if payload[:1] == REGULAR:
                epoch, command = advance(epoch, payload[1:])
                if command is not None:
                    audit.replay(_decode_command(command[1:]))
                audit.epoch = epoch
            if index in restored and audit.ledger.state_digest() != restored[index]:
                raise self._trace.violated(
                    "digests are equal", f"a snapshot of entry {index} held another ledger than the log gives"
                )
        audit.conclude()
        return audit.ledger


# ---- recording requests where they enter a node


class _Named(msgspec.Struct, array_like=True):
    """Decodes only the id, which is the first field of every account, transfer and transaction in a request."""

    id: str


_decode_write = msgspec.msgpack.Decoder(tuple[int, list[_Named]]).decode


class _Write(RpcCall):
    """Wraps the RPC call of a write, to record its answer or refusal in the history."""

    __slots__ = ("_attempt", "_history")

    def __init__(self, call: RpcCall, history: RequestHistory, attempt: Attempt) -> None:
        super().__init__(call.connection, call.message_id, call.size_bytes)
        self.gives_up_s = call.gives_up_s
        self._history = history
        self._attempt = attempt

    def answer(self, reply: object, *, size_bytes_max: int | None = None) -> None:
        assert isinstance(reply, BatchReply)
        self._history.answered(self._attempt, reply)
        super().answer(reply, size_bytes_max=size_bytes_max)

    def refuse(self, code: str, message: str, *, leader: str | None = None) -> None:
        self._history.refused(self._attempt, is_unknown=code == UNKNOWN_CODE)
        super().refuse(code, message, leader=leader)


class _Query(RpcCall):
    """Wraps the RPC call of a query, to record its answer or refusal in the history."""

    __slots__ = ("_arrived", "_history", "_is_altered", "_query", "_state")

    def __init__(
        self,
        call: RpcCall,
        history: RequestHistory,
        query: RecordedQuery,
        state: State,
        is_altered: Callable[[], bool],
    ) -> None:
        super().__init__(call.connection, call.message_id, call.size_bytes)
        self._history = history
        self._query = query
        self._state = state
        # The node's `State` when the query arrived: its ledger time, applied index and count of interruptions.
        self._arrived = state()
        self._is_altered = is_altered

    def send(self, response: bytes) -> None:
        # A trial balance is meant to reveal a corrupted balance, so its answer need not match the log then.
        is_excused = self._query.operation is Operations.trial_balance and self._is_altered()
        if self._query.outcome == OPEN and not is_excused:
            time, index, waits = self._state()
            if waits > self._arrived[2]:
                self._query.since = max(self._arrived[0], self._query.floor)
            self._history.seen(self._query, response, time=time, index=index)
        super().send(response)

    def refuse(self, code: str, message: str, *, leader: str | None = None) -> None:
        self._history.refused(self._query, is_unknown=False)
        super().refuse(code, message, leader=leader)


def record_requests(
    history: RequestHistory, begin: BeginRequest, state: State, is_altered: Callable[[], bool]
) -> BeginRequest:
    """Wrap a node's request handler `begin`, so that every request and reply is recorded in `history`.

    `is_altered` returns whether a fault has corrupted a balance in this node's memory.
    """

    def watch(call: Call, operation: Operation[Any, Any], read: Callable[[], Any]) -> None:
        assert isinstance(call, RpcCall)
        request = read()
        if isinstance(request, CheckedRequest):
            _, events = _decode_write(request.encoded)
            call = _Write(call, history, history.attempt(*(event.id for event in events)))
        # Skip balance queries, whose partial answers depend on concurrent payments. observers.py checks their totals.
        elif operation.reads_ledger and operation not in (Operations.balances, Operations.clock):
            call = _Query(call, history, history.query(operation, request), state, is_altered)
        begin(call, operation, lambda: request)

    return watch


_decode_response = msgspec.msgpack.Decoder(RpcResponse).decode
# The functions with which a node answers the recorded queries.
_ANSWERS: Final[dict[Operation[Any, Any], QueryFunction]] = {
    **{operation: query.answer for operation, query in QUERIES.items()},
    Operations.changes: changes_page,
    Operations.packed_changes: changes_page,
    Operations.list_access: lambda ledger, *_: granted_access(ledger),
}


def _recompute_answer(ledger: Ledger, query: RecordedQuery, epoch: Epoch) -> bytes:
    """Run a recorded query against `ledger`, and return the encoded answer as a node in `epoch` would send it."""
    context = QueryContext(query.index)
    lineage = epoch.lineage
    if query.operation in (Operations.changes, Operations.packed_changes):
        page = Operations.changes.reply_decoder.decode(_decode_response(query.response).result)
        # The last argument stands in for the cluster's founding id. While a ledger's lineage is still 0, its change
        # cursors begin with the first cluster's founding id instead. The audit is not given that id, so it takes it
        # from the cursor that was sent.
        context = QueryContext(query.index, epoch, epoch.lineage or int(lineage_of(page.cursor), 16))
    answer = _ANSWERS[query.operation](ledger, context, strip_lineage(query.request, lineage))
    reply = with_lineage(run_slices(answer) if isinstance(answer, Generator) else answer, lineage)
    return _meaning(query, msgspec.msgpack.encode(reply))


def _sent_answer(query: RecordedQuery) -> bytes:
    return _meaning(query, bytes(_decode_response(query.response).result))


def _meaning(query: RecordedQuery, answer: bytes) -> bytes:
    """Normalise an answer for comparison, because the packing of change events depends on when they arrived."""
    if query.operation is Operations.list_access:
        # These two fields depend on the answering node and on its clock, rather than on the log.
        entries = Operations.list_access.reply_decoder.decode(answer)
        return msgspec.msgpack.encode([replace(entry, last_used_at=None, is_expired=False) for entry in entries])
    if query.operation is not Operations.packed_changes:
        return answer
    return msgspec.msgpack.encode(Operations.packed_changes.reply_decoder.decode(answer).unpacked())


class _Audit:
    """Replays the committed commands on a fresh ledger, and compares the recorded answers with its results."""

    def __init__(
        self, trace: SimTrace, attempts: list[Attempt], queries: list[RecordedQuery], sizes: WindowSizes
    ) -> None:
        self._trace = trace
        # `epoch` is the ledger's epoch at the log entry that is being replayed.
        self.ledger = Ledger(sizes=sizes)
        self.epoch = Epoch()
        self._by_key: dict[Key, list[Attempt]] = {}
        for attempt in attempts:
            self._by_key.setdefault(attempt.key, []).append(attempt)
        # How often each write is in the log.
        self._times_logged: dict[Key, int] = {}
        # The results that the replay gives each write, by the write's key and ledger time.
        self._answers: dict[tuple[Key, int], bytes] = {}
        self._created: set[str] = set()
        answered = [query for query in queries if query.outcome == ANSWERED]
        # The queries that are yet to be checked, with the earliest last, so that `pop` takes them in order.
        self._queries = sorted(answered, key=lambda query: query.time, reverse=True)
        self._spanning = {
            query: SpanningAnswer(_sent_answer(query))
            for query in answered
            if query.since is not None and query.since < query.time
        }

    def replay(self, command: Command) -> None:
        """Check the queries that were answered before this command, and then apply it and record its results."""
        self._check_due_queries(lambda query: query.time < command.time)
        for request, results in zip(command.requests, self.ledger.apply(command), strict=True):
            if not isinstance(request, CreateAccounts | CreateTransfers | CreateTransactions):
                continue  # Other request types have no ids to look up, so only queries and digests check their effect.
            key = tuple(item.id for item in request.items)
            self._times_logged[key] = self._times_logged.get(key, 0) + 1
            self._answers[key, results.timestamp] = bytes(results.results)
            for name, result in zip(key, results.results, strict=True):
                if result == CREATED:
                    if name in self._created:
                        raise self._trace.violated("at most once", f"{name} was created again at {results.timestamp}")
                    self._created.add(name)

    def _answer(self, query: RecordedQuery) -> bytes:
        """Return the answer that the replayed ledger gives now.

        A restored ledger that is not open yet may put the lineage of the cluster that it came from into its cursors, so
        that variant is accepted too.
        """
        epoch = self.epoch
        if not epoch.is_open and epoch.origin is not None:
            with suppress(ClientError):
                answer = _recompute_answer(self.ledger, query, replace(epoch, lineage=epoch.origin.lineage))
                if answer == _sent_answer(query):
                    return answer
        return _recompute_answer(self.ledger, query, epoch)

    def _check_due_queries(self, is_due: Callable[[RecordedQuery], bool]) -> None:
        """Compare interrupted queries with the present state. Then check each query for which `is_due` is true."""
        for query, spanning in self._spanning.items():
            if (query.since or 0) <= self.ledger.time and not spanning.is_explained:
                # The query's cursor may point past this earlier state, which then refuses the query. Skip this state.
                with suppress(ValueError, ClientError):
                    spanning.compare(self.ledger, self._answer(query))
        while self._queries and is_due(self._queries[-1]):
            query = self._queries.pop()
            if query in self._spanning and self._spanning.pop(query).is_explained:
                continue
            sent = _sent_answer(query)
            expected = self._answer(query)
            if expected != sent or query.time != self.ledger.time:
                raise self._trace.violated(
                    "linearizability",
                    f"{query.operation.name} {query.request} was answered "
                    f"{msgspec.msgpack.decode(sent)} at time {query.time}; the log gives "
                    f"{msgspec.msgpack.decode(expected)} at time {self.ledger.time}",
                )

    def conclude(self) -> None:
        """Check the remaining queries, all writes, and that debits equal credits."""
        self._check_due_queries(lambda _query: True)
        for key, attempts in self._by_key.items():
            self._check_write(key, attempts)
        for line in self.ledger.recount():
            if (line.debits_posted, line.debits_pending) != (line.credits_posted, line.credits_pending):
                raise self._trace.violated("the ledger balances", str(line))

    def _check_write(self, key: Key, attempts: list[Attempt]) -> None:
        """Check that the log has each answered attempt of a write with the same results, and no refused attempt."""
        answered = 0
        for attempt in attempts:
            if attempt.outcome == ANSWERED:
                answered += 1
                logged_results = self._answers.get((key, attempt.time))
                if logged_results != attempt.results:
                    what = (
                        "is not in the log"
                        if logged_results is None
                        else f"has the answer {list(logged_results)} in the log"
                    )
                    raise self._trace.violated(
                        "no acknowledged command lost",
                        f"{key} was answered {list(attempt.results)} at {attempt.time}; it {what}",
                    )
        undecided = sum(attempt.outcome in (OPEN, UNKNOWN) for attempt in attempts)
        log_count = self._times_logged.get(key, 0)
        if not answered <= log_count <= answered + undecided:
            raise self._trace.violated(
                "errors are classified correctly",
                f"{key} is in the log {log_count} times; of its {len(attempts)} attempts {answered} were answered and "
                f"{undecided} have an unknown outcome, so the others, which were refused, took effect",
            )
