"""Handles the three create operations: checks the writes of limited callers, then passes them to group commit.

A limited caller is restricted to the accounts of one prefix. account_scope.py has the rules that need no ledger state,
and this module those that do. From command version 4 on, the ledger itself decides who may post, void or reverse a
transfer (ledger/rules/permissions.py). This module checks the same beforehand, only to give a clearer error message.
Compiled code screens a request first (`screened`), and these checks run only on what it could not pass.

Holds from before version 4 do not record who placed them. So until every member has version 4, the leader puts an
*ownership mark* in front of the request for each hold. A mark is a transfer that always fails, so that the ledger keeps
its id among the failed ids. Every release applies a mark alike, and it is archived and backed up with the hold.

1. A mark's id is a hash of the caller's prefix, the hold's id, and the timestamp that the hold gets if this very
   request creates it. So resending the id of somebody else's hold does not claim that hold.
2. If an unlimited caller places a hold on a limited payer's account, the mark uses the prefix "".
3. A token also gets a mark when it is granted. A token without one comes from a release that marked no holds. It can
   still settle unmarked holds, except for holds that close an account or were imported.
4. From the check of a post or void until it is applied, nobody else can place a hold with its target's id. `HoldClaims`
   ensures this.
"""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from raftpay.config import COMMAND_OVERHEAD_BYTES_MAX, KIB, ClusterConfig
from raftpay.errors import ProtocolError
from raftpay.ledger import Ledger, TransactionRecord, Transfer, TransferFlag, TransferRecord
from raftpay.ledger.command_codec import encode_events, scan_transfers
from raftpay.ledger.internal_accounts import MARK_PREFIX
from raftpay.ledger.rules.permissions import is_in_prefix, may_target
from raftpay.ledger.slices import Slices
from raftpay.ledger.types import CALLERS_VERSION
from raftpay.protocol import Role
from raftpay.replica.losses import losses_of
from raftpay.replica.replica import Replica
from raftpay.server.account_scope import (
    RESERVED_WORDS,
    TransferVisibility,
    reversed_on_conditions,
    scope_refusal,
    transfers_in,
)
from raftpay.server.callers import may_backdate, may_force, with_current_rights
from raftpay.server.calls import FORBIDDEN, TOO_LARGE, UNAVAILABLE, UNSUPPORTED, Call, CallerConnection, CallProxy
from raftpay.server.group_commit import TOO_EARLY, GroupCommit
from raftpay.server.quotas import Quotas
from raftpay.server.reads import LIGHT_ROWS_MAX, LinearizableReads
from raftpay.server.requests import CheckedRequest
from raftpay.server.write_replies import ReceiptCall

_CLOSING: Final = TransferFlag.CLOSING_DEBIT | TransferFlag.CLOSING_CREDIT
_encode: Final = msgspec.msgpack.Encoder().encode


def _mark_id(*about: str | int | bytes) -> str:
    """Return the id of a mark that records who owns a hold. Ledgers store these ids, so never change the formula."""
    return MARK_PREFIX + hashlib.sha256(_encode(about)).hexdigest()[:32]


def _mark(mark_id: str) -> Transfer:
    """Return a transfer that always fails, so that the ledger stores `mark_id` among its failed ids."""
    return Transfer(mark_id, "", "", None, flags=int(TransferFlag.VOID_PENDING), target_id=mark_id[:-1])


def _request(events: Sequence[Transfer]) -> bytes:
    return b"\x92\x02" + encode_events(events)


def token_mark(token_hash: bytes) -> CheckedRequest:
    """Return the request that bars a new token from settling old holds, which do not record who placed them."""
    encoded = _request([_mark(_mark_id(token_hash))])
    return CheckedRequest(msgspec.Raw(encoded), len(encoded), 1)


def with_marks(events: Sequence[Transfer], holds: Sequence[int], prefix: str, time: int) -> bytes:
    """Encode the events as a request, preceded by one mark for each hold. A mark records who placed the hold.

    `holds` are indexes into `events`, and `time` is the first mark's timestamp. The length of the result does not
    depend on `time`.
    """
    first = time + len(holds)
    marks = [_mark(_mark_id(prefix, events[place].id, first + place)) for place in holds]
    return _request([*marks, *events])


def foreign_hold(ledger: Ledger, holds: Sequence[TransferRecord], prefix: str, token_hash: bytes) -> Slices[str]:
    """Return the id of one of `holds` that this caller is not allowed to post or void, or "" if it may settle all."""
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
    """Locks the ids of the holds that running requests place or settle, so that two callers cannot race for an id."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._ids: defaultdict[str, Counter[str]] = defaultdict(Counter)
        # These are (timestamp, prefix, ids) of requests whose call has ended but whose log entry may still commit.
        self._undecided: list[tuple[int, str, Collection[str]]] = []

    def try_claim(self, prefix: str, ids: Collection[str]) -> bool:
        """Claim all the ids and return True, or claim none if a caller with another prefix has claimed any."""
        undecided, self._undecided = self._undecided, []
        for time, owner, claimed in undecided:
            self.release(owner, claimed, at=time)
        if any(other != prefix and not theirs.keys().isdisjoint(ids) for other, theirs in self._ids.items()):
            return False
        self._ids[prefix].update(ids)
        return True

    def release(self, prefix: str, ids: Collection[str], *, at: int) -> None:
        """Release the locks on `ids`, but not before the ledger's time reaches `at`.

        `at` is the request's timestamp in the log, after which its outcome is certain. Pass 0 to release at once.
        """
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
# An encoded request starts with an array header and a tag, which take this many bytes before the events.
_HEAD_BYTES: Final = 2


def screened(ledger: Ledger, request: CheckedRequest, name: str) -> CheckedRequest:
    """Return a limited caller's request with `doubtful` set, if compiled code finds it within that caller's scope."""
    if not request.is_transfers or ledger.version_min < CALLERS_VERSION:
        return request
    return replace(request, doubtful=ledger.screen(request.encoded, name, RESERVED_WORDS))


def write_violation(
    ledger: Ledger, request: CheckedRequest, name: str, prefix: str
) -> Slices[tuple[str, TransferVisibility]]:
    """Return why the ledger's state forbids a limited caller these transfers or transactions, or "" if it does not.

    What the check has learnt about the transfers is returned too. It can read the disk.
    """
    pause = [None] if request.size_bytes > 64 * KIB and request.doubtful != [] else []
    events = [] if request.doubtful == [] else transfers_in(request)
    if request.doubtful:
        events = [events[place] for place in request.doubtful]
    yield from pause
    ids = [*{id_: None for event in events for id_ in (event.id, event.target_id) if id_}]
    found = yield from ledger.queries.lookup_transfers(ids, with_metadata=False)
    yield from pause
    visibility = TransferVisibility(prefix, events, {one.id: one for one in found if one is not None})
    credited = visibility.credited_in_trial()
    yield from pause
    if request.doubtful is None:
        credited += yield from _refunded_in_trial(ledger, request, prefix)
        yield from pause
    accounts = ((id_, ledger.queries.flags_of(id_)) for id_ in dict.fromkeys(credited))
    complaint = visibility.complaint_about_credits(accounts)
    return complaint or (yield from _target_violation(ledger, name, visibility.targets(), prefix)), visibility


def _refunded_in_trial(ledger: Ledger, request: CheckedRequest, prefix: str) -> Slices[list[str]]:
    """Return other callers' accounts that the request's conditional reversals would credit."""

    def payers(record: TransactionRecord) -> list[str]:
        return [leg.debit_account for leg in record.legs if not leg.flags & (_PENDING | _VOID)]

    credited: list[str] = []
    for ids in reversed_on_conditions(request):
        made, undone = yield from ledger.queries.map_transactions(ids, prefix, payers)
        credited += undone if undone and made is None else ()
    return [name for name in credited if not is_in_prefix(name, prefix)]


def _target_violation(
    ledger: Ledger, name: str, targets: Sequence[tuple[Transfer, TransferRecord]], prefix: str
) -> Slices[str]:
    access = ledger.access
    foreign = next((target for event, target in targets if not may_target(access, name, event.flags, target)), None)
    if foreign is not None and not foreign.flags & _PENDING:
        return f"{foreign.id!r} was not paid to one of them. Its payee, or a payer for all accounts, can reverse it"
    if foreign is not None and foreign.flags & TransferFlag.MAKER_ONLY:
        return f"somebody else placed the hold {foreign.id!r} with MAKER_ONLY. Only {foreign.by} can post or void it"
    if foreign is not None and "capture" in access[name].withheld and not is_in_prefix(foreign.debit_account, prefix):
        return f"somebody else placed the hold {foreign.id!r}, and this token lacks the right to capture"
    hold_id = "" if foreign is None else foreign.id
    if not hold_id and (old := [target for _, target in targets if target.flags & _PENDING and not target.by]):
        hold_id = yield from foreign_hold(ledger, old, prefix, access[name].token)
    return hold_id and f"somebody else placed the hold {hold_id!r}. A payer for all accounts can post or void it"


class LimitedWrites:
    """Implements the operations create_accounts, create_transfers and create_transactions."""

    def __init__(
        self, config: ClusterConfig, replica: Replica, group_commit: GroupCommit, reads: LinearizableReads
    ) -> None:
        self._raft, self._ledger, self._machine = replica.raft, replica.ledger, replica.machine
        self._group_commit, self._reads = group_commit, reads
        self._size_bytes_max = config.entry_bytes_max - COMMAND_OVERHEAD_BYTES_MAX
        self._claims = HoldClaims(replica.ledger)
        self._quotas = Quotas(config.limits, replica, group_commit, reads)
        # For each connection, how many of its writes wait among its queries. Its later writes must not overtake them.
        self._waiting: Counter[CallerConnection] = Counter()

    @property
    def _knows_callers(self) -> bool:
        """Return whether the ledger has reached the version in which each new hold records who placed it."""
        return self._ledger.version_min >= CALLERS_VERSION

    def create_accounts(self, call: Call, request: CheckedRequest) -> None:
        if not (request.is_dated and self._refuses_dates(call)):
            self._keep_order(call, request, self._quotas.submit)

    def submit_action(self, call: Call, request: CheckedRequest) -> None:
        """Submit a write with a single result, such as a freeze, after the earlier writes of its connection."""
        self._keep_order(call, request, self._quotas.submit_action)

    def _keep_order(self, call: Call, request: CheckedRequest, submit: Callable[[Call, CheckedRequest], None]) -> None:
        def in_turn() -> Slices[None]:
            yield from ()
            submit(call, request)

        if call.connection in self._waiting:
            self._run_in_turn(call, in_turn())
        else:
            submit(call, request)

    def _check_loss_is_open(self) -> None:
        if not any(loss.is_open for loss in losses_of(self._machine.epoch, self._ledger.settings)):
            raise ProtocolError(
                "repeats are accepted only while a loss is open, and this ledger has none. Nothing was written. Send "
                "it as an ordinary request with the same id, whose refusal is final"
            )

    def create_transactions(self, call: Call, request: CheckedRequest) -> None:
        if request.is_repeat:
            self._check_loss_is_open()
        if (request.is_forced and self._refuses_force(call)) or (request.is_dated and self._refuses_dates(call)):
            return
        call = ReceiptCall(call, request, self._ledger, self._reads)
        prefix = with_current_rights(call.caller, self._ledger.access).accounts
        if not prefix:
            self._quotas.submit(call, request)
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
        """Refuse the call if its caller lacks the right to send value dates, and return whether it was refused.

        Even today's date is refused. Otherwise a request could succeed, and its retry be forbidden after midnight.
        """
        if not may_backdate(call.caller, self._ledger.access):
            call.refuse(
                FORBIDDEN,
                f"{call.caller.name} lacks the right to back-date, so it may not send a value date or an import. "
                "Leave out value_date and IMPORTED to book for today",
            )
        return not call.is_open

    def refuses_early(self, call: Call, feature: str) -> bool:
        """Refuse the call if the ledger is too old to record who sent a request. Return whether it was refused.

        Group commit's own version check comes too late: after an upgrade during the wait, it would let the request
        through although its caller's rights were never checked.
        """
        if (version := self._group_commit.proposer.version) < CALLERS_VERSION:
            call.refuse(UNSUPPORTED, TOO_EARLY.format(feature, CALLERS_VERSION, version))
        elif not self._knows_callers:
            self._group_commit.sweeper.sweep_now()
            call.refuse(UNAVAILABLE, "the cluster is switching to a new command version; try again")
        return not call.is_open

    def create_transfers(self, call: Call, request: CheckedRequest) -> None:
        if request.is_repeat:
            self._check_loss_is_open()
        if (request.is_forced and self._refuses_force(call)) or (request.is_dated and self._refuses_dates(call)):
            return
        access = self._ledger.access
        if access and (prefix := with_current_rights(call.caller, access).accounts):
            self._take_limited(call, request, prefix)
        elif access and not self._knows_callers and (prefixes := self._prefixes_at_stake(request)):
            events = transfers_in(request)
            if not (holds := _holds(events, prefixes)):
                self._quotas.submit(call, request)
            elif write := self._claim(call, events, holds, ""):
                self._submit(write, request)
        else:
            self._quotas.submit(call, request)

    def _take_limited(self, call: Call, request: CheckedRequest, prefix: str) -> None:
        if request.doubtful == [] and self._raft.is_ready and call.connection not in self._waiting:
            self._quotas.submit(call, request)
            return
        if self._knows_callers:
            is_heavy = request.event_count > LIGHT_ROWS_MAX
            self._run_in_turn(call, self._check(call, request, prefix), is_heavy=is_heavy)
            return
        events = transfers_in(request)
        is_new = any(event.target_id and not is_in_prefix(event.debit_account, prefix) for event in events)
        if is_new or self._group_commit.proposer.version >= CALLERS_VERSION:
            self.refuses_early(
                call, "a limited token's reversal, or its post or void that names no debit account of its own,"
            )
        elif write := self._claim(call, events, _holds(events, (prefix,)), prefix):
            self._run_in_turn(write, self._check(write, request, prefix))

    def _run_in_turn(self, call: Call, steps: Slices[None], *, is_heavy: bool = False) -> None:
        """Run `steps` among the connection's queries. Until they end, its later writes must take the same way."""

        def counted() -> Slices[None]:
            try:
                yield from steps
            finally:
                self._waiting[call.connection] -= 1
                if not self._waiting[call.connection]:
                    del self._waiting[call.connection]

        self._reads.submit_local(call, counted(), is_heavy=is_heavy)
        if call.is_open:
            self._waiting[call.connection] += 1

    def _check(self, call: Call, request: CheckedRequest, prefix: str) -> Slices[None]:
        """Submit the write if the caller, limited to the accounts of `prefix`, may make it. Otherwise refuse it."""
        term, was_ready = self._raft.term, self._raft.is_ready
        complaint, visibility = yield from write_violation(self._ledger, request, call.caller.name, prefix)
        if complaint:
            call.refuse(FORBIDDEN, scope_refusal(call.caller.name, prefix, complaint))
        elif not was_ready or self._raft.term != term:
            call.refuse(UNAVAILABLE, "the leader has changed; nothing was written, try again")
        elif isinstance(call, _MarkedWrite):
            call.shown = visibility.shown
            self._submit(call, request)
        else:
            self._quotas.submit(call, request)

    # ---- before command version 4 -----------------------------------------------------------------------------------

    def _prefixes_at_stake(self, request: CheckedRequest) -> tuple[str, ...]:
        """Return the account prefixes to which payers are limited, or () if the request certainly has no holds."""
        count, all_flags, _ = scan_transfers(memoryview(request.encoded)[_HEAD_BYTES:])
        if count and not all_flags & _PENDING:
            return ()
        entries = self._ledger.access.values()
        return tuple(entry.accounts for entry in entries if entry.accounts and entry.role == Role.PAYER.value)

    def _claim(self, call: Call, events: list[Transfer], holds: list[int], prefix: str) -> "_MarkedWrite | None":
        """Claim the ids of the request's holds and return the wrapped call, or refuse the call and return None."""
        ids = {events[place].id for place in holds}
        if prefix:
            ids.update(event.target_id for event in events if event.target_id)
        if not self._claims.try_claim(prefix, ids):
            call.refuse(UNAVAILABLE, "another caller is using the id of one of these holds right now; try again")
            return None
        # Imported holds get no ownership mark, as they keep their own timestamps. If one event is imported, all are.
        marked = [] if events[0].flags & _IMPORTED else holds
        return _MarkedWrite(call, events, marked, prefix, lambda time: self._claims.release(prefix, ids, at=time))

    def _submit(self, write: "_MarkedWrite", request: CheckedRequest) -> None:
        # Set `encoded_at` even if no hold gets a mark: it also records the timestamp at which the id locks end.
        if any(event.target_id or event.flags & _PENDING for event in write.events):
            size_bytes, count = len(write.encoded_at(0)), len(write.holds) + request.event_count
            if size_bytes > self._size_bytes_max:
                write.refuse(TOO_LARGE, "these holds do not fit into one log entry (message_bytes_max): send fewer")
                return
            request = replace(request, size_bytes=size_bytes, event_count=count, encoded_at=write.encoded_at)
        self._quotas.submit(write, request)


def _holds(events: Sequence[Transfer], prefixes: tuple[str, ...]) -> list[int]:
    """Return the indexes of the events that place a hold on an account with one of these prefixes."""
    return [
        place for place, one in enumerate(events) if one.flags & _PENDING and one.debit_account.startswith(prefixes)
    ]


class _MarkedWrite(CallProxy):
    """Wraps a create_transfers call to which ownership marks are added, and removes their results from the reply.

    `holds` are the indexes of the events that get a mark. `release` unlocks the hold ids, given the request's timestamp
    or 0. `shown` turns the ledger's results into those that the caller may see.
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
