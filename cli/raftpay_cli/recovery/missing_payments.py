"""Decides whether a ledger that has just been opened may lack payments, for `open`, `standby switch` and `promote`."""

from typing import Final

from raftpay.admin.check import ANSWER_TIMEOUT_S
from raftpay.client import Client
from raftpay.protocol import EpochInfo, NodeStatus
from raftpay_cli.output import format_time
from raftpay_cli.settings import CliSettings

# This follows an all-clear that rests on a synchronous backup. No target shows that its cluster has abandoned it.
UNLESS_TARGET_WAS_ABANDONED: Final = (
    "That does not hold if the old cluster had gone on with another target, after `raftpay backup synchronous "
    "--target-lost`. In that case, take no payments here, and recover from that other target instead."
)


def newest_status(settings: CliSettings, client: Client) -> NodeStatus:
    """Return the leader's status if there is a leader, because other nodes may not have applied the opening yet."""
    return settings.view(timeout_s=ANSWER_TIMEOUT_S).leader or client.status()


def loss_warning(opened: EpochInfo, status: NodeStatus) -> str | None:
    """Return a sentence on the payments that the ledger may lack, or None if nothing is missing.

    A recovery that may have lost payments names the lineage after its own cluster. Whether the lineage has changed
    with the opening says nothing: a standby gets that lineage when it is opened, and a restored ledger has it before.
    """
    open_since = [loss.time for loss in status.losses if loss.is_open]
    if opened.lineage == status.founding_id:
        since = min([opened.time, *open_since])
        return f"Payments made after {format_time(since)} may be missing."
    if open_since:
        since = min(open_since)
        return f"An earlier loss is still open, so payments made after {format_time(since)} may be missing."
    return None
