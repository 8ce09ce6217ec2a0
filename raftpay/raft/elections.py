"""How a node becomes leader and stops being one: pre-vote, votes counted by voter, terms, and who may stand at all.

PySyncObj runs the election itself (pysyncobj_state.py): candidacy, the up-to-date log rule, one vote per term. Owned by
the engine, which sends the messages returned here. S.. refer to the defects listed in docs/internals/raft.md.
"""

import contextlib
import random
from collections.abc import Callable
from typing import Final

from raftpay.errors import DiskFullError, EngineStoppedError
from raftpay.raft.log import RaftLog
from raftpay.raft.membership import Membership
from raftpay.raft.messages import HeartbeatReply, Outgoing, PreVote, PreVoteReply, RequestVote, TimeoutNow, Vote
from raftpay.raft.pysyncobj_state import CANDIDATE, FOLLOWER, LEADER, RaftState
from raftpay.raft.read_index import PendingReads
from raftpay.raft.timing import now

# Voters have so many tries before a learner stands.
REFUSALS_MIN: Final = 4
# A busy leader may be silent for so many more election timeouts, and waits so many times as long for a majority.
BUSY_PATIENCE: Final = 4


class Elections:
    """Terms and votes. reads: those waiting for a leader are abandoned when it is gone or replaced."""

    def __init__(
        self, state: RaftState, log: RaftLog, membership: Membership, reads: PendingReads, rng: random.Random
    ) -> None:
        self._state, self._log, self._membership, self._reads = state, log, membership, reads
        self._timeouts, self._rng = membership.timeouts, rng
        # The term whose leader, this node or another, has said in its last heartbeat that it is busy; else None.
        self._busy_term: int | None = None
        # When this node stands for election, unless it hears a leader. After a start it waits a whole timeout, because
        # an existing leader speaks within a heartbeat.
        self.deadline_s = 0.0
        self._wait()
        # When the leader of the current term last spoke; far in the past once it is known to be gone. After a start it
        # counts as just heard: before this node helps to elect another leader, its peers tell it whether it has
        # forgotten something (membership.py).
        self._leader_contact_s = now()
        # The term and the granters of the current pre-vote, or None.
        self._pre_vote: tuple[int, set[str]] | None = None
        # Voters counted in the current candidacy (S17: stock counts votes, not voters).
        self._votes: set[str] = set()
        # Pre-votes refused for their older logs since a leader was last heard.
        self._refusals = 0

    def _wait(self) -> None:
        """Give others a whole timeout to speak as leader, drawn anew each time (Raft paper 5.2)."""
        timeouts = self._timeouts
        timeout_s = self._rng.uniform(timeouts.election_timeout_min_s, timeouts.election_timeout_max_s)
        self.deadline_s = now() + timeout_s + self._grace_s

    # ---- long work, which strikes all nodes alike and which no other leader would do faster -------------------------

    @property
    def _grace_s(self) -> float:
        is_busy = self._busy_term == self._state.term and self._state.leader is not None
        return BUSY_PATIENCE * self._timeouts.election_timeout_max_s if is_busy else 0.0

    def note_busy(self, *, is_busy: bool) -> None:
        """What a heartbeat of the current term says. It holds until the next one."""
        grace_s, self._busy_term = self._grace_s, self._state.term if is_busy else None
        self.deadline_s += self._grace_s - grace_s

    def working(self) -> Outgoing:
        """This follower is applying a long entry: a sign of life for its leader, whose heartbeats are unread."""
        leader = self._state.leader
        is_late = now() - self._leader_contact_s > 2 * self._timeouts.heartbeat_s
        return [(leader, self._sign_of_life())] if leader is not None and is_late else []

    def _sign_of_life(self) -> HeartbeatReply:
        return HeartbeatReply(self._state.term, 0, 0, is_full=self._log.journal.is_full)

    # ---- who leads --------------------------------------------------------------------------------------------------

    def is_led_by(self, peer: str, term: int) -> bool:
        """Whether a peer that speaks as leader is the leader. If so, follow it and note the contact."""
        state = self._state
        if term < state.term:
            return False
        if term > state.term and not self.adopt_term(term):
            # It leads, but there is no room to save its term: neither stand against it nor help another to.
            self._leader_contact_s = now()
            self._wait()
            return False
        if state.role == LEADER:
            raise EngineStoppedError(f"{peer} also leads in term {term}: two nodes were elected in one term")
        if state.leader != peer:
            self._reads.abandon(peer)
            self._membership.watermarks.note(peer, term=term)
            state.follow(peer)
        self._leader_contact_s, self._pre_vote, self._refusals = now(), None, 0
        self._wait()
        return True

    def receiving(self, peer: str) -> Outgoing:
        """Entries or files are arriving, at least in part: a sign of life from a leader whose heartbeats may be queued
        behind them.

        The leader gets one in return, because it is waiting for replies to these heartbeats.
        """
        term = self._state.term
        is_led = peer == self._state.leader and self._state.role == FOLLOWER
        if not is_led or now() - self._leader_contact_s < self._timeouts.heartbeat_s:
            return []
        self.is_led_by(peer, term)
        return [(peer, self._sign_of_life())]

    def leader_hung_up(self, *, may_campaign: bool) -> None:
        """The leader has closed its connection: stand for election soon, or leave the first try to others.

        This is only a hint, and safe: in a pre-vote the others say whether they still hear the leader.
        """
        self._reads.abandon(None)
        self._leader_contact_s = float("-inf")
        self.note_busy(is_busy=False)
        self._state.forget_leader()  # It cannot answer questions until it is back.
        if may_campaign:
            self.deadline_s = min(self.deadline_s, now() + self._rng.uniform(0.1, 1.0) * self._timeouts.heartbeat_s)

    def is_followed_by(self, peer: str, term: int) -> bool:
        """Whether a reply was meant for this leader in this term. If so, note that the peer was heard."""
        state, membership = self._state, self._membership
        if not membership.is_member(peer):
            return False  # Raft thesis 4.2.3: a removed node must not depose anyone.
        if term > state.term:
            self.adopt_term(term)
        if state.role != LEADER or term != state.term:
            return False  # S2: an acknowledgement from another term means nothing in this one.
        if membership.counts(peer):
            state.heard(peer)  # Members that do not count do not keep a leader in office.
        membership.watermarks.note(peer, term=term)
        return True

    def adopt_term(self, term: int) -> bool:
        """A higher term exists: step down (Raft paper 5.1; S16).

        Returns False if there is no room on disk to save it. Then nothing changes, as if the message with that term had
        been lost, until a later one finds room.
        """
        try:
            self._state.save_term(term)
        except DiskFullError:
            return False
        self._state.step_down()
        self._pre_vote = None
        return True

    # ---- before standing: pre-vote (Raft thesis 9.6) ----------------------------------------------------------------

    def tick(self) -> Outgoing:
        """Ask whether to stand, once no leader has been heard for a whole timeout."""
        if self._state.role == LEADER or self.deadline_s >= now():
            return []
        # Clients must not be redirected to a leader that may be gone.
        self._state.forget_leader()
        self._reads.abandon(None)
        self._wait()
        return self._ask_for_pre_votes() if self._may_campaign() else []

    def _may_campaign(self) -> bool:
        """A voter may; and a learner, without a vote of its own, if it keeps others from winning (Raft thesis 4.2.2).

        They take it for a voter by an entry that was never committed, and only its newer log can replace that entry.
        """
        return self._membership.counts_self or (self._refusals >= REFUSALS_MIN and self._membership.is_learner)

    def _ask_for_pre_votes(self) -> Outgoing:
        """S16: a node that merely lost touch must not depose a leader that others hear."""
        term, journal = self._state.term + 1, self._log.journal
        self._pre_vote = (term, set())
        question = PreVote(term, journal.last_index, journal.last_term)
        return [(peer, question) for peer in self._membership.other_voters if peer in self._state.reached]

    def answer_pre_vote(self, message: PreVote) -> PreVoteReply:
        term, journal = self._state.term, self._log.journal
        is_up_to_date = (message.last_log_term, message.last_log_index) >= (journal.last_term, journal.last_index)
        self._refusals += not is_up_to_date
        granted = message.term > term and is_up_to_date and not self._has_leader()
        return PreVoteReply(message.term if granted else term, granted)

    def _has_leader(self) -> bool:
        """Whether a leader is heard here, or this node leads and a majority answers it: nobody else should stand."""
        horizon_s = now() - self._timeouts.election_timeout_min_s - self._grace_s
        is_leading = self._state.role == LEADER and self._membership.is_majority(self._state.heard_since(horizon_s))
        return is_leading or self._leader_contact_s > horizon_s

    def on_pre_vote_reply(self, peer: str, reply: PreVoteReply) -> Outgoing:
        if not reply.granted:
            if reply.term > self._state.term and self._membership.is_member(peer):
                self.adopt_term(reply.term)
            return []
        if self._pre_vote is None or not reply.term == self._pre_vote[0] == self._state.term + 1:
            return []
        self._pre_vote[1].add(peer)
        return self._campaign() if self._membership.is_majority(self._pre_vote[1]) else []

    # ---- standing ---------------------------------------------------------------------------------------------------

    def _campaign(self) -> Outgoing:
        """Ask for votes, now or not at all: a node that cannot reach a majority would only raise the term."""
        self._pre_vote, self._votes = None, set()
        requests: Outgoing = []
        if self._state.hasQuorum and self._may_campaign():
            self._wait()
            self._unless_full(lambda: requests.extend(self._state.campaign()))
        return requests

    def _unless_full(self, act: Callable[[], None]) -> None:
        """A node without room on disk for its term, or for its no-op, neither stands nor leads."""
        try:
            act()
        except DiskFullError:
            self._state.step_down()
            self.deadline_s = now() + 2 * self._timeouts.election_timeout_max_s

    def on_timeout_now(self, peer: str, message: TimeoutNow) -> Outgoing:
        """The leader asks to be replaced (Raft thesis 3.10), which needs no pre-vote.

        Stock remembers the request until it reaches a majority (line 635), and then deposes a leader that leads again.
        """
        is_asked = peer == self._state.leader and message.term >= self._state.term
        return self._campaign() if is_asked else []

    def vote(self, peer: str, message: RequestVote) -> Outgoing:
        self._membership.watermarks.note(peer, term=message.term)
        votes: Outgoing = []
        if message.term <= self._state.term or self.adopt_term(message.term):
            with contextlib.suppress(DiskFullError):  # A vote that cannot be saved is not given.
                votes = self._state.vote(peer, message)
        if votes:
            self._wait()
        return votes

    def on_vote(self, peer: str, message: Vote) -> bool:
        """Count a vote. Returns whether it makes this node the leader.

        S17: counted by voter; stock's own count (line 1065) knows no learners and no replaced disks.
        """
        state = self._state
        if message.term != state.term or state.role != CANDIDATE:
            return False
        self._votes.add(peer)
        self._membership.watermarks.note(peer, term=message.term)
        if self._membership.is_majority(self._votes):
            self._pre_vote = None
            self._unless_full(state.lead)
        return state.role == LEADER
