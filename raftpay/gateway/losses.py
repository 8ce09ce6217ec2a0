"""Tells HTTP callers what a recovery may have lost, and adjusts the retry advice for writes that they resend."""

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

    Open losses and the latest loss count for every caller. If `lineage` is given, so do all losses since that lineage.
    """
    unseen = next((at for at, loss in enumerate(losses) if loss.lineage_before == lineage), len(losses) - 1)
    return min((loss.time for at, loss in enumerate(losses) if loss.is_open or at >= unseen), default=None)


async def add_loss_time(refused: Problem, reader: RecordClient, lineage: int | None) -> None:
    """Tell a caller who was refused as `restored` when the loss began (`lost_after`), if the cluster answers."""
    try:
        status = await reader.status()
        if not status.is_ready and status.leader_address:
            # Ask the leader, because a follower may not know yet that the restored ledger was opened.
            status = await reader.status(address=status.leader_address)
    except ClientError:
        # The refusal is valid without the time of the loss, so a failed lookup must not replace it with another error.
        return
    if (time := first_concerning(status.losses, lineage)) is not None:
        refused.lost_after = timestamp_of(time)


def advise_repeat(refused: Problem) -> None:
    """Drop the advice to use a new id: a write that was resent after a data loss keeps its id when it is refused."""
    result = _RESULTS.get(refused.code)
    if refused.retry == "new_id" and result is not None and result is not CreateTransferResult.ID_ALREADY_FAILED:
        refused.detail, refused.happened, refused.retry = repeat_sentence(result), "not_this_time", "same_id"
