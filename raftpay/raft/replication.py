"""What a leader knows of each follower's log, and what it sends next. No sockets and no clock.

Stock PySyncObj moves nextIndex back whenever a reply says so, and sends whole backlogs without limit. Here a follower
is either probed (one message at a time, until its log is known to match) or replicated to (with a limited window in
flight). Owned by the engine, which sends the messages returned here.

What a follower does to its log when its leader sends entries, and how it replies.

Stock truncates everything after the previous index of each message (S1), and acknowledges what is not on disk (D1).
Owned by the engine, which sends the replies returned here.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import Final

from raftpay.errors import DiskFullError, EngineStoppedError, ProtocolError
from raftpay.raft.log import RaftLog, holds_entry
from raftpay.raft.membership import Membership
from raftpay.raft.messages import AppendEntries, AppendReply, Heartbeat, Hello, LeaderCrossCheck, LogEntry, Outgoing
from raftpay.raft.options import RaftOptions
from raftpay.raft.pysyncobj_state import RaftState
from raftpay.raft.timing import now
from raftpay.storage.journal import Journal


@dataclass(slots=True)
class FollowerProgress:
    """One follower, as its leader sees it in the current term."""

    # The first entry not sent yet. Always above match_index.
    next_index: int
    # The follower's journal is fsynced and equal to ours up to here. Goes back only if the follower says that it has
    # less. Every log starts with the same entry 1, so there is always a previous entry to compare.
    match_index: int = 1
    # True until a reply has shown where the logs agree.
    is_probing: bool = True
    # A probe is in flight: no other is sent until it is answered or the connection is lost.
    is_probe_sent: bool = False
    # (last index, size in bytes) of messages sent and not yet covered by match_index, oldest first.
    in_flight: deque[tuple[int, int]] = field(default_factory=deque)
    in_flight_bytes: int = 0
    # The highest round that the follower has answered in this term (Raft thesis 6.4: proof of leadership for reads).
    confirmed_round: int = 0
    # When it last answered a heartbeat; at first, when this leader began to wait for that.
    heard_s: float = field(default_factory=now)

    def reset_connection(self) -> None:
        """Messages in flight may be lost: probe again where the logs agree."""
        if not self.is_probing:
            self.next_index = self.match_index + 1
        self.is_probing, self.is_probe_sent = True, False
        self.in_flight.clear()
        self.in_flight_bytes = 0

    def has_room(self, window_bytes: int) -> bool:
        """Whether another message with entries may be sent now."""
        return not self.is_probe_sent if self.is_probing else self.in_flight_bytes < window_bytes

    def sent(self, last_index: int, size_bytes: int) -> None:
        """Record a message with entries up to last_index."""
        self.in_flight.append((last_index, size_bytes))
        self.in_flight_bytes += size_bytes
        if self.is_probing:
            self.is_probe_sent = True
        else:
            self.next_index = last_index + 1

    def answered(self, reply: AppendReply, last_index: int) -> None:
        """Handle a reply from the current term. last_index: the end of our own log."""
        if reply.matched:
            # A leader's log only grows: a follower with more is replying to another term, and must not be counted (S2).
            assert reply.match_index <= last_index, f"entry {reply.match_index} of {last_index} is acknowledged"
            self._matched(reply.match_index)
        elif not self.is_probe_sent or reply.prev_index == self.next_index - 1:
            # Refusals of messages sent before the probe say nothing new; a probe for each would be a flood. The logs
            # differ at prev_index, so try again where the follower says. If it had acknowledged that entry before, this
            # reply is older, or its disk was replaced: counting it for less than it may have is safe either way, and
            # the next reply corrects it.
            self.match_index = max(1, min(self.match_index, reply.match_index, reply.prev_index - 1))
            self.is_probing, self.is_probe_sent = True, False
            self.in_flight.clear()
            self.in_flight_bytes = 0
            self.next_index = self._next_after(reply, last_index)

    def _next_after(self, refusal: AppendReply, last_index: int) -> int:
        """Where to probe next: below the refused entry, or the same message would be sent for ever (S7)."""
        return max(self.match_index + 1, min(refusal.match_index + 1, refusal.prev_index, last_index + 1))

    def _matched(self, match_index: int) -> None:
        self.match_index = max(self.match_index, match_index)
        if self.is_probing and self.in_flight:
            # The logs agree before the probe's entries, which the follower has but may not have fsynced yet.
            self.next_index = self.in_flight[-1][0] + 1
        self.is_probing, self.is_probe_sent = False, False
        self.next_index = max(self.next_index, self.match_index + 1)
        while self.in_flight and self.in_flight[0][0] <= self.match_index:
            self.in_flight_bytes -= self.in_flight.popleft()[1]


# Entries read and sent to a follower at once. A whole window would hold up the event loop, and with it the heartbeats,
# for so long that the others elect a new leader. The next reply or heartbeat continues.
TURN_BYTES_MAX: Final = 2 * 1024 * 1024


class Replication:
    """A leader's side of the log. followers: the other members, including learners; empty if this node does not lead.

    round: grows with each requested confirmation of leadership (Raft thesis 6.4).
    """

    def __init__(self, options: RaftOptions, log: RaftLog, state: RaftState, membership: Membership) -> None:
        self._options, self._log, self._state, self._membership = options, log, state, membership
        self.followers: dict[str, FollowerProgress] = {}
        self.round = 0
        # The latest message with entries, its size, and what it was made for.
        self._latest: tuple[tuple[int, ...], AppendEntries, int] | None = None

    # ---- the followers

    def begin(self) -> None:
        """This node leads."""
        self.begin_round()
        self.members_changed()

    def end(self) -> None:
        """This node does not lead, or no longer."""
        self.record_watermarks()
        self.followers, self._latest = {}, None

    def members_changed(self) -> None:
        others = self._membership.others
        known = {peer: progress for peer, progress in self.followers.items() if peer in others}
        self.followers = known | {peer: self._unknown() for peer in others if peer not in known}

    def _unknown(self) -> FollowerProgress:
        return FollowerProgress(next_index=self._log.journal.last_index + 1)

    def met(self, hello: Hello, *, is_replaced: bool) -> None:
        """A follower has said what is on its disk, which may have been replaced since its last acknowledgement."""
        progress = self.followers.get(hello.sender)
        if progress is not None and is_replaced:
            self.followers[hello.sender] = self._unknown()
        elif progress is not None:
            progress.match_index = max(1, min(progress.match_index, hello.last_index))

    def record_watermarks(self) -> None:
        """A leader's knowledge of its followers' disks stays valid after its term."""
        for peer, progress in self.followers.items():
            self._membership.watermarks.note(peer, index=min(progress.match_index, self._state.commit_index))

    # ---- the majority

    def quorum_index(self) -> int:
        """How far a majority has fsynced the log; the leader counts itself only up to its own fsync (D1)."""
        matches = [(peer, progress.match_index) for peer, progress in self.followers.items()]
        return self._membership.reached_by_majority(self._log.journal.synced_index, matches)

    def committed(self) -> int:
        """How far the log is committed by that; 0 for no further than before."""
        index = self.quorum_index()
        return index if index > self._state.commit_index and self.is_of_this_term(index) else 0

    def is_of_this_term(self, index: int) -> bool:
        """Counting commits no entry of an earlier term (Raft paper 5.4.2). Terms ascend, so the last entry decides."""
        return self._log.journal.term_at(index) == self._state.term

    def begin_round(self) -> int:
        """Start another round of confirmations, which heartbeats carry from now on. Returns its number."""
        self.round += 1
        return self.round

    def confirmed_round(self) -> int:
        """The latest round that a majority, this node included, has confirmed in its term."""
        confirmed = ((peer, progress.confirmed_round) for peer, progress in self.followers.items())
        return self._membership.reached_by_majority(self.round, confirmed)

    # ---- messages

    def connected(self) -> list[str]:
        """The followers that can be reached."""
        return [peer for peer in self.followers if peer in self._state.reached]

    def heartbeat(self, note: LeaderCrossCheck, *, is_busy: bool) -> Heartbeat:
        state, sent_us = self._state, int(now() * 1e6)
        held_index = min(state.commit_index, self._log.journal.synced_index)
        round_trip_us = self._membership.timeouts.round_trip_us
        return Heartbeat(state.term, state.commit_index, self.round, sent_us, note, round_trip_us, held_index, is_busy)

    def answered(self, peer: str, reply: AppendReply) -> Outgoing:
        """Handle a follower's reply from the current term. Returns the messages that there is room for now."""
        progress, last_index = self.followers[peer], self._log.journal.last_index
        progress.answered(reply, last_index)
        return self.entries_for(peer) if progress.next_index <= last_index else []

    def needs_snapshot(self, peer: str) -> bool:
        """Whether the log no longer has what the follower needs."""
        return self.followers[peer].next_index < self._log.journal.first_index

    def entries_for(self, peer: str) -> Outgoing:
        """The next entries for a follower, as far as there is room for them."""
        progress, journal = self.followers[peer], self._log.journal
        last_index, turn_bytes = journal.last_index, 0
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
        """A message with the entries from there on, and their size. Followers at the same place get the same object,
        which the transport encodes once.
        """
        state, journal = self._state, self._log.journal
        made_for = (first, journal.last_index, state.term, state.commit_index)
        if self._latest is None or self._latest[0] != made_for:
            entries = journal.entries(first, journal.last_index, bytes_max=self._options.append_bytes_max)
            message, size = self._message(first - 1, []), 0
            for entry in entries:
                message.entries.append(LogEntry(entry.index, entry.term, entry.payload))
                size += len(entry.payload)
            self._latest = made_for, message, size
        return self._latest[1:]

    def probe_for(self, peer: str) -> Outgoing:
        """A message without entries that asks a lagging follower how far it is.

        While a probe is in flight next_index does not move, so the same question is asked again.
        """
        progress, journal = self.followers[peer], self._log.journal
        is_level = not progress.is_probing and progress.match_index == journal.last_index
        return [] if is_level else [(peer, self._message(max(progress.next_index, journal.first_index) - 1, []))]

    def _message(self, prev: int, entries: list[LogEntry]) -> AppendEntries:
        prev_term = self._log.journal.term_at(prev)
        return AppendEntries(self._state.term, self._state.commit_index, prev, prev_term, entries)


class FollowerLog:
    """How much of this log is known to equal a leader's.

    leader, term: whose messages have shown it, and in which term. index: up to which entry.
    """

    def __init__(self, log: RaftLog, state: RaftState) -> None:
        self._log, self._state = log, state
        self.leader, self.term, self.index = "", 0, 0
        # The index last acknowledged to that leader.
        self._acknowledged_index = 0

    def append(self, message: AppendEntries) -> AppendReply | None:
        """Take entries from the current leader. Returns the reply, or None if it must wait for an fsync, or for room on
        disk.
        """
        journal, commit_index = self._log.journal, self._state.commit_index
        entries, prev, prev_term = message.entries, message.prev_index, message.prev_term
        head = journal.first_index - 1
        if prev < head:
            # What our snapshot covers is committed, and so in the log of every later leader (Raft paper 5.4).
            entries = [entry for entry in entries if entry.index > head]
            prev, prev_term = head, journal.term_at(head)
        if not matches_previous_entry(journal, prev, prev_term):
            return AppendReply(self._state.term, False, retry_after(journal, prev, commit_index), prev)
        self.verify(prev)
        appended = append_entries(self._log, entries, prev, commit_index)
        self.verify(appended)
        is_whole = appended == prev + len(entries)
        return self.acknowledge() if is_whole and (not entries or self.durable_index() == self.index) else None

    def verify(self, index: int) -> None:
        """Our log equals the current leader's up to index."""
        leader, term = self._state.leader, self._state.term
        assert leader is not None
        if not self._is_of(leader, term):
            self.index = self._acknowledged_index = 0
        self.leader, self.term, self.index = leader, term, max(self.index, index)

    def _is_of(self, leader: str | None, term: int) -> bool:
        """Whether that leader's messages have shown it, in that term: another leader may have another log."""
        return (self.leader, self.term) == (leader, term)

    def committed(self, commit_index: int) -> int:
        """How far the leader's commit index applies here: only as far as our log is known to equal its log (S3)."""
        return min(commit_index, self.index) if self._is_of(self._state.leader, self._state.term) else 0

    def durable_index(self) -> int:
        """What may be acknowledged: never more than is fsynced (D1)."""
        return min(self.index, self._log.journal.synced_index)

    def acknowledge(self) -> AppendReply:
        self._acknowledged_index = self.durable_index()
        return AppendReply(self.term, True, self._acknowledged_index, 1)

    def synced(self) -> AppendReply | None:
        """An fsync has ended. Returns the acknowledgement for `leader` that waited for it."""
        # Some verified entries may have arrived after that fsync began; they are acknowledged after the next one.
        is_owed = self.term == self._state.term and self.durable_index() > self._acknowledged_index
        return self.acknowledge() if is_owed else None


def matches_previous_entry(journal: Journal, index: int, term: int) -> bool:
    """Whether the entry before those of a message is the one that the leader has there (Raft paper 5.3)."""
    return holds_entry(journal, index, term)


def retry_after(journal: Journal, prev: int, commit_index: int) -> int:
    """The index after which the leader should try again: below the whole run of a conflicting term (S7)."""
    if prev > journal.last_index:
        return journal.last_index
    conflicting, index = journal.term_at(prev), prev
    while index > commit_index and journal.term_at(index) == conflicting:
        index -= 1
    return index


def append_entries(log: RaftLog, entries: list[LogEntry], prev: int, commit_index: int) -> int:
    """Append what the log lacks, truncating it only where a term differs (S1; Raft paper figure 2).

    Returns the last index of the message that is now in the log: less than its last entry if the disk is full.
    """
    journal, matched = log.journal, prev
    for entry in entries:
        if entry.index != matched + 1:
            raise ProtocolError(f"entry {entry.index} follows entry {matched} in one message")
        if entry.index <= journal.last_index and is_conflict(journal, entry):
            if entry.index <= commit_index:
                raise EngineStoppedError(
                    f"entry {entry.index} of term {journal.term_at(entry.index)} is committed here, "
                    f"and the leader has it with term {entry.term}"
                )
            log.truncate_from(entry.index)
        if entry.index > journal.last_index:
            try:
                log.add(entry.payload, entry.index, entry.term)
            except DiskFullError:
                # Not appended, so not acknowledged (D10). The leader's next heartbeat finds the gap, and it sends the
                # entries again, once per heartbeat until there is room.
                break
        matched = entry.index
    return matched


def is_conflict(journal: Journal, entry: LogEntry) -> bool:
    """Whether the log has another entry in that place."""
    return journal.term_at(entry.index) != entry.term
