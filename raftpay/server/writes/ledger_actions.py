"""Encodes a client's request to change one account or one setting, for the log.

The in-memory ledger of tests uses this module too, so it must work without the server's libraries.
"""

from raftpay.errors import ProtocolError
from raftpay.ledger import ID_LENGTH_MAX, AuditEvent, Operate, UpdateAccount
from raftpay.ledger.days import close_period_setting, day_offset_setting
from raftpay.money import AmountError
from raftpay.money.units import setting_of
from raftpay.protocol import AccountUpdate, ClosePeriodRequest, DayOffsetRequest, NewUnit, OperateRequest
from raftpay.server.writes.requests import CheckedRequest, check_single_request

ActionRequest = AccountUpdate | OperateRequest | NewUnit | ClosePeriodRequest | DayOffsetRequest


def operate_of(request: OperateRequest, by: str = "") -> Operate:
    # Cut an overlong id to one character over the limit. The ledger still rejects it, and the log entry stays small.
    return Operate(request.action, request.account_id[: ID_LENGTH_MAX + 1], request.overdraft_limit, by)


def check_action(request: ActionRequest, by: str) -> CheckedRequest:
    """Encode the action for the log, in the name of the caller `by`. Raises ProtocolError."""
    match request:
        case AccountUpdate():
            update = UpdateAccount(request.account_id[: ID_LENGTH_MAX + 1], request.metadata, by)
            return check_single_request(update, "metadata")
        case OperateRequest():
            return check_single_request(operate_of(request, by), f"`{request.action.name.lower()}`")
        case NewUnit():
            try:
                change = setting_of(request.code, request.decimals)
            except AmountError as error:
                raise ProtocolError(f"code: {error}") from error
            act = AuditEvent(by, f"set_unit {request.code} {request.decimals}", change)
            return check_single_request(act, "recording a unit's decimals")
        case ClosePeriodRequest():
            act = AuditEvent(by, f"close_period {request.through}", close_period_setting(request.through))
            return check_single_request(act, "closing a period")
        case DayOffsetRequest():
            act = AuditEvent(by, f"set_day_offset {request.minutes}", day_offset_setting(request.minutes))
            return check_single_request(act, "an offset of the ledger's days")
