"""Raft elections: timeouts, pre-vote, vote counting, term changes, and who may campaign.

PySyncObj (pysyncobj_state.py) starts the candidacy and grants votes, by the up-to-date log rule and once per term. The
engine sends the messages that are returned here. Ids such as S16 refer to PySyncObj's defects in
docs/internals/raft.md.
"""

import contextlib
import random
from collections.abc import Callable
from typing import Final

from raftpay.errors import DiskFullError, EngineStoppedError
from raftpay.raft.configurations import regular_members, voters
from raftpay.raft.events import RaftEventLog
from raftpay.raft.log import RaftLog
from raftpay.raft.messages import HeartbeatReply, Outgoing, PreVote, PreVoteReply, RequestVote, TimeoutNow, Vote
from raftpay.raft.rules.forks import Forks
from raftpay.raft.rules.membership import Membership
from raftpay.raft.rules.pysyncobj_state import CANDIDATE, FOLLOWER, LEADER, RaftState
from raftpay.raft.rules.read_index import PendingReads

# A learner campaigns only after it has refused this many pre-votes, so that the voters can try to get elected first.
REFUSALS_MIN: Final = 4
_TIMED_OUT: Final = "its election timeout ran out"


class Elections:
    """Decides when this node campaigns, whom it follows, and when it has won an election.

    Reads that wait for a leader are abandoned when that leader is gone or replaced.
    """

    def __init__(
        self,
        state: RaftState,
        log: RaftLog,
        membership: Membership,
        reads: PendingReads,
        rng: random.Random,
        *,
        events: RaftEventLog,
        forks: Forks,
    ) -> None:
        self._state = state
        self._log = log
        self._membership = membership
        self._reads = reads
        self._now = state.now
        self._timeouts = membership.timeouts
        self._rng = rng
        self._events = events
        self._forks = forks
        # Why this node will campaign next. This is only logged.
        self._reason = _TIMED_OUT
        # The event loop has read the messages that arrived before this time. The driver advances it at each tick.
        self.read_until_s = float("inf")
        # This node campaigns at this time unless it hears from a leader first. A node that has just started also waits
        # a whole election timeout, which gives an existing leader time to reach it.
        self.deadline_s = 0.0
        self._restart_timer()
        # When this node last heard from the leader, or minus infinity if the leader is gone. It starts at `now()`, so
        # that a restarted node grants no pre-vote before peers could tell it that its disk was rolled back.
        self._leader_contact_s = self._now()
        # The term of the running pre-vote and the peers that granted it, or None.
        self._pre_vote: tuple[int, set[str]] | None = None
        # The peers that voted for this candidate. A set cannot count a voter twice (PySyncObj defect S17).
        self._votes: set[str] = set()
        # How many pre-votes this node has refused to candidates with an older log, since it last heard a leader.
        self._refusals = 0
        # The leader that asked for this node's latest campaign, or None if it followed a timeout.
        self.asked_by: str | None = None

    def _restart_timer(self) -> None:
        """Restart the election timer with a new random timeout (Raft paper 5.2)."""
        timeouts = self._timeouts
        timeout_s = self._rng.uniform(timeouts.election_timeout_min_s, timeouts.election_timeout_max_s)
        self.deadline_s = self._now() + timeout_s

    # ---- long work must not cause an election, because a new leader would have the same work to do

    def listened_until_s(self) -> float:
        """Return the time up to which a peer's silence counts: now, unless the event loop has just been blocked.

        A peer's messages may then be waiting unread, so its silence proves nothing.
        """
        now_s = self._now()
        return self.read_until_s if now_s - self.read_until_s > self._timeouts.heartbeat_s else now_s

    def working(self) -> Outgoing:
        """Return a keep-alive for the leader if this follower is too busy applying entries to answer heartbeats."""
        leader = self._state.leader
        is_late = self._now() - self._leader_contact_s > 2 * self._timeouts.heartbeat_s
        return [(leader, self._sign_of_life())] if leader is not None and is_late else []

    def _sign_of_life(self) -> HeartbeatReply:
        return HeartbeatReply(self._state.term, 0, 0, is_full=self._log.journal.is_full)

    # ---- who leads --------------------------------------------------------------------------------------------------

    def try_follow(self, peer: str, term: int) -> bool:
        """Follow `peer` and restart the election timer, if it is the valid leader of `term`. Return whether it is."""
        state = self._state
        if term < state.term:
            return False
        if term > state.term and not self.adopt_term(term):
            # The peer leads, but our disk is too full to save its term. Record the contact anyway, so that this node
            # neither campaigns nor supports another candidate.
            self._leader_contact_s = self._now()
            self._restart_timer()
            return False
        if state.role == LEADER:
            raise EngineStoppedError(f"{peer} also leads in term {term}: two nodes were elected in one term")
        if state.leader != peer:
            self._reads.abandon(peer)
            self._membership.watermarks.note(peer, term=term)
            state.follow(peer)
            self._reason = _TIMED_OUT
            self._events.note("follows", f"follows {peer}")
        self._leader_contact_s = self._now()
        self._pre_vote = None
        self._refusals = 0
        self._restart_timer()
        return True

    def receiving(self, peer: str) -> Outgoing:
        """Treat a partly received message from the leader as a heartbeat, since heartbeats may be queued behind it.

        Return a keep-alive to send to the leader, which would otherwise get no reply until the message is complete.
        """
        term = self._state.term
        is_led = peer == self._state.leader and self._state.role == FOLLOWER
        if not is_led or self._now() - self._leader_contact_s < self._timeouts.heartbeat_s:
            return []
        self.try_follow(peer, term)
        return [(peer, self._sign_of_life())]

    def leader_hung_up(self) -> None:
        """Forget the leader, which has closed its connection, and start a pre-vote soon.

        If the leader is still alive, the pre-vote does no harm: peers that still hear the leader refuse it.
        """
        self._reads.abandon(None)
        self._leader_contact_s = float("-inf")
        self._reason = f"the leader {self._state.leader} closed its connection"
        self._state.forget_leader()  # Stop redirecting clients to that leader.
        self.deadline_s = min(self.deadline_s, self._now() + self._rng.uniform(0.1, 1.0) * self._timeouts.heartbeat_s)

    def try_count_reply(self, peer: str, term: int) -> bool:
        """Record a reply to this leader in its term, and return whether it is one. A later term deposes the leader."""
        state = self._state
        membership = self._membership
        if not membership.is_member(peer):
            return False  # A removed node must not depose a leader (Raft thesis 4.2.3).
        if term > state.term:
            self.adopt_term(term)
        if state.role != LEADER or term != state.term:
            return False  # A reply from another term must not count (PySyncObj defect S2).
        if membership.counts(peer):
            state.heard(peer)  # Only a voter's replies count towards the majority that a leader needs.
        membership.watermarks.note(peer, term=term)
        return True

    def adopt_term(self, term: int) -> bool:
        """Save a higher term and step down (Raft paper 5.1).

        Return False if the disk is too full to save the term. Then nothing changes, as if the message had been lost.
        """
        try:
            self._state.save_term(term)
        except DiskFullError:
            return False
        if self._state.role == LEADER:
            self._events.note("steps_down", f"steps down, because another node is in term {term}")
        self._state.step_down()
        self._pre_vote = None
        return True

    # ---- pre-vote (Raft thesis 9.6)

    def tick(self, *, has_backlog: bool) -> Outgoing:
        """Start a pre-vote if no leader has been heard for a whole election timeout.

        A node that has committed entries left to apply could not serve yet, so it gives the others one more timeout.
        That ends early once it has applied them, or has had to refuse a candidate with an older log.
        """
        if self._state.role == LEADER or self.deadline_s >= self.listened_until_s():
            return []
        # Clients must not be redirected to a leader that may be gone.
        self._state.forget_leader()
        self._reads.abandon(None)
        if has_backlog and not self._refusals and self._now() < self.deadline_s + self._timeouts.election_timeout_max_s:
            return []
        self._restart_timer()
        # The only voter leads unasked only in a cluster of one. In a larger one, it could commit nothing alone.
        if self._membership.is_majority(()) and len(regular_members(self._membership.members)) == 1:
            self._lead_alone("member")
            return []
        return self._ask_for_pre_votes() if self._may_campaign() else []

    def _lead_alone(self, what: str) -> None:
        self._unless_full(self._state.lead_alone)
        if self._state.role == LEADER:
            self._events.note("elected", f"is elected in term {self._state.term} as the only {what}")

    @property
    def lacks_committed_entry(self) -> bool:
        return self._forks.lacks_committed_entry(self._log.journal.last_term, self._log.journal.last_index)

    @property
    def obstacle(self) -> str:
        """Tell the operator why this node does not vote or campaign. Return "" if it does, or if it has a leader."""
        membership = self._membership
        journal = self._log.journal
        if self._state.leader is not None:
            return ""
        if self._forks.evidence:
            return "its log has forked from that of other nodes"
        if membership.is_spare:
            return ""
        if membership.is_learner:
            return "it has no vote until a leader has brought it up to date"
        if not membership.counts_self:
            return "it has no vote, because its data directory is new or an older copy"
        if ahead := self._forks.peers_ahead_of(journal.last_term, journal.last_index):
            return f"it cannot lead, because it lacks entries that are committed on {', '.join(ahead)}"
        return ""

    def _may_campaign(self) -> bool:
        """Return whether this node may campaign. A voter may, and so may a learner that keeps refusing pre-votes.

        The others may count this learner as a voter, because they lack the entry that demoted it. If they need its vote
        and its log is newer than theirs, only the learner can win (Raft thesis 4.2.2). Its own vote does not count.
        """
        if self.lacks_committed_entry:
            return False
        return self._membership.counts_self or (self._refusals >= REFUSALS_MIN and self._membership.is_learner)

    def _ask_for_pre_votes(self) -> Outgoing:
        """Start a pre-vote, which keeps an isolated node from deposing a leader that the others still hear."""
        term = self._state.term + 1
        journal = self._log.journal
        self._pre_vote = (term, set())
        self.asked_by = None
        request = PreVote(term, journal.last_index, journal.last_term)
        # The only voter asks the learners. They would object if its disk were an old copy from before they got votes.
        asked = self._membership.other_voters or self._membership.others
        peers = [peer for peer in asked if peer in self._state.reached]
        asks = f"asks {', '.join(peers)} for pre-votes" if peers else "reaches no voter to ask for a pre-vote"
        self._events.note_once("pre_vote", f"{asks}: {self._reason}")
        return [(peer, request) for peer in peers]

    def answer_pre_vote(self, message: PreVote) -> PreVoteReply:
        term = self._state.term
        journal = self._log.journal
        is_up_to_date = (message.last_log_term, message.last_log_index) >= (journal.last_term, journal.last_index)
        # The only voter has every committed entry, even if a power cut has taken later ones that it had sent.
        is_up_to_date |= len(voters(self._membership.members)) == 1 and not self._membership.counts_self
        self._refusals += not is_up_to_date
        is_complete = not self._forks.lacks_committed_entry(message.last_log_term, message.last_log_index)
        granted = message.term > term and is_up_to_date and is_complete and not self._has_leader()
        return PreVoteReply(message.term if granted else term, granted)

    def note_granted_pre_vote(self, peer: str) -> None:
        """Abandon this node's own pre-vote if it has crossed that of a peer with a lower name.

        Otherwise both would campaign, and split the vote. Between distant sites, pre-votes often cross.
        """
        if peer < self._membership.name:
            self._pre_vote = None

    def note_refused_pre_vote(self, peer: str, message: PreVote) -> None:
        why = "there is still a leader" if self._has_leader() else self._objection(peer, message)
        self._events.note_once("refusal", f"refuses {peer} a pre-vote: {why}")

    def _objection(self, peer: str, message: PreVote | RequestVote) -> str:
        """Return the reason for refusing a candidate's vote or pre-vote request, as text for a log line."""
        journal = self._log.journal
        voted_for = self._log.hard_state.voted_for
        if (message.last_log_term, message.last_log_index) < (journal.last_term, journal.last_index):
            return f"the log of {peer} is behind"
        if self._forks.lacks_committed_entry(message.last_log_term, message.last_log_index):
            return f"the log of {peer} lacks an entry that another node has committed"
        if message.term < self._state.term or isinstance(message, PreVote):
            return f"term {message.term} has begun already"
        if message.term == self._state.term and voted_for not in (None, peer):
            return f"it has voted for {voted_for}"
        return "it has a leader or has voted already, or its disk is full"

    def _has_leader(self) -> bool:
        """Return whether this node has recently heard a leader, or leads itself and is answered by a majority."""
        horizon_s = self.listened_until_s() - self._timeouts.election_timeout_min_s
        is_leading = self._state.role == LEADER and self._membership.is_majority(self._state.heard_since(horizon_s))
        return is_leading or self._leader_contact_s > horizon_s

    def on_pre_vote_reply(self, peer: str, reply: PreVoteReply) -> Outgoing:
        if not reply.granted:
            if reply.term > self._state.term and self._membership.is_member(peer):
                self.adopt_term(reply.term)
            return []
        if self._pre_vote is None or not reply.term == self._pre_vote[0] == self._state.term + 1:
            return []
        self._count(peer, self._pre_vote[1])
        return self._campaign() if self._membership.is_majority(self._pre_vote[1]) else []

    def _count(self, peer: str, votes: set[str]) -> None:
        """A vote belongs to the disk that cast it. It must not begin to count when the peer returns with another."""
        if self._membership.counts(peer):
            votes.add(peer)

    # ---- campaigning and voting

    def _campaign(self) -> Outgoing:
        """Become a candidate and return the vote requests. Do nothing if no majority of the voters is connected."""
        self._pre_vote = None
        self._votes = set()
        requests: Outgoing = []
        if self._membership.is_majority(()):
            self._lead_alone("voter")
        elif self._state.hasQuorum and self._may_campaign():
            self._restart_timer()
            self._unless_full(lambda: requests.extend(self._state.campaign()))
        if requests:
            self._events.note("campaign", f"campaigns in term {self._state.term}: {self._reason}")
            self._reason = _TIMED_OUT
        return requests

    def _unless_full(self, act: Callable[[], None]) -> None:
        """Call `act`. If the disk is too full for the new term or the leader's no-op, step down and campaign later."""
        try:
            act()
        except DiskFullError:
            self._state.step_down()
            self.deadline_s = self._now() + 2 * self._timeouts.election_timeout_max_s

    def on_timeout_now(self, peer: str, message: TimeoutNow) -> Outgoing:
        """Campaign at once, without a pre-vote, because the leader is handing over to this node (Raft thesis 3.10).

        If this node cannot campaign now, it drops the request. PySyncObj would act on it later, and depose a leader.
        """
        is_asked = peer == self._state.leader and message.term >= self._state.term
        if not is_asked:
            return []
        self._reason = f"{peer} is handing over"
        self.asked_by = peer
        return self._campaign()

    def vote(self, peer: str, message: RequestVote) -> Outgoing:
        self._membership.watermarks.note(peer, term=message.term)
        votes: Outgoing = []
        has_term = message.term <= self._state.term or self.adopt_term(message.term)
        if has_term and not self._forks.lacks_committed_entry(message.last_log_term, message.last_log_index):
            with contextlib.suppress(DiskFullError):  # A vote that cannot be saved is not granted.
                votes = self._state.vote(peer, message)
        if votes:
            self._restart_timer()
            self._events.note("vote", f"votes for {peer}")
        else:
            self._events.note("refusal", f"refuses {peer} its vote: {self._objection(peer, message)}")
        return votes

    def on_vote(self, peer: str, message: Vote) -> bool:
        """Count a vote, and return whether it makes this node the leader.

        PySyncObj's own count is not used: it would count learners and nodes whose disk was replaced (defect S17).
        """
        state = self._state
        if message.term != state.term or state.role != CANDIDATE:
            return False
        self._count(peer, self._votes)
        self._membership.watermarks.note(peer, term=message.term)
        if self._membership.is_majority(self._votes):
            self._pre_vote = None
            self._unless_full(state.lead)
        if state.role == LEADER:
            self._events.note("elected", f"is elected in term {state.term} by {', '.join(sorted(self._votes))}")
        return state.role == LEADER
