"""Notices lost peers and catch-ups for the event log (events.py), by looking at the state ten times a second."""

from typing import Final

from raftpay.raft.events import RaftEventLog
from raftpay.raft.io.snapshots import Snapshotter
from raftpay.raft.rules.membership import Membership
from raftpay.raft.rules.pysyncobj_state import LEADER, RaftState
from raftpay.raft.rules.replication import Replication

_LOOK_S: Final = 0.1
# A follower counts as catching up if an entry is still unapplied this long after the follower learned of its commit.
_BEHIND_S: Final = 1.0
# The progress of a catch-up is logged at intervals that double, from _PROGRESS_MIN_S up to _PROGRESS_MAX_S.
_PROGRESS_MIN_S: Final = 1.0
_PROGRESS_MAX_S: Final = 60.0


class ProgressWatch:
    """Logs when a peer is lost and when it is back, and how far this node has caught up with its leader."""

    def __init__(
        self,
        events: RaftEventLog,
        state: RaftState,
        membership: Membership,
        replication: Replication,
        snapshots: Snapshotter | None,
    ) -> None:
        self._events = events
        self._state = state
        self._membership = membership
        self._replication = replication
        self._snapshots = snapshots
        self._now = state.now
        self._looked_s = float("-inf")
        # For each peer: (whether it is connected, the time at which that last changed).
        self._connections: dict[str, tuple[bool, float]] = {}
        # The peers that were logged as lost: `_unconnected` have no connection, and `_silent` do not answer the leader.
        self._unconnected: set[str] = set()
        self._silent: set[str] = set()
        # To measure lag, note the leader's commit index and the time. Both are renewed once that index is applied here.
        self._goal = 0
        self._goal_s = 0.0
        # When the current catch-up began, or None if this node is not catching up.
        self._catch_up_s: float | None = None
        self._progress_due_s = 0.0
        # The applied index in the latest line about the current catch-up.
        self._logged_index: int | None = None

    def tick(self, leader_commit_index: int | None) -> None:
        if not self._events.is_on or (now_s := self._now()) < self._looked_s + _LOOK_S:
            return
        self._looked_s = now_s
        self._look_at_peers(now_s)
        if self._state.role == LEADER:
            self._catch_up_s = self._logged_index = None
        elif self._state.leader is not None and leader_commit_index is not None:
            self._look_at_own_lag(leader_commit_index, now_s)

    def leader_found(self, commit_index: int, last_index: int) -> None:
        """Start logging a catch-up at a leader's first heartbeat, because `tick` could miss a short one."""
        if not self._events.is_on:
            return
        self._goal = commit_index
        self._goal_s = self._now()
        if commit_index > last_index and self._catch_up_s is None:
            self._catch_up_s = self._goal_s
            self._log_progress(commit_index, self._goal_s)

    def _look_at_peers(self, now_s: float) -> None:
        others = self._membership.others
        timeout_s = self._membership.timeouts.election_timeout_max_s
        before = self._connections
        self._connections = {}
        self._unconnected.intersection_update(others)
        self._silent.intersection_update(self._replication.followers)
        for peer in others:
            is_connected = peer in self._state.reached
            was_connected, since_s = before.get(peer, (None, now_s))
            since_s = since_s if is_connected == was_connected else now_s
            self._connections[peer] = is_connected, since_s
            if is_connected and peer in self._unconnected:
                self._unconnected.remove(peer)
                self._events.note("peer_back", f"is connected to {peer}")
            elif not is_connected and peer not in self._unconnected and now_s - since_s > timeout_s:
                self._unconnected.add(peer)
                self._events.note("peer_lost", f"has no connection to {peer}")
            if is_connected and (progress := self._replication.followers.get(peer)) is not None:
                if peer in self._silent and now_s - progress.heard_s < timeout_s:
                    self._silent.remove(peer)
                    self._events.note("peer_back", f"hears from {peer} again")
                elif peer not in self._silent and now_s - max(progress.heard_s, since_s) > timeout_s:
                    self._silent.add(peer)
                    self._events.note(
                        "peer_lost", f"has had no answer from {peer} for {now_s - progress.heard_s:.1f} s"
                    )

    def _look_at_own_lag(self, commit_index: int, now_s: float) -> None:
        if self._state.applied_index >= self._goal:
            # This node has caught up if nothing is left to apply, or if it lags the leader by less than _BEHIND_S.
            is_current = self._state.applied_index >= commit_index or now_s - self._goal_s < _BEHIND_S
            if self._catch_up_s is not None and is_current:
                self._events.note("caught_up", f"has caught up after {now_s - self._catch_up_s:.2f} s")
                self._catch_up_s = self._logged_index = None
            self._goal = commit_index
            self._goal_s = now_s
        elif self._catch_up_s is None and now_s - self._goal_s > _BEHIND_S:
            self._catch_up_s = self._progress_due_s = now_s
        if self._catch_up_s is not None and now_s >= self._progress_due_s:
            self._log_progress(commit_index, now_s)

    def _log_progress(self, commit_index: int, now_s: float) -> None:
        assert self._catch_up_s is not None
        self._progress_due_s = now_s + min(_PROGRESS_MAX_S, max(_PROGRESS_MIN_S, now_s - self._catch_up_s))
        applied = f"it has applied {self._state.applied_index:,} of {commit_index:,} entries"
        text = f"is catching up: {applied}"
        if self._snapshots is not None and (offer := self._snapshots.fetcher.offer) is not None:
            fetcher = self._snapshots.fetcher
            left_bytes = sum(one.size_max - one.have_bytes for one in fetcher.downloads)
            left_bytes += sum(file.size_bytes for file in fetcher.lacking)
            text += f", and is fetching the snapshot of entry {offer.index:,} ({left_bytes / 1e6:,.1f} MB to go)"
        elif self._state.applied_index == self._logged_index:
            text = f"is behind, and makes no progress: {applied}. Check that it can reach the leader, and its disk"
        self._logged_index = self._state.applied_index
        self._events.note("catching_up", text)
