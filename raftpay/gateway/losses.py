"""Tells HTTP callers what a recovery may have lost, and adapts the advice on refusals for those who repeat it."""

from collections.abc import Sequence
from typing import Final

from raftpay.client.record_client import RecordClient
from raftpay.errors import ClientError
from raftpay.gateway.problems import Problem
from raftpay.ledger.results import CreateTransferResult, repeat_sentence
from raftpay.protocol.recovery import LossInfo
from raftpay.times import timestamp_of

_RESULTS: Final = {result.wire_name: result for result in CreateTransferResult}


def first_concerning(losses: Sequence[LossInfo], lineage: int | None) -> int | None:
    """Return the time after which a caller's payments may be missing, or None if the ledger has had no loss.

    The open losses concern every caller. One who names its `lineage` has also not seen any loss since that lineage.
    """
    unseen = next((at for at, loss in enumerate(losses) if loss.lineage_before == lineage), len(losses) - 1)
    return min((loss.time for at, loss in enumerate(losses) if loss.is_open or at >= unseen), default=None)


async def add_loss_time(refused: Problem, reader: RecordClient, lineage: int | None) -> None:
    """Fill in `lost_after` of the problem `restored`. It stays empty if the cluster does not answer."""
    try:
        status = await reader.status()
        if not status.is_ready and status.leader_address:
            # A follower may not have seen the opening of the ledger yet.
            status = await reader.status(address=status.leader_address)
    except ClientError:
        return  # The refusal is true without the time, so it must not become another error.
    if (time := first_concerning(status.losses, lineage)) is not None:
        refused.lost_after = timestamp_of(time)


def advise_repeat(refused: Problem) -> None:
    """Correct the advice to use a new id, because the refusal of a repeat has not spent its id."""
    result = _RESULTS.get(refused.code)
    if refused.retry == "new_id" and result is not None and result is not CreateTransferResult.ID_ALREADY_FAILED:
        refused.detail, refused.happened, refused.retry = repeat_sentence(result), "not_this_time", "same_id"
