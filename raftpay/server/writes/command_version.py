"""Chooses the command version of new log entries."""

from raftpay.core.replica.epochs import VERSION_MIN
from raftpay.core.replica.replica import ReplicatedLedger


def agreed_version(replica: ReplicatedLedger) -> int:
    """Return the newest command version that every member can apply."""
    # The first is the newest version that this node can apply. The second is the newest that all members can,
    # according to the log.
    return max(VERSION_MIN, min(replica.raft.options.command_version, replica.raft.command_version))
