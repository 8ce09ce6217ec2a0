"""Who placed a hold before command version 4, so that a limited caller can settle its own holds and no others.

Such a row has no caller. So until every member has version 4, the leader puts a *mark* in front of the request for each
such hold: an event that always fails, and whose id the ledger therefore keeps among the failed ids. Every release
applies it alike, and it is sealed and backed up with the hold.

1. A mark's id is a hash of the author's prefix, the hold's id, and the timestamp that the hold gets if this very
   request creates it. Sending the id of somebody else's hold again therefore claims nothing.
2. A hold has the prefix "" if a caller without a limit placed it on an account that a limited payer may debit.
3. A token is marked when it is granted. One without a mark is from a release that marked no holds, so it may also
   settle holds without any mark, as it always could. It may not undo such a closing.
4. Between the check of a hold and the moment at which its post or void is applied, nobody else may place a hold with
   that id: see `HoldClaims`.

Takes accounts, transfers and transactions to group commit, with the checks for limited callers that need the
ledger's state. Requests that concern no limited caller pass unchanged.

account_scope.py has the rules that need no rows. Since command version 4 the ledger itself decides who may post, void or
reverse what (ledger/rules/permissions.py); it is asked here beforehand only to refuse the request with a clear message.
Before that version, and for the holds of that time, limited_writes.py knows whose a hold is.
"""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from raftpay.config import COMMAND_OVERHEAD_BYTES_MAX, KIB, ClusterConfig
from raftpay.ledger import Ledger, TransactionRecord, Transfer, TransferFlag, TransferRecord
from raftpay.ledger.command_codec import encode_events, scan_transfers
from raftpay.ledger.internal_accounts import MARK_PREFIX
from raftpay.ledger.rules.permissions import is_in_prefix, may_target
from raftpay.ledger.slices import Slices
from raftpay.ledger.types import CALLERS_VERSION
from raftpay.protocol import Role
from raftpay.replica.replica import Replica
from raftpay.server.account_scope import TransferVisibility, reversed_on_conditions, scope_refusal, transfers_in
from raftpay.server.callers import may_backdate, may_force, with_current_rights
from raftpay.server.calls import FORBIDDEN, TOO_LARGE, UNAVAILABLE, UNSUPPORTED, Call, CallProxy
from raftpay.server.group_commit import TOO_EARLY, GroupCommit
from raftpay.server.reads import LIGHT_ROWS_MAX, LinearizableReads
from raftpay.server.requests import CheckedRequest
from raftpay.server.write_replies import ReceiptCall

_CLOSING: Final = TransferFlag.CLOSING_DEBIT | TransferFlag.CLOSING_CREDIT
_encode: Final = msgspec.msgpack.Encoder().encode


def _mark_id(*about: str | int | bytes) -> str:
    """Stored ledgers have these ids: the way in which they are made must never change."""
    return MARK_PREFIX + hashlib.sha256(_encode(about)).hexdigest()[:32]


def _mark(mark_id: str) -> Transfer:
    """Voids a transfer that does not exist, which spends its id and changes nothing else."""
    return Transfer(mark_id, "", "", None, flags=int(TransferFlag.VOID_PENDING), target_id=mark_id[:-1])


def _request(events: Sequence[Transfer]) -> bytes:
    return b"\x92\x02" + encode_events(events)


def token_mark(token_hash: bytes) -> CheckedRequest:
    """The request that marks a new token."""
    encoded = _request([_mark(_mark_id(token_hash))])
    return CheckedRequest(msgspec.Raw(encoded), len(encoded), 1)


def with_marks(events: Sequence[Transfer], holds: Sequence[int], prefix: str, time: int) -> bytes:
    """The encoded request: a mark for each hold, then the events. Its length does not depend on the time.

    holds: their places among the events. time: that of the first mark.
    """
    first = time + len(holds)
    marks = [_mark(_mark_id(prefix, events[place].id, first + place)) for place in holds]
    return _request([*marks, *events])


def foreign_hold(ledger: Ledger, holds: Sequence[TransferRecord], prefix: str, token_hash: bytes) -> Slices[str]:
    """The id of one of the holds that the bearer of that token, limited to that prefix, may not settle; "" if none."""
    own = {_mark_id(prefix, hold.id, hold.timestamp): hold for hold in holds}
    token = _mark_id(token_hash)
    found = yield from ledger.queries.failed_among([token, *own])
    for hold in (hold for mark, hold in own.items() if mark not in found):
        if token in found or hold.flags & (_CLOSING | TransferFlag.IMPORTED):
            return hold.id
        account = hold.debit_account
        of_others = [_mark_id(account[:length], hold.id, hold.timestamp) for length in range(len(account) + 1)]
        if (yield from ledger.queries.failed_among(of_others)):
            return hold.id
        yield
    return ""


class HoldClaims:
    """The ids of holds that requests under way place or settle, by the prefix of their callers."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._ids: defaultdict[str, Counter[str]] = defaultdict(Counter)
        # Of requests whose calls have ended while they were in the log: their time, prefix and ids.
        self._undecided: list[tuple[int, str, Collection[str]]] = []

    def try_claim(self, prefix: str, ids: Collection[str]) -> bool:
        """Claims all or, if callers with another prefix have claimed one of them, none."""
        undecided, self._undecided = self._undecided, []
        for time, owner, claimed in undecided:
            self.release(owner, claimed, at=time)
        if any(other != prefix and not theirs.keys().isdisjoint(ids) for other, theirs in self._ids.items()):
            return False
        self._ids[prefix].update(ids)
        return True

    def release(self, prefix: str, ids: Collection[str], *, at: int) -> None:
        """at: the request's time in the log, 0 for none. Once the ledger is past it, its fate is decided."""
        if at > self._ledger.time:
            self._undecided.append((at, prefix, ids))
            return
        claimed = self._ids[prefix]
        for id_ in ids:
            claimed[id_] -= 1
            if not claimed[id_]:
                del claimed[id_]
        if not claimed:
            del self._ids[prefix]


_PENDING: Final = int(TransferFlag.PENDING)
_VOID: Final = int(TransferFlag.VOID_PENDING)
_IMPORTED: Final = int(TransferFlag.IMPORTED)
# What precedes the events in an encoded request.
_HEAD_BYTES: Final = 2


class LimitedWrites:
    """The handlers of create_accounts, create_transfers and create_transactions."""

    def __init__(
        self, config: ClusterConfig, replica: Replica, group_commit: GroupCommit, reads: LinearizableReads
    ) -> None:
        self._raft, self._ledger = replica.raft, replica.ledger
        self._group_commit, self._reads = group_commit, reads
        self._size_bytes_max = config.entry_bytes_max - COMMAND_OVERHEAD_BYTES_MAX
        self._claims = HoldClaims(replica.ledger)

    @property
    def _knows_callers(self) -> bool:
        """Whether every hold from now on has its caller in its row, and all others can be looked up."""
        return self._ledger.version_min >= CALLERS_VERSION

    def create_accounts(self, call: Call, request: CheckedRequest) -> None:
        def in_turn() -> Slices[None]:
            yield from ()
            self._group_commit.submit(call, request)

        if request.is_dated and self._refuses_dates(call):
            return
        if with_current_rights(call.caller, self._ledger.access).accounts:
            # It must not overtake transfers of its connection that are being checked.
            self._reads.submit_local(call, in_turn())
        else:
            self._group_commit.submit(call, request)

    def create_transactions(self, call: Call, request: CheckedRequest) -> None:
        if (request.is_forced and self._refuses_force(call)) or (request.is_dated and self._refuses_dates(call)):
            return
        call = ReceiptCall(call, request, self._ledger, self._reads)
        prefix = with_current_rights(call.caller, self._ledger.access).accounts
        if not prefix:
            self._group_commit.submit(call, request)
        elif not self.refuses_early(call, request.feature):
            self._take_limited(call, request, prefix)

    def _refuses_force(self, call: Call) -> bool:
        if not may_force(call.caller, self._ledger.access):
            call.refuse(
                FORBIDDEN,
                f"{call.caller.name} may not send FORCED transfers: that requires a token from "
                "`raftpay access add NAME --role payer --with force`",
            )
        return not call.is_open

    def _refuses_dates(self, call: Call) -> bool:
        """Refuse today's date too. Otherwise a request could take effect, and its retry be forbidden after midnight."""
        if not may_backdate(call.caller, self._ledger.access):
            call.refuse(
                FORBIDDEN,
                f"{call.caller.name} lacks the right to back-date, so it may not send a value date or an import. "
                "Leave out value_date and IMPORTED to book for today",
            )
        return not call.is_open

    def refuses_early(self, call: Call, feature: str) -> bool:
        """Refuses the call unless the ledger knows callers. That is not left to group commit: if the version rose while
        a request waits there, it would be logged unchecked.
        """
        if (version := self._group_commit.version) < CALLERS_VERSION:
            call.refuse(UNSUPPORTED, TOO_EARLY.format(feature, CALLERS_VERSION, version))
        elif not self._knows_callers:
            self._group_commit.sweep()
            call.refuse(UNAVAILABLE, "the cluster is switching to a new command version; try again")
        return not call.is_open

    def create_transfers(self, call: Call, request: CheckedRequest) -> None:
        if (request.is_forced and self._refuses_force(call)) or (request.is_dated and self._refuses_dates(call)):
            return
        access = self._ledger.access
        if access and (prefix := with_current_rights(call.caller, access).accounts):
            self._take_limited(call, request, prefix)
        elif access and not self._knows_callers and (prefixes := self._prefixes_at_stake(request)):
            events = transfers_in(request)
            if not (holds := _holds(events, prefixes)):
                self._group_commit.submit(call, request)
            elif write := self._claim(call, events, holds, ""):
                self._submit(write, request)
        else:
            self._group_commit.submit(call, request)

    def _take_limited(self, call: Call, request: CheckedRequest, prefix: str) -> None:
        if self._knows_callers:
            is_heavy = request.event_count > LIGHT_ROWS_MAX
            self._reads.submit_local(call, self._check(call, request, prefix), is_heavy=is_heavy)
            return
        events = transfers_in(request)
        is_new = any(event.target_id and not is_in_prefix(event.debit_account, prefix) for event in events)
        if is_new or self._group_commit.version >= CALLERS_VERSION:
            self.refuses_early(
                call, "a limited token's reversal, or its post or void that names no debit account of its own,"
            )
        elif write := self._claim(call, events, _holds(events, (prefix,)), prefix):
            self._reads.submit_local(write, self._check(write, request, prefix))

    def _check(self, call: Call, request: CheckedRequest, prefix: str) -> Slices[None]:
        """In slices, because old holds and ids are looked up on disk."""
        term, was_ready, ledger = self._raft.term, self._raft.is_ready, self._ledger
        pause = [None] if request.size_bytes > 64 * KIB else []
        events = transfers_in(request)
        yield from pause
        ids = [*{id_: None for event in events for id_ in (event.id, event.target_id) if id_}]
        found = yield from ledger.queries.lookup_transfers(ids, with_metadata=False)
        yield from pause
        visibility = TransferVisibility(prefix, events, {one.id: one for one in found if one is not None})
        credited = visibility.credited_in_trial()
        yield from pause
        credited += yield from self._refunded_in_trial(request, prefix)
        yield from pause
        complaint = visibility.complaint_about_credits(
            ledger.lookup_accounts([id_])[0] for id_ in dict.fromkeys(credited)
        )
        if complaint := complaint or (yield from self._target_violation(call, visibility.targets(), prefix)):
            call.refuse(FORBIDDEN, scope_refusal(call.caller.name, prefix, complaint))
        elif not was_ready or self._raft.term != term:
            call.refuse(UNAVAILABLE, "the leader has changed; nothing was written, try again")
        elif isinstance(call, _MarkedWrite):
            call.shown = visibility.shown
            self._submit(call, request)
        else:
            self._group_commit.submit(call, request)

    def _refunded_in_trial(self, request: CheckedRequest, prefix: str) -> Slices[list[str]]:
        """The accounts of others that new transactions credit by undoing another one, if their conditions are met."""

        def payers(record: TransactionRecord) -> list[str]:
            return [leg.debit_account for leg in record.legs if not leg.flags & (_PENDING | _VOID)]

        credited: list[str] = []
        for ids in reversed_on_conditions(request):
            made, undone = yield from self._ledger.queries.map_transactions(ids, prefix, payers)
            credited += undone if undone and made is None else ()
        return [name for name in credited if not is_in_prefix(name, prefix)]

    def _target_violation(
        self, call: Call, targets: Sequence[tuple[Transfer, TransferRecord]], prefix: str
    ) -> Slices[str]:
        name, access = call.caller.name, self._ledger.access
        foreign = next((target for event, target in targets if not may_target(access, name, event.flags, target)), None)
        if foreign is not None and not foreign.flags & _PENDING:
            return f"{foreign.id!r} was not paid to one of them. Its payee, or a payer for all accounts, can reverse it"
        if foreign is not None and foreign.flags & TransferFlag.MAKER_ONLY:
            return (
                f"somebody else placed the hold {foreign.id!r} with MAKER_ONLY. Only {foreign.by} can post or void it"
            )
        if (
            foreign is not None
            and "capture" in access[name].withheld
            and not is_in_prefix(foreign.debit_account, prefix)
        ):
            return f"somebody else placed the hold {foreign.id!r}, and this token lacks the right to capture"
        hold_id = "" if foreign is None else foreign.id
        if not hold_id and (old := [target for _, target in targets if target.flags & _PENDING and not target.by]):
            hold_id = yield from foreign_hold(self._ledger, old, prefix, access[name].token)
        return hold_id and f"somebody else placed the hold {hold_id!r}. A payer for all accounts can post or void it"

    # ---- before command version 4 -----------------------------------------------------------------------------------

    def _prefixes_at_stake(self, request: CheckedRequest) -> tuple[str, ...]:
        """Those of all limited payers; none if the request is known to have no holds."""
        count, all_flags, _ = scan_transfers(memoryview(request.encoded)[_HEAD_BYTES:])
        if count and not all_flags & _PENDING:
            return ()
        entries = self._ledger.access.values()
        return tuple(entry.accounts for entry in entries if entry.accounts and entry.role == Role.PAYER.value)

    def _claim(self, call: Call, events: list[Transfer], holds: list[int], prefix: str) -> "_MarkedWrite | None":
        """None if the call had to be refused."""
        ids = {events[place].id for place in holds}
        if prefix:
            ids.update(event.target_id for event in events if event.target_id)
        if not self._claims.try_claim(prefix, ids):
            call.refuse(UNAVAILABLE, "another caller is using the id of one of these holds right now; try again")
            return None
        # An imported hold keeps its own timestamp, and a batch is imported as a whole: it cannot be marked.
        marked = [] if events[0].flags & _IMPORTED else holds
        return _MarkedWrite(call, events, marked, prefix, lambda time: self._claims.release(prefix, ids, at=time))

    def _submit(self, write: "_MarkedWrite", request: CheckedRequest) -> None:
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


class _MarkedWrite(CallProxy):
    """Stands for a call of create_transfers on its way through the log.

    holds: the places of the events that get a mark. release: ends its claims; takes its time in the log, or 0.
    shown: turns the ledger's results into those that the caller may see.
    """

    def __init__(
        self, call: Call, events: list[Transfer], holds: list[int], prefix: str, release: Callable[[int], None]
    ) -> None:
        super().__init__(call)
        self._release, self._time = release, 0
        self.events, self.holds, self.prefix = events, holds, prefix
        self.shown: Callable[[bytes], bytes] = bytes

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
        self._release(self._time)
        super().refuse(code, message, leader=leader)
