"""The operations by which an application's outbox brings back its own requests after a loss."""

import asyncio
from typing import Final

from msgspec.structs import replace

from raftpay.core.replica.losses import losses_of
from raftpay.core.replica.replica import ReplicatedLedger
from raftpay.errors import ProtocolError
from raftpay.model import TIME_MAX
from raftpay.model.freezes import UNTIL_UPGRADED
from raftpay.model.protocol import LossInfo, LostRequests, TurnRequest
from raftpay.model.protocol.recovery import Turn
from raftpay.model.types import SENDER_REPLAYS_VERSION
from raftpay.server.operations.repeat_turns import RepeatTurns
from raftpay.server.rpc.callers import may_backdate, may_force, with_current_rights
from raftpay.server.rpc.calls import FORBIDDEN, UNSUPPORTED, Call
from raftpay.server.writes.account_scope import USED_BY_BATCH, scope_refusal, scope_violation
from raftpay.server.writes.command_version import agreed_version
from raftpay.server.writes.create_operations import CreateOperations
from raftpay.server.writes.group_commit import GroupCommit
from raftpay.server.writes.lost_writes import ordinary_form, replay_of, value_days

# The longest time for which the leader holds back its answer to a sender that waits for its turn.
_WAIT_S: Final = 0.5


def accounts_of_freezes(lost: LostRequests) -> list[str]:
    """Return the accounts that a limited caller must own. `repeat_lost` checks those of any other request itself."""
    return [freeze.account_id for freeze in lost.freezes]


class RepeatOperations:
    def __init__(self, replica: ReplicatedLedger, group_commit: GroupCommit, creates: CreateOperations) -> None:
        self._replica = replica
        self._ledger = replica.ledger
        self._group_commit = group_commit
        self._creates = creates
        self._loop = asyncio.get_running_loop()
        # The turns of the present lineage and term, which are its only key.
        self._turns: dict[tuple[int, int], RepeatTurns] = {}
        self._waiting: dict[Call, TurnRequest] = {}

    def _losses(self) -> list[LossInfo]:
        return losses_of(self._replica.machine.epoch, self._ledger.settings)

    def repeat_lost(self, call: Call, lost: LostRequests) -> None:
        if not (losses := self._losses()):
            raise ProtocolError("this ledger was never recovered with a loss, so there is nothing to bring back")
        caller = with_current_rights(call.caller, self._ledger.access)
        operation, batch = ordinary_form(lost)
        if operation not in caller.operations:
            call.refuse(FORBIDDEN, f"{caller.name} may not repeat this: that requires the role {operation.role.value}")
            return
        if agreed_version(self._replica) < SENDER_REPLAYS_VERSION:
            call.refuse(UNSUPPORTED, f"{UNTIL_UPGRADED}, only `raftpay reconcile` can bring lost requests back")
            return
        access, calendar, now = self._ledger.access, self._ledger.tables.calendar, self._group_commit.proposer.now_ns()
        days = value_days(lost)
        if any(day > calendar.day_of(now) for day in days):
            raise ProtocolError("value_date: found a day in the future, which no lost request can have had")
        open_times = [loss.time for loss in losses if loss.is_open]
        # Without the right to back-date, a payment can count from no earlier than the start of an open loss.
        earliest = 0 if may_backdate(call.caller, access) else min(open_times, default=now)
        prefix = caller.accounts
        if batch is not None:
            if prefix and (complaint := scope_violation(operation, USED_BY_BATCH[operation], batch, prefix)):
                call.refuse(FORBIDDEN, scope_refusal(caller.name, prefix, complaint))
                return
            is_backdated = any(day < calendar.day_of(earliest) for day in days)
            batch = replace(batch, is_repeat=bool(open_times), is_dated=is_backdated)
            if self._creates.try_refuse_without_right(call, batch):
                return
        by = call.caller.recorded_name
        replay = replay_of(lost, by, calendar, earliest=earliest, may_force=may_force(call.caller, access))
        reads_rows = batch is not None and batch.is_transfers
        self._group_commit.submit(call, replace(replay, ordinary_form=batch), prefix=prefix if reads_rows else "")

    def repeat_turn(self, call: Call, request: TurnRequest) -> None:
        self._present_turns().record(request.sender, request.next_time, self._loop.time())
        self._waiting[call] = request
        for other, asked in list(self._waiting.items()):
            if not asked.waits or self._turn_of(asked).is_due:
                self._answer(other)
        if call in self._waiting:
            self._loop.call_later(_WAIT_S, self._answer, call)

    def _present_turns(self) -> RepeatTurns:
        key = self._replica.machine.epoch.lineage, self._replica.raft.term
        if key not in self._turns:
            self._turns = {key: RepeatTurns(self._loop.time())}
        return self._turns[key]

    def _turn_of(self, request: TurnRequest) -> Turn:
        now = self._group_commit.proposer.now_ns()
        # Closing the loss says that nothing more is to be waited for.
        if not any(loss.is_open for loss in self._losses()):
            return Turn(is_due=True, until=TIME_MAX, now=now)
        return self._present_turns().turn_of(request.sender, request.next_time, self._loop.time(), now)

    def _answer(self, call: Call) -> None:
        if (request := self._waiting.pop(call, None)) is not None:
            call.answer(self._turn_of(request))
