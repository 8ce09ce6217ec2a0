"""Chooses the command version of new log entries."""

from raftpay.core.replica.epochs import VERSION_MIN
from raftpay.core.replica.replica import ReplicatedLedger


def agreed_version(replica: ReplicatedLedger) -> int:
    """Return the newest command version that every member can apply."""
    # The first is the newest version that this node can apply. The second is the newest that all members can,
    # according to the log.
    known = min(replica.raft.options.command_version, replica.raft.command_version)
    # A member that joins with an older release must not bring back rules that would misread what the ledger stores.
    return max(VERSION_MIN, known, replica.ledger.tables.required_version)
