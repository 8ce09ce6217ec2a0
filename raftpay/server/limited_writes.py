"""Handles the three create operations: checks the rights that need no disk, and submits the write (admission.py).

A limited caller's write is submitted with that caller's prefix, so that scope_check.py checks it. Before command
version 4, holds also get ownership marks (ownership_marks.py).
"""

from collections.abc import Sequence
from typing import Final

from raftpay.config import ClusterConfig
from raftpay.errors import ProtocolError
from raftpay.ledger import Transfer, TransferFlag
from raftpay.ledger.command_codec import scan_transfers
from raftpay.ledger.rules.permissions import is_in_prefix
from raftpay.ledger.types import CALLERS_VERSION
from raftpay.protocol import Role
from raftpay.replica.losses import losses_of
from raftpay.replica.replica import ReplicatedLedger
from raftpay.server.account_scope import (
    transfers_in,
)
from raftpay.server.callers import may_backdate, may_force, with_current_rights
from raftpay.server.calls import FORBIDDEN, UNAVAILABLE, UNSUPPORTED, Call
from raftpay.server.group_commit import TOO_EARLY, GroupCommit
from raftpay.server.ownership_marks import HoldClaims, MarkedWrite
from raftpay.server.reads import LinearizableReads
from raftpay.server.requests import CheckedRequest
from raftpay.server.write_replies import ReceiptCall

_PENDING: Final = int(TransferFlag.PENDING)
_IMPORTED: Final = int(TransferFlag.IMPORTED)
# An encoded request starts with an array header and a tag, which take this many bytes before the events.
_HEAD_BYTES: Final = 2


class LimitedWrites:
    """Implements the operations create_accounts, create_transfers and create_transactions."""

    def __init__(
        self, config: ClusterConfig, replica: ReplicatedLedger, group_commit: GroupCommit, reads: LinearizableReads
    ) -> None:
        self._raft, self._ledger, self._machine = replica.raft, replica.ledger, replica.machine
        self._group_commit, self._reads = group_commit, reads
        self._config = config
        self._claims = HoldClaims(replica.ledger)

    @property
    def _knows_callers(self) -> bool:
        """Return whether the ledger has reached the version in which each new hold records who placed it."""
        return self._ledger.version_min >= CALLERS_VERSION

    def create_accounts(self, call: Call, request: CheckedRequest) -> None:
        if not (request.is_dated and self._refuses_dates(call)):
            self._group_commit.submit(call, request)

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
                self._group_commit.submit(call, request)
            elif (write := self._claim(call, events, holds, "")) and (marked := write.try_mark(request, self._config)):
                self._group_commit.submit(write, marked)
        else:
            self._group_commit.submit(call, request)

    def _take_limited(self, call: Call, request: CheckedRequest, prefix: str) -> None:
        if request.doubtful == [] and self._raft.is_ready:
            self._group_commit.submit(call, request)
            return
        if self._knows_callers:
            self._group_commit.submit(call, request, prefix=prefix)
            return
        events = transfers_in(request)
        is_new = any(event.target_id and not is_in_prefix(event.debit_account, prefix) for event in events)
        if is_new or self._group_commit.proposer.version >= CALLERS_VERSION:
            self.refuses_early(
                call, "a limited token's reversal, or its post or void that names no debit account of its own,"
            )
        elif write := self._claim(call, events, _holds(events, (prefix,)), prefix):
            self._group_commit.submit(write, request, prefix=prefix)

    # ---- before command version 4 -----------------------------------------------------------------------------------

    def _prefixes_at_stake(self, request: CheckedRequest) -> tuple[str, ...]:
        """Return the account prefixes to which payers are limited, or () if the request certainly has no holds."""
        count, all_flags, _ = scan_transfers(memoryview(request.encoded)[_HEAD_BYTES:])
        if count and not all_flags & _PENDING:
            return ()
        entries = self._ledger.access.values()
        return tuple(entry.accounts for entry in entries if entry.accounts and entry.role == Role.PAYER.value)

    def _claim(self, call: Call, events: list[Transfer], holds: list[int], prefix: str) -> MarkedWrite | None:
        """Claim the ids of the request's holds and return the wrapped call, or refuse the call and return None."""
        ids = {events[place].id for place in holds}
        if prefix:
            ids.update(event.target_id for event in events if event.target_id)
        if not self._claims.try_claim(prefix, ids):
            call.refuse(UNAVAILABLE, "another caller is using the id of one of these holds right now; try again")
            return None
        # Imported holds get no ownership mark, as they keep their own timestamps. If one event is imported, all are.
        marked = [] if events[0].flags & _IMPORTED else holds
        return MarkedWrite(call, events, marked, prefix, lambda time: self._claims.release(prefix, ids, at=time))


def _holds(events: Sequence[Transfer], prefixes: tuple[str, ...]) -> list[int]:
    """Return the indexes of the events that place a hold on an account with one of these prefixes."""
    return [
        place for place, one in enumerate(events) if one.flags & _PENDING and one.debit_account.startswith(prefixes)
    ]
