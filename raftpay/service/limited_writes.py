"""Takes accounts and transfers to group commit, with the checks for limited callers that need the ledger's state.

own_accounts.py has the rules, hold_owners.py knows whose a hold is. All is decided on the leader before the log, so the
replicated rules and results are those of every other release. Requests that concern no limited caller pass unchanged.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from raftpay.config import COMMAND_OVERHEAD_BYTES_MAX, ClusterConfig
from raftpay.ledger import CreateTransfers, Transfer, TransferFlag
from raftpay.ledger.logged import scan_transfers
from raftpay.operations import Role
from raftpay.replica.replica import Replica
from raftpay.service.callers import current
from raftpay.service.calls import FORBIDDEN, TOO_LARGE, UNAVAILABLE, Call
from raftpay.service.group_commit import GroupCommit
from raftpay.service.hold_owners import Claims, foreign_hold, with_marks
from raftpay.service.own_accounts import Sight, refusal
from raftpay.service.reads import LinearizableReads
from raftpay.service.requests import CheckedRequest

_transfers_of: Final = msgspec.msgpack.Decoder(CreateTransfers).decode
_PENDING: Final = int(TransferFlag.PENDING)
_IMPORTED: Final = int(TransferFlag.IMPORTED)
# What precedes the events in an encoded request.
_HEAD_BYTES: Final = 2


class LimitedWrites:
    """The handlers of create_accounts and create_transfers."""

    def __init__(
        self, config: ClusterConfig, replica: Replica, group_commit: GroupCommit, reads: LinearizableReads
    ) -> None:
        self._raft, self._ledger = replica.raft, replica.ledger
        self._group_commit, self._reads = group_commit, reads
        self._size_bytes_max = config.entry_bytes_max - COMMAND_OVERHEAD_BYTES_MAX
        self._claims = Claims(replica.ledger)

    def create_accounts(self, call: Call, request: CheckedRequest) -> None:
        def in_turn() -> Iterator[None]:
            yield from ()
            self._group_commit.submit(call, request)

        if current(call.caller, self._ledger.access).accounts:
            # It must not overtake transfers of its connection that are being checked.
            self._reads.submit_local(call, in_turn())
        else:
            self._group_commit.submit(call, request)

    def create_transfers(self, call: Call, request: CheckedRequest) -> None:
        access = self._ledger.access
        if access and (prefix := current(call.caller, access).accounts):
            events = _transfers_of(request.encoded).events
            if write := self._claim(call, events, _holds(events, (prefix,)), prefix):
                self._reads.submit_local(write, self._check(write, request, access[call.caller.name].token))
        elif access and (prefixes := self._prefixes_at_stake(request)):
            events = _transfers_of(request.encoded).events
            if not (holds := _holds(events, prefixes)):
                self._group_commit.submit(call, request)
            elif write := self._claim(call, events, holds, ""):
                self._submit(write, request)
        else:
            self._group_commit.submit(call, request)

    def _prefixes_at_stake(self, request: CheckedRequest) -> tuple[str, ...]:
        """Those of all limited payers; none if the request is known to have no holds."""
        count, all_flags, _ = scan_transfers(memoryview(request.encoded)[_HEAD_BYTES:])
        if count and not all_flags & _PENDING:
            return ()
        entries = self._ledger.access.values()
        return tuple(entry.accounts for entry in entries if entry.accounts and entry.role == Role.PAYER.value)

    def _claim(self, call: Call, events: list[Transfer], holds: list[int], prefix: str) -> "_Write | None":
        """None if the call had to be refused."""
        ids = {events[place].id for place in holds}
        if prefix:
            ids.update(event.target_id for event in events if event.target_id)
        if not self._claims.try_claim(prefix, ids):
            call.refuse(UNAVAILABLE, "another caller is using the id of one of these holds right now; try again")
            return None
        # An imported hold keeps its own timestamp, and a batch is imported as a whole: it cannot be marked.
        marked = [] if events[0].flags & _IMPORTED else holds
        return _Write(call, events, marked, prefix, lambda time: self._claims.release(prefix, ids, at=time))

    def _check(self, write: "_Write", request: CheckedRequest, token: bytes) -> Iterator[None]:
        """In slices, because old holds and ids are looked up on disk. token: the hash of the caller's."""
        term, was_ready = self._raft.term, self._raft.is_ready
        ledger, events, prefix, name = self._ledger, write.events, write.prefix, write.caller.name
        ids = [*{id_: None for event in events for id_ in (event.id, event.target_id) if id_}]
        found = yield from ledger.queries.lookup_transfers(ids)
        sight = Sight(prefix, events, {one.id: one for one in found if one is not None})
        complaint = sight.complaint_about_credits(ledger.lookup_accounts(sight.credited_in_trial()))
        holds = [] if complaint else sight.holds_to_settle()
        if holds and (foreign := (yield from foreign_hold(ledger, holds, prefix, token))):
            complaint = f"somebody else placed the hold {foreign!r}. A payer for all accounts can post or void it"
        if complaint:
            write.refuse(FORBIDDEN, refusal(name, prefix, complaint))
        elif not was_ready or self._raft.term != term:
            write.refuse(UNAVAILABLE, "the leader has changed; nothing was written, try again")
        else:
            write.shown = sight.shown
            self._submit(write, request)

    def _submit(self, write: "_Write", request: CheckedRequest) -> None:
        # Also without marks, because claims last until the request's time in the log has passed.
        if any(event.target_id or event.flags & _PENDING for event in write.events):
            size_bytes, count = len(write.encoded_at(0)), len(write.holds) + request.event_count
            if size_bytes > self._size_bytes_max:
                write.refuse(TOO_LARGE, "these holds do not fit into one log entry (message_bytes_max): send fewer")
                return
            request = replace(request, size_bytes=size_bytes, event_count=count, encoded_at=write.encoded_at)
        self._group_commit.submit(write, request)


def _holds(events: Sequence[Transfer], prefixes: tuple[str, ...]) -> list[int]:
    """The places of the holds on accounts with one of these prefixes."""
    return [
        place for place, one in enumerate(events) if one.flags & _PENDING and one.debit_account.startswith(prefixes)
    ]


class _Write:
    """Stands for a call of create_transfers on its way through the log.

    holds: the places of the events that get a mark. release: ends its claims; takes its time in the log, or 0.
    shown: turns the ledger's results into those that the caller may see.
    """

    def __init__(
        self, call: Call, events: list[Transfer], holds: list[int], prefix: str, release: Callable[[int], None]
    ) -> None:
        self._call, self._release, self._time = call, release, 0
        self.events, self.holds, self.prefix = events, holds, prefix
        self.shown: Callable[[bytes], bytes] = bytes
        self.outlet, self.caller, self.size_bytes = call.outlet, call.caller, call.size_bytes
        self.message_id, self.is_open, self.is_refused = call.message_id, True, False

    def encoded_at(self, time: int) -> msgspec.Raw:
        self._time = time
        return msgspec.Raw(with_marks(self.events, self.holds, self.prefix, time))

    def answer(self, reply: object, *, size_bytes_max: int | None = None) -> None:
        assert isinstance(reply, tuple), "group commit answers with a time and the results"
        (time, results), marks = reply, len(self.holds)
        self.is_open = False
        self._release(0)
        self._call.answer((time + marks, self.shown(results[marks:])))

    def refuse(self, code: str, message: str, *, leader: str | None = None) -> None:
        self.is_open, self.is_refused = False, True
        self._release(self._time)
        self._call.refuse(code, message, leader=leader)
