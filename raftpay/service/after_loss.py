"""What an operator does once a ledger that may lack payments is open: bring them back, then admit writes.

An admission names its lineage, so the next loss ends it, and a switch without loss keeps it. Gateways read it from the
status (gateway/clients.py). Nodes still refuse a client that states an earlier lineage.
"""

from typing import Final

from msgspec.structs import replace

from raftpay.errors import ProtocolError, TooLargeError
from raftpay.ledger import BATCH_EVENTS_MAX, AuditEvent, CreateTransactions, Ledger, SetSetting
from raftpay.ledger.metadata import encode_metadata
from raftpay.ledger.successors import successors_max
from raftpay.ledger.types import SETTINGS_VERSION, ReplaySteps
from raftpay.operations import ReplayRequest, Request
from raftpay.replica.epochs import Epoch
from raftpay.replica.replica import Replica
from raftpay.service.callers import LOCAL, with_current_rights
from raftpay.service.calls import FORBIDDEN, Call
from raftpay.service.group_commit import GroupCommit
from raftpay.service.requests import check_single_request
from raftpay.service.weights import check_rows, heavy_kib

_ADMITTED: Final = "recovery/admitted"


def is_admitted(epoch: Epoch, ledger: Ledger, command_version: int) -> bool | None:
    """As in EpochInfo."""
    if not epoch.lineage or ledger.settings.get(_ADMITTED) == b"%d" % epoch.lineage:
        return True
    # An older release recorded no fork, and had no admission: its gateways were given the lineage instead.
    loss = next(one for one in epoch.line if one.lineage == epoch.lineage)
    return False if command_version >= SETTINGS_VERSION and (loss.fork is not None or loss.is_copy) else None


def admission_event(by: str, lineage: int) -> AuditEvent:
    return AuditEvent(by, f"admit lineage {lineage}", SetSetting(_ADMITTED, b"%d" % lineage))


class LossOperations:
    """Each public method carries out the operation of its name."""

    def __init__(self, replica: Replica, group_commit: GroupCommit) -> None:
        self._ledger, self._machine, self._group_commit = replica.ledger, replica.machine, group_commit

    def admit_writes(self, call: Call, _: Request) -> None:
        act = admission_event(call.caller.recorded_name, self._machine.epoch.lineage)
        self._group_commit.submit(call, check_single_request(act, "`raftpay admit`"), is_single=True)

    def replay(self, call: Call, asked: ReplayRequest) -> None:
        # It pays, freezes and grants in the names of others. No token has more than one role.
        if with_current_rights(call.caller, self._ledger.access).operations != LOCAL.operations:
            call.refuse(FORBIDDEN, f"{call.caller.name} may not call replay: that requires a certificate of all roles")
            return
        if not self._machine.epoch.lineage:
            raise ProtocolError("this ledger was never recovered with a loss, so there is nothing to bring back")
        request = ReplaySteps(asked.steps, asked.planned_at, call.caller.recorded_name)
        if request.weight > BATCH_EVENTS_MAX:
            raise TooLargeError(f"steps: found {request.weight} events, expected at most {BATCH_EVENTS_MAX}")
        check_rows(request.weight, more := successors_max(event for step in asked.steps for event in step.transfers))
        checked = check_single_request(request, "`raftpay reconcile --apply`")
        batches = (step.request for step in asked.steps if isinstance(step.request, CreateTransactions))
        copied = sum(len(encode_metadata(event.metadata)) * event.weight for batch in batches for event in batch.events)
        heavy = heavy_kib(checked.size_bytes + copied, request.weight)
        self._group_commit.submit(call, replace(checked, event_count=request.weight, heavy_kib=heavy, successors=more))
