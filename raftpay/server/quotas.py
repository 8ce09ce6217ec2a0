"""Enforces `[limits] accounts_max` and `open_holds_max`, on the leader and before a request reaches the log.

1. The ledger knows nothing of quotas. So nodes with different files cannot diverge, and nothing stops a standby, a
   restore or the replay of `raftpay reconcile`. A refused request is not logged, so its ids stay unused.
2. Only new accounts and holds count. A retry, an account of `raftpay pay`, a hold that closes an account and a payment
   that is repeated after a loss always pass.
3. A request reserves room until it is answered. If only such reservations are in the way, the refusal is temporary.
   A request that times out in the log gives up its room although it may still commit, so a quota can be exceeded by the
   commands in flight.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Final

import msgspec

from raftpay.config import LimitsConfig
from raftpay.ledger import CreateAccounts, CreateTransactions, CreateTransfers, Transfer, TransferFlag
from raftpay.ledger.internal_accounts import FILES_ACCOUNT, RUNS_ACCOUNT
from raftpay.ledger.query.history import ROWS_PER_SLICE
from raftpay.ledger.slices import Slices
from raftpay.replica.replica import Replica
from raftpay.server.calls import OVERLOADED, QUOTA, UNAVAILABLE, Call, CallerConnection, CallProxy
from raftpay.server.group_commit import GroupCommit
from raftpay.server.reads import LinearizableReads
from raftpay.server.requests import CheckedRequest

_PENDING: Final = int(TransferFlag.PENDING)
_CLOSING: Final = int(TransferFlag.CLOSING_DEBIT | TransferFlag.CLOSING_CREDIT)
_batch_of: Final = msgspec.msgpack.Decoder(CreateAccounts | CreateTransfers | CreateTransactions).decode


@dataclass(slots=True)
class _Quota:
    # What is counted, in the words of an error message, and the name of the setting.
    noun: str
    setting: str
    limit: int
    # The room that unanswered requests may still take.
    reserved: int = 0


class _ReservingCall(CallProxy):
    """Wraps a call, and reserves room in a quota until the call is answered or refused."""

    def __init__(self, call: Call, quota: _Quota, count: int) -> None:
        super().__init__(call)
        self._quota, self._count = quota, count
        quota.reserved += count

    def answer(self, reply: object, *, size_bytes_max: int | None = None) -> None:
        self._quota.reserved -= self._count
        super().answer(reply, size_bytes_max=size_bytes_max)

    def refuse(self, code: str, message: str, *, leader: str | None = None) -> None:
        self._quota.reserved -= self._count
        super().refuse(code, message, leader=leader)


class Quotas:
    """Passes batches of accounts, transfers and transactions to group commit, unless they would exceed a quota."""

    def __init__(
        self, limits: LimitsConfig, replica: Replica, group_commit: GroupCommit, reads: LinearizableReads
    ) -> None:
        self._raft, self._ledger, self._group_commit, self._reads = replica.raft, replica.ledger, group_commit, reads
        self._accounts = _Quota("accounts", "accounts_max", limits.accounts_max)
        self._holds = _Quota("open holds", "open_holds_max", limits.open_holds_max)
        # For each connection, how many of its writes wait among its queries. Its later writes must not overtake them.
        self._waiting: Counter[CallerConnection] = Counter()

    def submit(self, call: Call, request: CheckedRequest) -> None:
        """Queue the write or refuse it. Near a quota, its ids are first looked up, which may read the disk."""
        quota = self._quota_of(request)
        is_near = quota is not None and self._used(quota) + quota.reserved + request.event_count > quota.limit
        if is_near or call.connection in self._waiting:
            self._queue(call, request, quota, is_single=False)
        elif quota is None:
            self._group_commit.submit(call, request)
        else:
            self._group_commit.submit(_ReservingCall(call, quota, request.event_count), request)

    def submit_action(self, call: Call, request: CheckedRequest) -> None:
        """Queue a write with a single result, such as a freeze. It needs no room, but keeps its connection's order."""
        if call.connection in self._waiting:
            self._queue(call, request, None, is_single=True)
        else:
            self._group_commit.submit(call, request, is_single=True)

    def _queue(self, call: Call, request: CheckedRequest, quota: _Quota | None, *, is_single: bool) -> None:
        self._reads.submit_local(call, self._submit_in_turn(call, request, quota, self._raft.term, is_single=is_single))
        if call.is_open:
            self._waiting[call.connection] += 1

    def _quota_of(self, request: CheckedRequest) -> _Quota | None:
        if self._holds.limit and request.has_holds and not request.is_repeat:
            return self._holds
        return self._accounts if self._accounts.limit and not request.is_transfers else None

    def _used(self, quota: _Quota) -> int:
        return self._ledger.account_count if quota is self._accounts else self._ledger.pending_count

    def _submit_in_turn(
        self, call: Call, request: CheckedRequest, quota: _Quota | None, term: int, *, is_single: bool
    ) -> Slices[None]:
        # The first attempt of a retry may commit while its ids are looked up. They would then be counted twice, so a
        # refusal is final only if there was no room before the lookups either.
        used_before = 0 if quota is None else self._used(quota)
        try:
            added = 0 if quota is None else (yield from self._count_new(request))
        finally:
            self._waiting -= Counter([call.connection])
        if not self._raft.is_ready or self._raft.term != term:
            call.refuse(UNAVAILABLE, "the leader has changed; nothing was written, try again")
        elif quota is None or not added:
            self._group_commit.submit(call, request, is_single=is_single)
        elif min(used := self._used(quota), used_before) + added > quota.limit:
            call.refuse(
                QUOTA,
                f"the ledger has {used} {quota.noun}, and this request would add {added}, but at most {quota.limit} "
                f"are allowed ([limits] {quota.setting}). Nothing was written, and no id was spent. Send it again once "
                "there is room, or an operator has raised that limit",
            )
        elif used + quota.reserved + added > quota.limit:
            call.refuse(OVERLOADED, f"other requests may take the last room of {quota.setting}; try again later")
        else:
            self._group_commit.submit(_ReservingCall(call, quota, added), request)

    def _count_new(self, request: CheckedRequest) -> Slices[int]:
        """Return the most accounts or open holds that the request can add to the ledger."""
        batch = _batch_of(request.encoded)
        if isinstance(batch, CreateAccounts):
            ids = {event.id for event in batch.events} - {FILES_ACCOUNT, RUNS_ACCOUNT}
            return sum(not self._ledger.queries.has_account(id_) for id_ in ids)
        # Count the holds under each id. The legs of a transaction are retried under the transaction's id.
        holds: dict[str, int] = {}
        for event in batch.events:
            legs = [event] if isinstance(event, Transfer) else event.legs
            if count := sum(leg.flags & (_PENDING | _CLOSING) == _PENDING for leg in legs):
                holds[event.id] = max(count, holds.get(event.id, 0))
        names = list(holds)
        for first in range(0, len(names), ROWS_PER_SLICE):
            yield
            for id_ in (yield from self._ledger.queries.taken_among(names[first : first + ROWS_PER_SLICE])):
                del holds[id_]
        return sum(holds.values())
