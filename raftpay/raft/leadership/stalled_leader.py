"""Replaces a leader that is heard but commits nothing, whatever the cause, if a majority can do without it.

1. The leader only says in its pings whether it is *late*. It does not step down, because its peers may be no quicker.
2. A follower *deserts* a leader that was late in most of the last seconds, if the follower was prompt in all of them.
   It still stores the leader's entries, but it campaigns and grants pre-votes as if it heard no leader.
3. A follower that has deserted one term's leader waits before it deserts the next, and waits longer each time. Only an
   election can show that no leader would do better, as with a huge entry on thin links.

So the leader stays unless the others can elect a new one without its vote. Nothing here changes what commits.
"""

import logging
from collections import deque
from typing import Final

from raftpay.raft.engine import Engine
from raftpay.raft.io.driver import Driver
from raftpay.raft.leadership.leader_view import is_unable
from raftpay.raft.leadership.node_health import GROWTH, WAIT_MAX_S, HealthMonitor
from raftpay.raft.role import LEADER

logger = logging.getLogger("raftpay.raft")

# A follower is prompt if its fsyncs, timer delays and round trips are each shorter than this: together, under a second.
_PROMPT_S: Final = 0.3
# The first wait of rule 3, as a multiple of `RaftOptions.stall_s`.
_WAIT_FACTOR: Final = 2
# The waits start anew once no leader has stalled for this long.
_FORGET_S: Final = 600.0


class StalledLeaderWatch:
    """Decides once a second whether this follower deserts its leader."""

    def __init__(self, engine: Engine, driver: Driver, health: HealthMonitor) -> None:
        self._engine = engine
        self._driver = driver
        self._health = health
        self._window_s = engine.options.stall_s
        # The index that should be committed by now: this leader's last index of a second ago. It is 0 on a follower.
        self._due_index = 0
        # For each recent second of the term `_term`, whether its leader was late.
        self._was_leader_late: deque[bool] = deque(maxlen=self._window_s)
        self._term = 0
        # For how many seconds in a row this node has been prompt.
        self._prompt_s = 0
        # When a leader was last seen stalled.
        self._stalled_at_s = engine.now()
        # The term whose leader this node has deserted last, and the wait that began then.
        self._deserted_term: int | None = None
        self._wait_s = 0.0
        self._wait_end_s = 0.0

    def end_second(self) -> None:
        engine = self._engine
        self._report_own_lateness()
        self._prompt_s = self._prompt_s + 1 if self._is_prompt() else 0
        if engine.term != self._term:
            self._term = engine.term
            self._was_leader_late.clear()
        leader = None if engine.role is LEADER else engine.leader
        self._was_leader_late.append(leader is not None and self._is_late(leader))
        has_stalled = sum(self._was_leader_late) > self._window_s / 2
        is_deserting = leader is not None and has_stalled and self._try_desert()
        if is_deserting and engine.elections.deserted_term != engine.term:
            logger.warning("the leader hardly commits, so this node supports an election leader=%s", leader)
        engine.elections.deserted_term = engine.term if is_deserting else None

    def _report_own_lateness(self) -> None:
        """Call this leader late if an entry has not committed within a second, or if full disks keep entries out."""
        engine = self._engine
        is_leader = engine.role is LEADER
        has_overdue_entry = engine.commit_index < self._due_index
        self._health.is_late = is_leader and (has_overdue_entry or bool(engine.full_disks.blocking))
        self._due_index = engine.last_index if is_leader else 0

    def _is_late(self, leader: str) -> bool:
        """Return whether the leader says that it is late, or its pings have stopped while it is still heard."""
        report = self._health.peers.get(leader)
        return report is None or report.is_late

    def _is_prompt(self) -> bool:
        """Return whether this node could pay quickly as the leader of a majority without the present one."""
        engine = self._engine
        health = self._health
        if engine.is_full or is_unable(health.own):
            return False
        near = [name for name, link in health.own.links.items() if name != engine.leader and link.answer_s < _PROMPT_S]
        slowest_s = max([self._driver.syncing_s, *health.fsyncs.last, *health.loop_delays.last])
        return slowest_s < _PROMPT_S and engine.membership.is_majority_with_self(near)

    def _try_desert(self) -> bool:
        """Return whether this node deserts the stalled leader, by rules 2 and 3. A new desertion begins a wait."""
        now_s = self._engine.now()
        if now_s > self._stalled_at_s + _FORGET_S:
            self._wait_s = self._wait_end_s = 0.0
        self._stalled_at_s = now_s
        if self._prompt_s < self._window_s:
            return False
        if self._term != self._deserted_term and now_s >= self._wait_end_s:
            self._deserted_term = self._term
            self._wait_s = min(max(GROWTH * self._wait_s, _WAIT_FACTOR * self._window_s), WAIT_MAX_S)
            self._wait_end_s = now_s + self._wait_s
        return self._term == self._deserted_term
