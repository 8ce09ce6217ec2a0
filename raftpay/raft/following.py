"""What a follower does to its log when its leader sends entries, and how it replies.

Stock truncates everything after the previous index of each message (S1), and acknowledges what is not on disk (D1).
Owned by the engine, which sends the replies returned here.
"""

from raftpay.errors import DiskFullError, EngineStoppedError, ProtocolError
from raftpay.raft.catch_up import holds_entry
from raftpay.raft.log import RaftLog
from raftpay.raft.messages import AppendEntries, AppendReply, LogEntry
from raftpay.raft.stock_engine import RaftState
from raftpay.storage.journal import Journal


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
