"""Kills the leader partway through the demo's payments, restarts it later, and records when each event happened.

This runs in its own thread while payments continue. The election and the restarted node's catch-up are detected by
polling, so their recorded times are a few milliseconds late. All times come from the monotonic clock.
"""

import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from raftpay.client import NodeStatus
from raftpay.errors import LocalClusterError
from raftpay.local.cluster import LocalCluster

ELECTION_TIMEOUT_S: Final = 30.0
CATCH_UP_TIMEOUT_S: Final = 60.0
_PROBE_TIMEOUT_S: Final = 0.25
_ELECTION_POLL_S: Final = 0.005


@dataclass(slots=True)
class FailoverMoments:
    """Records which leader was killed, which node succeeded it, and when each step of the failover happened."""

    # `LeaderKiller.run` fills these fields step by step. "" and 0 stand for a step that has not happened yet.
    killed: str = ""
    # The term in which the killed node was the leader.
    term_before: int = 0
    killed_at: float = 0.0
    elected: str = ""
    # The term in which `elected` became the leader.
    term: int = 0
    elected_at: float = 0.0
    # When the killed node was started again.
    started_at: float = 0.0
    caught_up_at: float = 0.0


class LeaderKiller:
    """Kills the leader after `kill_at` acknowledged payments, and restarts that node after `start_at` payments."""

    def __init__(self, cluster: LocalCluster, *, kill_at: int, start_at: int) -> None:
        self._cluster = cluster
        self._kill_at = kill_at
        self._start_at = start_at
        self._is_time_to_kill = threading.Event()
        self._is_time_to_start = threading.Event()
        self._is_election_over = threading.Event()
        self._is_abandoned = threading.Event()

    def acknowledged(self, total: int) -> None:
        """Take note that `total` payments are acknowledged. From `start_at` on, block until a new leader is elected.

        Blocking holds back further payments. On a busy machine they could otherwise all finish before the kill.
        """
        if total >= self._kill_at:
            self._is_time_to_kill.set()
        if total >= self._start_at:
            self._is_time_to_start.set()
            self._is_election_over.wait()

    def abandon(self) -> None:
        """Call this if the payments end early. `run` then stops waiting for them, and raises LocalClusterError."""
        self._is_abandoned.set()
        self._is_time_to_kill.set()
        self._is_time_to_start.set()

    def run(self) -> FailoverMoments:
        """Kill the leader, restart it, and wait until it has caught up. Return the time of each step.

        Raises LocalClusterError if no leader is elected, the node does not come back, or `abandon` was called.
        """
        try:
            self._wait(self._is_time_to_kill)
            moments = self._kill()
            self._await_election(moments)
        finally:
            self._is_election_over.set()
        self._wait(self._is_time_to_start)
        moments.started_at = time.monotonic()
        self._cluster.start_node(moments.killed)
        self._await_catching_up(moments)
        return moments

    def _kill(self) -> FailoverMoments:
        """Wait until a node confirms that it is the leader, and kill that node."""

        def try_kill() -> FailoverMoments | None:
            self._check_abandoned()
            leader = self._cluster.leader()
            status = None if leader is None else self._cluster.probe(leader, timeout_s=_PROBE_TIMEOUT_S)
            if status is None or status.role != "leader":
                return None
            moments = FailoverMoments(killed=status.name, term_before=status.term, killed_at=time.monotonic())
            self._cluster.kill(status.name)
            return moments

        return self._cluster.wait(try_kill, ELECTION_TIMEOUT_S, "no node leads", pause_s=_ELECTION_POLL_S)

    def _await_election(self, moments: FailoverMoments) -> None:
        """Wait until another node leads in a later term, and record that in `moments`."""

        def new_leader() -> NodeStatus | None:
            leading = (status for status in self._survivors(moments) if status.role == "leader")
            return next((status for status in leading if status.term > moments.term_before), None)

        complaint = f"no leader was elected after {moments.killed}"
        status = self._cluster.wait(new_leader, ELECTION_TIMEOUT_S, complaint, pause_s=_ELECTION_POLL_S)
        moments.elected = status.name
        moments.term = status.term
        moments.elected_at = time.monotonic()

    def _await_catching_up(self, moments: FailoverMoments) -> None:
        """Wait until the restarted node has applied everything that the other nodes had committed a moment before."""

        def has_caught_up() -> bool | None:
            committed = max((status.commit_index for status in self._survivors(moments)), default=None)
            restarted = self._cluster.probe(moments.killed, timeout_s=_PROBE_TIMEOUT_S)
            # `LocalCluster.wait` polls again only after None, not after False.
            return (committed is not None and restarted is not None and restarted.applied_index >= committed) or None

        self._cluster.wait(has_caught_up, CATCH_UP_TIMEOUT_S, f"{moments.killed} has not caught up")
        moments.caught_up_at = time.monotonic()

    def _survivors(self, moments: FailoverMoments) -> Iterator[NodeStatus]:
        """Yield the status of each node that answers, except for the node that was killed."""
        self._check_abandoned()
        for name in self._cluster.names:
            if name != moments.killed and (status := self._cluster.probe(name, timeout_s=_PROBE_TIMEOUT_S)) is not None:
                yield status

    def _wait(self, moment: threading.Event) -> None:
        moment.wait()
        self._check_abandoned()

    def _check_abandoned(self) -> None:
        if self._is_abandoned.is_set():
            raise LocalClusterError("the payments ended early, so the failover was not completed")
