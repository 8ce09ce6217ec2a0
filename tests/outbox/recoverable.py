"""A ledger in memory that can lose its last commands and be recovered, with the nodes' own rules for what follows."""

from collections.abc import Generator
from copy import copy

from msgspec.structs import replace

from raftpay import CursorLost
from raftpay.core.ledger.command_codec import read_command
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.slices import run_slices
from raftpay.core.replica import losses
from raftpay.core.replica.epochs import Epoch
from raftpay.model import TIME_MAX, AuditEvent
from raftpay.model.protocol import Operations, Role, Welcome
from raftpay.model.protocol.recovery import Turn
from raftpay.model.types import ReplaySteps
from raftpay.server.operations.repeat_turns import RepeatTurns
from raftpay.server.queries.ledger_queries import QUERIES, QueryContext
from raftpay.server.queries.query_replies import strip_lineage, with_lineage
from raftpay.server.rpc.calls import INVALID, NOT_ADMITTED, RESTORED
from raftpay.server.writes.lost_writes import ordinary_form, replay_of
from raftpay.server.writes.requests import build_command, check_replay, check_single_request
from raftpay.support.wire.loop_thread import real_lock
from raftpay.testing import InMemoryLedger


class RecoverableLedger(InMemoryLedger):
    """`leader_s` is the leader's monotonic clock. It moves only while a sender waits for its turn, or by the test."""

    def __init__(self, **options):
        super().__init__(**options)
        self.log = []
        self.epoch = Epoch()
        self.leader_s = 0.0
        self._turns = None

    @property
    def state(self):
        """The ledger itself, as `raftpay reconcile` rebuilds it from old disks."""
        return self._ledger

    @property
    def losses(self):
        return losses.described_losses(self.epoch, self._ledger.settings)

    def twin(self):
        twin = copy(self)
        twin._lock, twin._failures, twin._turns = real_lock(), copy(self._failures), None
        twin.roll_back(len(self.log))
        return twin

    def roll_back(self, command_count):
        """Keep only the first commands, and tell nobody. The clock goes on."""
        self.advance(1)
        self.log, self._ledger = self.log[:command_count], Ledger()
        for command in self.log:
            self._ledger.apply(read_command(command))

    def recover(self, *, chosen_point="", knows_start=True):
        """Open the ledger as it is now under a new lineage. It then waits for `admit`."""
        feed = self._ledger.changes
        lost_id, self._founding_id = self._founding_id, self._founding_id + 1
        time, fork = (self._ledger.time, feed.extent) if knows_start else (0, feed.start)
        details = {"index": len(self.log), "time": time, "fork": fork, "chosen_point": chosen_point}
        restored = self.epoch.restored(lost_id, lineage=self._founding_id, **details)
        self.epoch, self._turns = replace(restored, is_open=True, tracks_loss=True), None
        self._log(AuditEvent("operator", "open epoch", losses.opening_setting(self.epoch, has_followed=False)))

    def admit(self):
        self._log(losses.admission_event("operator", self.epoch.lineage))

    def waive(self):
        for loss in self.losses:
            self._log(losses.closing_event("operator", loss.bootstrap_id, "waived", "no disk is left"))

    def _log(self, event):
        with self._lock:
            self._apply([check_single_request(event)])

    def _apply(self, requests):
        self._command_count += 1
        self.log.append(build_command(self._now_ns(), requests))
        return self._ledger.apply(read_command(self.log[-1]))

    def _handle(self, call, operation, request):
        match operation:
            case Operations.greet:
                call.connection.lineage = request.lineage
                roles = tuple(role.value for role in Role)
                call.answer(Welcome(lineage=self.epoch.lineage, standing="live", roles=roles, cluster_id="memory"))
            case Operations.lineage:
                self._query(call, QUERIES[operation].answer, request, None)
            case Operations.replay:
                self._write(
                    call, check_replay(ReplaySteps(request.steps, request.planned_at, "operator")), is_action=False
                )
            case Operations.skip_lost:
                event = losses.skipping_event("operator", request.bootstrap_id, request.ids)
                self._write(call, check_single_request(event), is_action=True)
            case Operations.repeat_lost:
                ordinary_form(request)
                replay = replay_of(request, "(local)", self._ledger.tables.calendar, earliest=0, may_force=True)
                self._write(call, replay, is_action=False)
            case Operations.repeat_turn:
                call.answer(self._turn(request))
            case _:
                super()._handle(call, operation, request)

    def _turn(self, request):
        if not any(loss.is_open for loss in self.losses):
            return Turn(is_due=True, until=TIME_MAX, now=self._now_ns())
        self._turns = self._turns or RepeatTurns(self.leader_s)
        self._turns.record(request.sender, request.next_time, self.leader_s)
        turn = self._turns.turn_of(request.sender, request.next_time, self.leader_s, self._now_ns())
        self.leader_s += 0.5 * (request.waits and not turn.is_due)
        return turn

    def _write(self, call, request, *, is_action):
        known = call.connection.lineage
        is_new_payment = not (is_action or request.is_replay or request.is_repeat)
        if known not in (None, self.epoch.lineage):
            call.refuse(RESTORED, "the ledger was restored")
        elif is_new_payment and not losses.takes_payers_writes(self.epoch, self._ledger):
            call.refuse(NOT_ADMITTED, "writes are not admitted")
        else:
            call.connection.lineage = None
            super()._write(call, request, is_action=is_action)
            call.connection.lineage = known

    def _query(self, call, answer, request, size_bytes_max):
        context = QueryContext(self._command_count, self.epoch, self._founding_id)
        try:
            reply = answer(self._ledger, context, strip_lineage(request, self.epoch.lineage))
            reply = run_slices(reply) if isinstance(reply, Generator) else reply
        except CursorLost as error:
            rewind = f"/{error.rewind_to}/{error.sequence}" if error.rewind_to else ""
            call.refuse(f"{INVALID}/{error.code}{rewind}", str(error))
        else:
            call.answer(with_lineage(reply, self.epoch.lineage), size_bytes_max=size_bytes_max)
