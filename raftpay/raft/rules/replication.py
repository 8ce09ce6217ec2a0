"""Raft log replication: what a leader sends and commits (`Replication`), and what a follower keeps (`FollowerLog`).

A leader probes a follower with one message at a time until their logs are known to match, and then streams entries with
a limited window in flight. A follower truncates its log only where it differs, and acknowledges only what it has
fsynced. PySyncObj does neither (defects S1 and D1). The engine sends the messages that are returned here.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import Final

from raftpay.errors import DiskFullError, ProtocolError
from raftpay.raft.events import RaftEventLog
from raftpay.raft.log import RaftLog, holds_entry
from raftpay.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Hello,
    LeaderCrossCheck,
    LogEntry,
    Outgoing,
)
from raftpay.raft.options import RaftOptions
from raftpay.raft.rules.membership import Membership
from raftpay.raft.rules.pysyncobj_state import RaftState
from raftpay.storage.journal import Journal


@dataclass(slots=True)
class FollowerProgress:
    """Tracks how far a leader has replicated its log to one follower in the current term."""

    # The index of the next entry to send. It is always above `match_index`.
    next_index: int
    # When the follower last answered a heartbeat, or else when this leader started tracking it.
    heard_s: float
    # The follower's log is fsynced and equal to ours up to this index. It starts at 1, because all logs share entry 1.
    # It decreases only if the follower reports a shorter log.
    match_index: int = 1
    # True until a reply has shown where the follower's log matches ours.
    is_probing: bool = True
    # True while a probe is in flight. No other is sent until it is answered or the connection is lost.
    is_probe_sent: bool = False
    # The last index and the size of each message that is not acknowledged yet, oldest first.
    in_flight: deque[tuple[int, int]] = field(default_factory=deque)
    in_flight_bytes: int = 0
    # The highest heartbeat round that the follower has answered in this term. Reads wait for it (Raft thesis 6.4).
    confirmed_round: int = 0
    # When the last heartbeat that the follower has answered was sent.
    answered_us: int = 0

    def reset_connection(self) -> None:
        """Go back to probing after a reconnect, because the messages in flight may be lost."""
        if not self.is_probing:
            self.next_index = self.match_index + 1
        self.is_probing = True
        self.is_probe_sent = False
        self.in_flight.clear()
        self.in_flight_bytes = 0

    def has_room(self, window_bytes: int) -> bool:
        """Return whether another message with entries may be sent to this follower now."""
        return not self.is_probe_sent if self.is_probing else self.in_flight_bytes < window_bytes

    def sent(self, last_index: int, size_bytes: int) -> None:
        """Record that a message with the entries up to `last_index` was sent."""
        self.in_flight.append((last_index, size_bytes))
        self.in_flight_bytes += size_bytes
        if self.is_probing:
            self.is_probe_sent = True
        else:
            self.next_index = last_index + 1

    def answered(self, reply: AppendReply, last_index: int) -> None:
        """Update the progress from a reply of the current term. `last_index` is the end of the leader's log."""
        if reply.matched:
            self._matched(reply.match_index)
        elif not self.is_probe_sent or reply.prev_index == self.next_index - 1:
            # The logs differ at prev_index, so probe where the follower suggests. During a probe, rejections of older
            # messages are ignored, or each would start another probe. A rejection can also lower match_index, which is
            # always safe, and is necessary if the follower's disk was replaced.
            self.match_index = max(1, min(self.match_index, reply.match_index, reply.prev_index - 1))
            self.is_probing = True
            self.is_probe_sent = False
            self.in_flight.clear()
            self.in_flight_bytes = 0
            self.next_index = self._next_after(reply, last_index)

    def _next_after(self, refusal: AppendReply, last_index: int) -> int:
        """Return the next index to probe after a rejection. It goes back, so that no probe repeats forever."""
        return max(self.match_index + 1, min(refusal.match_index + 1, refusal.prev_index, last_index + 1))

    def _matched(self, match_index: int) -> None:
        self.match_index = max(self.match_index, match_index)
        if self.is_probing and self.in_flight:
            # Continue after the probe's entries. The follower has them, even if it has not fsynced them yet.
            self.next_index = self.in_flight[-1][0] + 1
        self.is_probing = False
        self.is_probe_sent = False
        self.next_index = max(self.next_index, self.match_index + 1)
        while self.in_flight and self.in_flight[0][0] <= self.match_index:
            self.in_flight_bytes -= self.in_flight.popleft()[1]


# At most this many bytes of entries are sent to a follower at once. Sending more could delay heartbeats enough to cause
# an election. The rest follows at the next reply or heartbeat.
TURN_BYTES_MAX: Final = 2 * 1024 * 1024


class Replication:
    """The leader's side of replication: builds the messages for each follower, and computes the commit index."""

    def __init__(self, options: RaftOptions, log: RaftLog, state: RaftState, membership: Membership) -> None:
        self._options = options
        self._log = log
        self._state = state
        self._membership = membership
        self._now = state.now
        # The progress of every other member, including learners. It is empty unless this node leads.
        self.followers: dict[str, FollowerProgress] = {}
        # The heartbeat round, which is incremented to confirm leadership for reads (Raft thesis 6.4).
        self.round = 0
        # The followers that are asked to confirm a round, or None if they have to be chosen again.
        self._confirmers: list[str] | None = None
        # A cache of the last message with entries: the state that it was built from, the message, and its size.
        self._latest: tuple[tuple[int, ...], AppendEntries, int] | None = None

    # ---- the followers

    def end(self) -> None:
        self.record_watermarks()
        self.followers = {}
        self._latest = None

    def members_changed(self) -> None:
        self._confirmers = None
        others = self._membership.others
        known = {peer: progress for peer, progress in self.followers.items() if peer in others}
        self.followers = known | {peer: self._unknown() for peer in others if peer not in known}

    def _unknown(self) -> FollowerProgress:
        return FollowerProgress(next_index=self._log.journal.last_index + 1, heard_s=self._now())

    def met(self, hello: Hello, *, is_replaced: bool) -> None:
        """Lower a follower's progress if its hello shows a shorter log or a replaced disk."""
        self._confirmers = None
        progress = self.followers.get(hello.sender)
        if progress is not None and is_replaced:
            self.followers[hello.sender] = self._unknown()
        elif progress is not None:
            progress.match_index = max(1, min(progress.match_index, hello.last_index))

    def record_watermarks(self) -> None:
        """Record which committed entries each follower has acknowledged, to detect a later rollback of its disk."""
        for peer, progress in self.followers.items():
            self._membership.watermarks.note(peer, index=min(progress.match_index, self._state.commit_index))

    # ---- the majority

    def quorum_index(self) -> int:
        """Return the highest index that a majority has fsynced. The leader too counts only what it has fsynced."""
        matches = [(peer, progress.match_index) for peer, progress in self.followers.items()]
        return self._membership.stored_by_majority(self._log.journal.synced_index, matches)

    def missing_copies(self) -> list[str]:
        """Return the followers that cannot store a new entry now, if the others are too few to commit it. Else []."""
        membership = self._membership
        if not membership.needs_learners:
            return []  # Without a majority of the voters, this node does not stay the leader.
        unable = self.unable_followers()
        return unable if 1 + len(self.followers) - len(unable) < membership.copies_min else []

    def unable_followers(self) -> list[str]:
        """Return the followers that cannot store a new entry now, because they are silent or need a snapshot first."""
        horizon_s = self._now() - 2 * self._membership.timeouts.election_timeout_max_s
        return [
            peer
            for peer, progress in self.followers.items()
            if peer not in self._state.reached or progress.heard_s < horizon_s or self.needs_snapshot(peer)
        ]

    def committed(self) -> int:
        """Return the new commit index, or 0 if the commit index cannot advance."""
        index = self.quorum_index()
        return index if index > self._state.commit_index and self.is_of_this_term(index) else 0

    def is_of_this_term(self, index: int) -> bool:
        """Return whether the entry is from the current term, and so can be committed directly (Raft paper 5.4.2)."""
        return self._log.journal.term_at(index) == self._state.term

    def begin_round(self) -> int:
        """Start a new heartbeat round to confirm leadership, and return its number."""
        self.round += 1
        return self.round

    def heartbeat_answered(self, peer: str, reply: HeartbeatReply) -> None:
        progress = self.followers[peer]
        progress.heard_s = self._now()
        progress.confirmed_round = max(progress.confirmed_round, reply.round)
        progress.answered_us = max(progress.answered_us, reply.sent_us)
        self._confirmers = None

    def confirmers(self) -> list[str]:
        """Return the quickest voters that make a majority with this node, or [] if all need a heartbeat instead."""
        if self._confirmers is None:
            membership = self._membership
            voters = [peer for peer in self.connected() if membership.counts(peer)]
            voters.sort(key=lambda peer: (-self.followers[peer].answered_us, self.followers[peer].heard_s))
            chosen = voters[: membership.others_needed]
            self._confirmers = chosen if all(membership.hellos[peer].knows_confirm for peer in chosen) else []
        return self._confirmers

    def confirmed_round(self) -> int:
        """Return the latest heartbeat round that a majority, including this node, has answered in this term."""
        confirmed = [(peer, progress.confirmed_round) for peer, progress in self.followers.items()]
        return self._membership.reached_by_majority(self.round, confirmed)

    # ---- messages

    def connected(self) -> list[str]:
        """Return the followers to which this node has an open connection."""
        return [peer for peer in self.followers if peer in self._state.reached]

    def heartbeat(self, note: LeaderCrossCheck) -> Heartbeat:
        state = self._state
        sent_us = int(self._now() * 1e6)
        held_index = min(state.commit_index, self._log.journal.synced_index)
        round_trip_us = self._membership.timeouts.round_trip_us
        return Heartbeat(state.term, state.commit_index, self.round, sent_us, note, round_trip_us, held_index)

    def answered(self, peer: str, reply: AppendReply) -> Outgoing:
        """Handle a follower's reply from the current term, and return the messages that now fit into its window."""
        progress = self.followers[peer]
        last_index = self._log.journal.last_index
        progress.answered(reply, last_index)
        return self.entries_for(peer) if progress.next_index <= last_index else []

    def needs_snapshot(self, peer: str) -> bool:
        """Return whether the follower needs entries that have been compacted away."""
        return self.followers[peer].next_index < self._log.journal.first_index

    def entries_for(self, peer: str) -> Outgoing:
        """Return messages with the follower's next entries, as many as fit into its window."""
        progress = self.followers[peer]
        journal = self._log.journal
        last_index = journal.last_index
        turn_bytes = 0
        messages: Outgoing = []
        while (
            turn_bytes < TURN_BYTES_MAX
            and journal.first_index <= progress.next_index <= last_index
            and progress.has_room(self._options.window_bytes_max)
        ):
            message, size = self._entries_from(progress.next_index)
            messages.append((peer, message))
            progress.sent(message.entries[-1].index, size)
            turn_bytes += size
        return messages

    def _entries_from(self, first: int) -> tuple[AppendEntries, int]:
        """Return a message with the entries from `first` on, and their size in bytes.

        Followers at the same index get the same object, so that the transport encodes it only once.
        """
        state = self._state
        journal = self._log.journal
        made_for = (first, journal.last_index, state.term, state.commit_index)
        if self._latest is None or self._latest[0] != made_for:
            entries = journal.entries(first, journal.last_index, bytes_max=self._options.append_bytes_max)
            message = self._message(first - 1, [])
            size = 0
            for entry in entries:
                message.entries.append(LogEntry(entry.index, entry.term, entry.payload))
                size += len(entry.payload)
            self._latest = made_for, message, size
        return self._latest[1:]

    def probe_for(self, peer: str) -> Outgoing:
        """Return an empty append message that finds out how much of the log a follower has, or [] if it has all.

        While a probe is unanswered, each call returns the same probe.
        """
        progress = self.followers[peer]
        journal = self._log.journal
        is_level = not progress.is_probing and progress.match_index == journal.last_index
        return [] if is_level else [(peer, self._message(max(progress.next_index, journal.first_index) - 1, []))]

    def _message(self, prev: int, entries: list[LogEntry]) -> AppendEntries:
        prev_term = self._log.journal.term_at(prev)
        return AppendEntries(self._state.term, self._state.commit_index, prev, prev_term, entries)


class FollowerLog:
    """The follower's side of replication: appends the leader's entries, and decides what to acknowledge."""

    def __init__(self, log: RaftLog, state: RaftState, membership: Membership, events: RaftEventLog) -> None:
        self._log = log
        self._state = state
        self._membership = membership
        self._events = events
        # Our log is known to match the log of `leader` in `term` up to `index`.
        self.leader = ""
        self.term = 0
        self.index = 0
        # The last index that was acknowledged to the leader.
        self._acknowledged_index = 0

    def append(self, message: AppendEntries) -> AppendReply | None:
        """Append the leader's entries. Return the reply, or None if it must wait for an fsync or for disk space."""
        journal = self._log.journal
        commit_index = self._state.commit_index
        entries = message.entries
        prev = message.prev_index
        prev_term = message.prev_term
        head = journal.first_index - 1
        if prev < head:
            # Skip the entries in our snapshot. They are committed, so every later leader has them (Raft paper 5.4).
            entries = [entry for entry in entries if entry.index > head]
            prev = head
            prev_term = journal.term_at(head)
        if not matches_previous_entry(journal, prev, prev_term):
            return AppendReply(self._state.term, False, retry_after(journal, prev, commit_index), prev)
        trusted_index = self.trusted_index()
        if prev > trusted_index:
            return AppendReply(self._state.term, matched=False, match_index=trusted_index, prev_index=prev)
        appended = append_entries(self._log, entries, prev, self._events, trusted_index=trusted_index)
        self.verify(appended)
        is_whole = appended == prev + len(entries)
        return self.acknowledge() if is_whole and (not entries or self.durable_index() == self.index) else None

    def trusted_index(self) -> int:
        """Return the index up to which a term and an index identify an entry of this log (Raft paper 5.3).

        A leader that was rolled back with its memory writes new entries under terms and indexes that it has used
        before. So after a rollback, the leader must send all uncommitted entries again, and their bytes are compared.
        Until then they stay, because one may be the last copy of a payment.
        """
        journal = self._log.journal
        if not self._membership.is_renewed:
            return journal.last_index
        compared_index = self.index if self._is_of(self._state.leader, self._state.term) else 0
        return max(self._state.commit_index, journal.committed_index, compared_index)

    def verify(self, index: int) -> None:
        """Record that this node's log matches the current leader's up to `index`."""
        leader = self._state.leader
        term = self._state.term
        assert leader is not None
        if not self._is_of(leader, term):
            self.index = self._acknowledged_index = 0
        self.leader = leader
        self.term = term
        self.index = max(self.index, index)

    def _is_of(self, leader: str | None, term: int) -> bool:
        """Return whether the recorded match was established with this leader in this term."""
        return (self.leader, self.term) == (leader, term)

    def committed(self, commit_index: int) -> int:
        """Return the leader's commit index, capped at the index up to which our log is known to match the leader's."""
        return min(commit_index, self.index) if self._is_of(self._state.leader, self._state.term) else 0

    def durable_index(self) -> int:
        """Return the highest index that can be acknowledged: it matches the leader's log and is fsynced."""
        return min(self.index, self._log.journal.synced_index)

    def acknowledge(self) -> AppendReply:
        self._acknowledged_index = self.durable_index()
        return AppendReply(self.term, True, self._acknowledged_index, 1)

    def synced(self) -> AppendReply | None:
        """Return the acknowledgement that was waiting for the fsync which has just ended, if any."""
        # Acknowledge only the fsynced entries. Those that arrived during this fsync wait for the next one.
        is_owed = self.term == self._state.term and self.durable_index() > self._acknowledged_index
        return self.acknowledge() if is_owed else None


def try_find_committed_conflict(journal: Journal, message: AppendEntries) -> int | None:
    """Return the index of an entry that is committed here, and that has another term in the leader's message."""
    known = range(max(2, journal.first_index - 1), journal.committed_index + 1)
    if message.prev_index in known and journal.term_at(message.prev_index) != message.prev_term:
        return message.prev_index
    for entry in message.entries:
        if entry.index in known and journal.term_at(entry.index) != entry.term:
            return entry.index
    return None


def matches_previous_entry(journal: Journal, index: int, term: int) -> bool:
    """Return whether the journal has the entry that precedes those in the leader's message (Raft paper 5.3)."""
    return holds_entry(journal, index, term)


def retry_after(journal: Journal, prev: int, commit_index: int) -> int:
    """Return the index after which the leader should retry, skipping all entries of the conflicting term."""
    if prev > journal.last_index:
        return journal.last_index
    conflicting = journal.term_at(prev)
    index = prev
    while index > commit_index and journal.term_at(index) == conflicting:
        index -= 1
    return index


def append_entries(
    log: RaftLog, entries: list[LogEntry], prev: int, events: RaftEventLog, *, trusted_index: int
) -> int:
    """Append the entries that the log lacks, and truncate it only where an entry differs (Raft paper figure 2).

    Return the index of the last of these entries that is now in the log. A full disk may leave some out.
    """
    journal = log.journal
    matched = prev
    for entry in entries:
        if entry.index != matched + 1:
            raise ProtocolError(f"entry {entry.index} follows entry {matched} in one message")
        if entry.index <= journal.last_index and is_conflict(journal, entry, trusted_index):
            assert entry.index > journal.committed_index, f"entry {entry.index} is committed, and would be replaced"
            first = entry.index
            last = journal.last_index
            term = journal.last_term
            log.truncate_from(entry.index)
            which = f"entry {first:,}" if first == last else f"entries {first:,} to {last:,}"
            events.note("overwritten", f"drops its uncommitted {which} (t{term}) to take the leader's (t{entry.term})")
        if entry.index > journal.last_index:
            try:
                log.add(entry.payload, entry.index, entry.term)
            except DiskFullError:
                # Stop without acknowledging this entry. The leader resends it until there is space.
                break
        matched = entry.index
    return matched


def is_conflict(journal: Journal, entry: LogEntry, trusted_index: int) -> bool:
    """Return whether the log has another entry at this entry's index. Up to `trusted_index`, the term decides."""
    if journal.term_at(entry.index) != entry.term:
        return True
    return entry.index > trusted_index and journal.entry(entry.index).payload != entry.payload
