"""The stage (admission.py) that enforces `[limits] accounts_max` and `open_holds_max`, on the leader.

1. The ledger knows nothing of quotas. So nodes with different files cannot diverge, and nothing stops a standby, a
   restore or the replay of `raftpay reconcile`. A refused request is not logged, so its ids stay unused.
2. Only new accounts and holds count. A retry, an account of `raftpay pay`, a hold that closes an account and a payment
   that is repeated after a loss always pass.
3. A request reserves room until it is answered. If only such reservations are in the way, the refusal is temporary.
   A request that times out in the log gives up its room although it may still commit, so a quota can be exceeded by the
   commands in flight.
"""

from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from raftpay.config import LimitsConfig
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.query.row_finder import ROWS_PER_SLICE
from raftpay.core.ledger.slices import Slices
from raftpay.model import CreateAccounts, CreateTransactions, CreateTransfers, Transfer
from raftpay.model.flags import CLOSING, PENDING
from raftpay.model.internal_accounts import FILES_ACCOUNT, RUNS_ACCOUNT
from raftpay.server.load.write_queue import QueuedWrite
from raftpay.server.rpc.calls import OVERLOADED, QUOTA, ReleasingCall
from raftpay.server.writes.requests import CheckedRequest

_decode_batch: Final = msgspec.msgpack.Decoder(CreateAccounts | CreateTransfers | CreateTransactions).decode


@dataclass(slots=True)
class _Quota:
    """The limit on accounts or on open holds, and how much of it is reserved."""

    # What is counted, in the words of an error message, and the name of the setting.
    noun: str
    setting: str
    limit: int  # 0 means no limit.
    # The room that unanswered requests may still take.
    reserved: int = 0

    def reserve(self, write: QueuedWrite, count: int) -> None:
        """Reserve room until the write's call is answered or refused."""
        self.reserved += count
        write.call = ReleasingCall(write.call, partial(self._release, count))

    def _release(self, count: int) -> None:
        self.reserved -= count
        assert self.reserved >= 0, "room is released once"


class Quotas:
    """Refuses the batches of accounts, transfers and transactions that would exceed a quota."""

    def __init__(self, limits: LimitsConfig, ledger: Ledger) -> None:
        self._ledger = ledger
        self._accounts = _Quota(noun="accounts", setting="accounts_max", limit=limits.accounts_max)
        self._holds = _Quota(noun="open holds", setting="open_holds_max", limit=limits.open_holds_max)

    def try_pass(self, write: QueuedWrite) -> bool:
        """Let the write pass if there is room even if each of its items is new. After False, `check` decides."""
        quota = self._quota_of(write.request.as_asked)
        if quota is None:
            return True
        if self._used(quota) + quota.reserved + write.request.as_asked.item_count > quota.limit:
            return False
        quota.reserve(write, write.request.as_asked.item_count)
        return True

    def check(self, write: QueuedWrite) -> Slices[None]:
        """Count what is new in a write near a quota, which may read the disk."""
        quota = self._quota_of(write.request.as_asked)
        assert quota is not None
        # If this write is a retry, its first attempt may commit during the lookups. Its ids then count both as used and
        # as new. So a refusal is final only if there was no room before the lookups either.
        used_before = self._used(quota)
        added = yield from self._count_new(write.request.as_asked)
        used = self._used(quota)
        if not added:
            return
        if min(used, used_before) + added > quota.limit:
            write.call.refuse(
                QUOTA,
                f"the ledger has {used} {quota.noun}, and this request would add {added}, but at most {quota.limit} "
                f"are allowed ([limits] {quota.setting}). Nothing was written, and no id was spent. Send it again once "
                "there is room, or an operator has raised that limit",
            )
        elif used + quota.reserved + added > quota.limit:
            write.call.refuse(OVERLOADED, f"other requests may take the last room of {quota.setting}; try again later")
        else:
            quota.reserve(write, added)

    def _quota_of(self, request: CheckedRequest) -> _Quota | None:
        """Return the quota that the request counts against, or None if no limit applies to it."""
        if self._holds.limit and request.has_holds and not request.is_repeat:
            return self._holds
        if self._accounts.limit and request.is_accounts:
            return self._accounts
        return None

    def _used(self, quota: _Quota) -> int:
        return self._ledger.account_count if quota is self._accounts else self._ledger.open_hold_count

    def _count_new(self, request: CheckedRequest) -> Slices[int]:
        """Return the most accounts or open holds that the request can add to the ledger."""
        batch = _decode_batch(request.encoded)
        if isinstance(batch, CreateAccounts):
            ids = {item.id for item in batch.items} - {FILES_ACCOUNT, RUNS_ACCOUNT}
            return sum(not self._ledger.queries.has_account(id_) for id_ in ids)
        # Count the holds under each id. The legs of a transaction are retried under the transaction's id.
        hold_count_by_id: dict[str, int] = {}
        for item in batch.items:
            legs = [item] if isinstance(item, Transfer) else item.legs
            hold_count = sum(1 for leg in legs if leg.flags & PENDING and not leg.flags & CLOSING)
            if hold_count:
                # Only one item with this id can succeed.
                hold_count_by_id[item.id] = max(hold_count, hold_count_by_id.get(item.id, 0))
        hold_ids = list(hold_count_by_id)
        # An id that is already taken is a retry or will be refused, so it adds no hold.
        for first in range(0, len(hold_ids), ROWS_PER_SLICE):
            yield
            taken_ids = yield from self._ledger.queries.taken_among(hold_ids[first : first + ROWS_PER_SLICE])
            for id_ in taken_ids:
                del hold_count_by_id[id_]
        return sum(hold_count_by_id.values())
