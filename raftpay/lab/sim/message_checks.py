"""Rules about time: who was heard when, in one life of a node, and what must follow, by the node's own clock.

1. A node that has heard its leader within the shortest election timeout grants no pre-vote (Raft thesis 9.6), so that
   nobody deposes a leader that others hear; it may if the leader has closed the connection.
2. A leader that no majority has answered for two election timeouts steps down (6.2). For a while after it has
   announced long work, it may wait BUSY_TIMEOUT_FACTOR times as long.

Breaking them loses no entries, only availability. Called by node.py with every message that arrives.

Rules about messages between nodes over the whole run, whose violation no log would show.

1. A question to the leader has a number that the node has never used before, in any of its lives: the answer to one
   question must not pass for the answer to another (S13).
2. A node does not send another the whole of the same file again and again: it takes a new snapshot in place of a
   damaged one, and a damaged file of history is requested from another peer.

Called by node.py with the messages concerned.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final

from raftpay.lab.sim.invariants import CheckedProcess
from raftpay.lab.sim.trace import SimTrace
from raftpay.raft.elections import BUSY_TIMEOUT_FACTOR
from raftpay.raft.messages import (
    AppendEntries,
    AppendReply,
    FileChunk,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVoteReply,
    ReadIndex,
)
from raftpay.raft.node import RaftNode
from raftpay.raft.options import RaftOptions

# Timers fire every quarter of a heartbeat, and an iteration of the loop may take long.
STEP_DOWN_SLACK_S: Final = 0.1
# A starved process runs at whole periods, so it can read two messages exactly one timeout apart.
ROUNDING_S: Final = 1e-9


class TimingChecker:
    """clock: the node's own; reading it here causes no stall."""

    def __init__(self, options: RaftOptions, trace: SimTrace, clock: Callable[[], float]) -> None:
        self._options, self._trace, self._clock = options, trace, clock
        self._leader_s = self._busy_until_s = float("-inf")
        # When each peer last answered this leader, or became a voter in its term.
        self._answered_s: dict[str, float] = {}
        self._term, self._members_index = 0, -1
        self._voters: frozenset[str] = frozenset()
        # Since when no majority has answered; None if not calculated since the last answer.
        self._majority_s: float | None = None
        self._lonely_since_s: float | None = None

    def received(self, raft: RaftNode, message: Message) -> None:
        """A message, before the node handles it."""
        if isinstance(message, Heartbeat | AppendEntries) and message.term >= raft.term:
            self._leader_s = self._clock()

    def answered(self, raft: RaftNode, peer: str, message: HeartbeatReply | AppendReply) -> None:
        """An answer, after the node has handled it: a delayed process takes it for a later one."""
        if message.term == raft.term:
            self._answered_s[peer] = self._clock()
            self._majority_s = None

    def hung_up(self, raft: RaftNode, peer: str) -> None:
        """A peer has closed its connection: if it led, it is gone."""
        if peer == raft.leader:
            self._leader_s = float("-inf")

    def announce_work(self, raft: RaftNode) -> None:
        """As the service does before it decodes a very large request."""
        raft.keep_alive(expects_work=True)
        if raft.role == "leader":
            self._busy_until_s = self._clock() + BUSY_TIMEOUT_FACTOR * raft.timeouts.election_timeout_max_s

    def sending(self, message: Message) -> None:
        """Rule 1."""
        if isinstance(message, PreVoteReply) and message.granted:
            heard_for_s = self._clock() - self._leader_s
            if heard_for_s < self._options.election_timeout_min_s - ROUNDING_S:
                raise self._trace.violated(
                    "no vote against a leader that is heard",
                    f"{self._options.name} grants {message}, {heard_for_s:.3f} s after hearing the leader",
                )

    def check_iteration(self, raft: RaftNode, standing: tuple[int, int, int, int]) -> None:
        """Rule 2, after each iteration of a leader's loop. standing: the node's, now."""
        now_s = self._clock()
        if standing[1] != self._term or standing[3] != self._members_index:
            self._begin(raft, now_s)
        latest_s = self._majority_s
        if latest_s is None:
            latest_s = self._majority_s = self._latest_majority_s()
        patience = BUSY_TIMEOUT_FACTOR if now_s < self._busy_until_s else 1
        if now_s - latest_s <= patience * 2 * raft.timeouts.election_timeout_max_s:
            self._lonely_since_s = None
        elif self._lonely_since_s is None:
            self._lonely_since_s = now_s
        elif now_s - self._lonely_since_s > STEP_DOWN_SLACK_S:
            raise self._trace.violated(
                "a leader without a majority steps down",
                f"{self._options.name} leads in term {raft.term}, {now_s - latest_s:.3f} s after a majority answered",
            )

    def _latest_majority_s(self) -> float:
        """When a majority, this node included, last answered."""
        needed = (len(self._voters) + 1) // 2
        return sorted(self._answered_s[name] for name in self._voters)[-needed] if needed else float("inf")

    def _begin(self, raft: RaftNode, now_s: float) -> None:
        """A new term in office, or other members: new ones get time to answer."""
        known = self._voters if raft.term == self._term else frozenset()
        others = frozenset(name for name, member in raft.members.items() if member.is_voter) - {self._options.name}
        self._answered_s |= dict.fromkeys(others - known, now_s)
        self._term, self._members_index, self._voters = raft.term, raft.members_index, others
        self._majority_s = None
        self._lonely_since_s = None


CHECKED_MESSAGES: Final = (ReadIndex, FileChunk)
# A follower that lost what it had fetched fetches it again; so does one that got it from a leader with a damaged disk,
# until that leader has checked it.
FILE_SENDS_MAX: Final = 8


class MessageChecker:
    """Of one run."""

    def __init__(self, trace: SimTrace) -> None:
        self._trace = trace
        self._asked: set[tuple[str, int]] = set()
        # How often a node has sent another the last piece of a file, per incarnation of its disk.
        self._given: Counter[tuple[str, int, str, str]] = Counter()

    def sending(self, process: CheckedProcess, receiver: str, message: Message) -> None:
        """A message is about to leave a node."""
        match message:
            case ReadIndex():
                self._check_question(process.name, message.number)
            case FileChunk() if message.data and message.offset + len(message.data) == message.total_bytes:
                self._check_given(process, receiver, message.name)
            case _:
                return

    def _check_question(self, name: str, number: int) -> None:
        if (name, number) in self._asked:
            raise self._trace.violated("query numbers are unique", f"{name} uses query number {number} again")
        self._asked.add((name, number))

    def _check_given(self, process: CheckedProcess, receiver: str, file: str) -> None:
        key = (process.name, process.hard_state.incarnation, receiver, file)
        self._given[key] += 1
        if self._given[key] > FILE_SENDS_MAX and not file.startswith("entry/"):
            raise self._trace.violated(
                "damaged files are not sent again and again",
                f"{process.name} sends {receiver} {file} for the {self._given[key]}th time",
            )
