"""The questions that Raft asks of the server in which it runs.

The server is built on top of a `RaftNode`, so it cannot be a constructor argument. It is passed to `RaftNode.start`
instead. There are no default answers: a node that has not been given a host does not run.
"""

from typing import Protocol


class RaftHost(Protocol):
    """Tells Raft about the ledger and its backup. server/raft_host.py implements this."""

    def is_fenced(self) -> bool:
        """Return whether a standby cluster may have taken over, so that this leader's state may be stale."""

    def is_refusing_writes(self) -> bool:
        """Return whether this node refuses payments although it leads."""

    def has_seen_target(self) -> bool | None:
        """Return whether this node has checked the backup target as a leader must, or None if it has no backup."""

    def has_peer_seen_target(self, peer: str) -> bool:
        """Return whether the peer has checked the backup target as a leader must. Without a backup, return True."""

    def is_automation_paused(self) -> bool:
        """Return whether an operator has paused automatic steps, such as the replacement of a voter by a spare."""

    def needs_release(self) -> bool:
        """Return whether the entry after the last applied one must be released before it is applied."""

    def request_release(self) -> None:
        """Note that committed entries wait for `RaftNode.release`. This must not call the engine."""
